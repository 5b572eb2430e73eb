"""The S3 server that tools/external/s3-server installs, with one bucket on loopback."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from .checks import require, wait_for
from .network import LOOPBACK, request
from .processes import Command, running

PROGRAMS = Path(__file__).resolve().parents[3] / "target/tools/bin"
PORT = 19000
NAME = "backups"
ACCESS_KEY, SECRET_KEY = "tester", "tester-secret"


@dataclass
class Bucket:
    """A bucket whose objects, credentials and log are in `directory`. Its port is free only under tools/isolate."""

    programs: Path
    directory: Path

    url = f"s3://{NAME}"

    @property
    def access_flags(self) -> list[str]:
        """The flags with which a Plinth command reaches the bucket."""
        return [f"--endpoint=http://{LOOPBACK}:{PORT}", f"--credentials-file={self.directory}/credentials"]

    @contextlib.contextmanager
    def up(self) -> Iterator[None]:
        objects = self.directory / "objects"
        (objects / NAME).mkdir(parents=True)
        credentials = f"[default]\naws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {SECRET_KEY}\n"
        (self.directory / "credentials").write_text(credentials)

        environment = dict.fromkeys(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"], "off")
        environment |= {"MINIO_ROOT_USER": ACCESS_KEY, "MINIO_ROOT_PASSWORD": SECRET_KEY, "HOME": str(self.directory)}

        def has_started() -> bool:
            require(server.poll() is None, f"the S3 server has exited with status {server.returncode}")
            # A server that is ready refuses a request without credentials. MinIO responds with 503 before that.
            return 400 <= request(PORT, "GET", f"/{NAME}").status < 500

        with running([*self._command(), objects], self.directory / "s3.log", env=environment) as server:
            wait_for("the S3 server starts", has_started, ignoring=(OSError,))
            yield

    def _command(self) -> Command:
        minio, fallback = self.programs / "minio", self.programs / "s3s-fs"
        if minio.exists():
            return [minio, "server", "--quiet", f"--address={LOOPBACK}:{PORT}"]

        require(fallback.exists(), f"{self.programs} has no S3 server; run tools/external/s3-server")
        keys = f"--access-key={ACCESS_KEY}", f"--secret-key={SECRET_KEY}"
        return [fallback, f"--host={LOOPBACK}", f"--port={PORT}", *keys]
