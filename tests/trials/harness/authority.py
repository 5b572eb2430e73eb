"""A certificate authority, which OpenSSL runs."""

import subprocess
from dataclasses import dataclass
from pathlib import Path

from .checks import require

OPENSSL_SETTINGS = """
[req]
distinguished_name = names
[names]
[authority]
basicConstraints = critical, CA:true
keyUsage = keyCertSign
[holder]
subjectAltName = IP:127.0.0.1
"""


@dataclass(frozen=True)
class Authority:
    """Issues certificates for clients and for etcd's members. All holders share one key, which saves time."""

    directory: Path

    @property
    def certificate(self) -> Path:
        return self.directory / "authority.pem"

    @property
    def holders_key(self) -> Path:
        return self.directory / "holders.key"

    def create(self) -> None:
        self.directory.mkdir()
        (self.directory / "openssl.cnf").write_text(OPENSSL_SETTINGS)
        for key in ("authority.key", self.holders_key.name):
            self._openssl(f"genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out {key}")
        self._sign("authority", "-extensions authority -key authority.key")

    def issue(self, name: str) -> Path:
        """Returns the certificate with this common name, which is created on first use."""
        certificate = self.directory / f"{name}.pem"
        if not certificate.exists():
            self._sign(name, f"-extensions holder -key {self.holders_key.name} -CA authority.pem -CAkey authority.key")
        return certificate

    def _sign(self, name: str, flags: str) -> None:
        self._openssl(f"req -x509 -new -config openssl.cnf -subj /CN={name} -out {name}.pem {flags}")

    def _openssl(self, arguments: str) -> None:
        result = subprocess.run(["openssl", *arguments.split()], cwd=self.directory, capture_output=True, text=True)
        require(result.returncode == 0, f"`openssl {arguments}` failed, and needs OpenSSL 3: {result.stderr}")
