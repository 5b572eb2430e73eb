"""kube-apiserver and kube-controller-manager, and requests to them."""

import contextlib
import http.client
import json
import os
import secrets
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from harness import Response, exchange, running
from harness.processes import Process

from .processes import TIMEOUT_SECONDS, check, eventually

PORT = 6443
# Objects without their contents.
METADATA = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"


class ControlPlane:
    """One Kubernetes cluster without nodes. Its keys and certificates outlast restarts of its servers."""

    def __init__(self, programs: Path, work: Path, port: int = PORT) -> None:
        self.port = port
        self.programs, self.work, self.token = programs, work, secrets.token_hex(16)
        self.key, self.certificate = work / "service-accounts.key", work / "certificates/apiserver.crt"
        subprocess.run(["openssl", "genrsa", "-out", self.key, "2048"], check=True, capture_output=True)
        (work / "tokens.csv").write_text(f"{self.token},admin,1,system:masters\n")

    @contextlib.contextmanager
    def api_server(
        self, endpoints: list[str], *flags: str, heap_bytes: int | None = None, seconds: float = TIMEOUT_SECONDS
    ) -> Iterator[Process]:
        """Runs an API server, which must be ready within `seconds`. `heap_bytes` is Go's soft limit of memory."""
        command: list[str | Path] = [
            self.programs / "kube-apiserver",
            f"--etcd-servers={','.join(endpoints)}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={self.port}",
            "--authorization-mode=RBAC",
            "--endpoint-reconciler-type=none",
            f"--cert-dir={self.certificate.parent}",
            f"--token-auth-file={self.work}/tokens.csv",
            f"--service-account-key-file={self.key}",
            f"--service-account-signing-key-file={self.key}",
            "--service-account-issuer=https://127.0.0.1",
            "--service-cluster-ip-range=10.0.0.0/24",
        ]
        environment = os.environ | ({"GOMEMLIMIT": str(heap_bytes)} if heap_bytes else {})

        def has_started() -> bool:
            check(process.poll() is None, "kube-apiserver starts", f"exit status {process.returncode}")
            return self.status("/readyz") == 200

        with running([*command, *flags], self.work / "kube-apiserver.log", env=environment) as process:
            eventually("kube-apiserver is ready", has_started, seconds)
            yield process

    @contextlib.contextmanager
    def controllers(self) -> Iterator[Process]:
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": str(self.certificate)}
        configuration = {
            "clusters": [{"name": "trial", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "trial", "context": {"cluster": "trial", "user": "admin"}}],
            "current-context": "trial",
        }
        (self.work / "kubeconfig").write_text(json.dumps(configuration))
        command: list[str | Path] = [
            self.programs / "kube-controller-manager",
            f"--kubeconfig={self.work}/kubeconfig",
            f"--service-account-private-key-file={self.key}",
            f"--flex-volume-plugin-dir={self.work}/volume-plugins",
            "--secure-port=0",
        ]
        with running(command, self.work / "kube-controller-manager.log") as process:
            yield process

    def connect(self, seconds: float = 120) -> http.client.HTTPSConnection:
        trust = ssl.create_default_context(cafile=self.certificate)
        return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=seconds, context=trust)

    def create(self, connection: http.client.HTTPConnection, path: str, protobuf: bytes) -> Response:
        """Creates an object. JSON and a connection for each would cost more than the store does."""
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/vnd.kubernetes.protobuf"}
        headers["Accept"] = METADATA.replace("List", "")
        return exchange(connection, "POST", path, protobuf, headers)

    def open(
        self, method: str, path: str, body: Any = None, accept: str = "application/json", **query: Any
    ) -> http.client.HTTPResponse:
        connection = self.connect()
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind, "Accept": accept}
        connection.request(method, f"{path}?{urlencode(query)}", body and json.dumps(body), headers)
        return connection.getresponse()

    def status(self, path: str, **query: Any) -> int:
        with self.open("GET", path, **query) as response:
            return response.status

    def call(self, method: str, path: str, body: Any = None, **options: Any) -> Any:
        with self.open(method, path, body, **options) as response:
            text = response.read()
            check(response.status < 300, f"{method} {path} succeeds", (response.status, text))
            return json.loads(text)

    def items(self, path: str) -> list[Any]:
        return list(self.call("GET", path)["items"])
