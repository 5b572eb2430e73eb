"""The chart, installed with TLS, a user and an encrypted backup. This code runs on the node of tools/kubernetes."""

import base64
import contextlib
import json
import secrets
import ssl
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from harness import require, wait_for
from harness.grpc import Endpoint
from harness.network import listening_sockets

from . import bucket
from .chart import CHART, HELM, PROGRAMS, run

NAME = "plinth"
HOST = f"{NAME}.default.svc"
NODES = "--selector=app.kubernetes.io/component=node"
TIMEOUT_SECONDS = 300
WAIT = "--wait", f"--timeout={TIMEOUT_SECONDS}s"


class Release:
    def __init__(self, executable: Path, image: str, directory: Path, logs: Path) -> None:
        self.replicas = 0
        self.backup_url = ""
        self._executable, self._image = executable, image
        self._directory, self._logs = directory, logs
        self._token = f"plinth-{secrets.token_hex()}"
        self._installed_values: dict[str, Any] = {}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        # The trials delete volumes, so they must never run against a developer's own cluster.
        server = kubectl("config", "view", "--minify", "--output=jsonpath={.clusters[0].cluster.server}")
        require(server == f"https://{bucket.HOST}:6443", "these trials run only under tools/test-helm")

        kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
        self._create_secrets()

        with bucket.serving(self._directory / "s3", self._logs / "s3.log"), keeping_logs(self._logs):
            try:
                self.install()
                yield
            except Exception:
                print(kubectl("get", "pods", "--output=wide"))
                (self._logs / "events.log").write_text(kubectl("events"))
                raise

    def endpoints(self) -> list[Endpoint]:
        tls = ssl.create_default_context(cafile=self._directory / "tls/ca.pem")
        tls.set_alpn_protocols(["h2"])
        return [Endpoint(2379, f"{HOST}.cluster.local", tls, self._token)]

    def plinth(self, *arguments: str) -> str:
        return kubectl("exec", f"{NAME}-0", "--", "plinth", *arguments)

    def install(self, **values: Any) -> None:
        """Installs and tests the chart. Later upgrades keep `values`, except for `replicas`."""
        self.backup_url = self.backup_url or f"s3://{bucket.NAME}/{secrets.token_hex(4)}"
        self.replicas = values.pop("replicas", 3)
        self._installed_values = values

        run(HELM, "install", NAME, CHART, "--values=-", *WAIT, stdin=self._values({}))
        run(HELM, "test", NAME)

    def upgrade(self, replicas: int | None = None, users: dict[str, Any] | None = None) -> None:
        self.replicas = replicas or self.replicas
        run(HELM, "upgrade", NAME, CHART, "--values=-", *WAIT, stdin=self._values(users or {}))

    def roll_back(self) -> None:
        run(HELM, "rollback", NAME, *WAIT)
        self.replicas = get("statefulset", NAME)["spec"]["replicas"]

    def uninstall(self, keep_volumes: bool) -> None:
        run(HELM, "uninstall", NAME, "--cascade=foreground", *WAIT)
        if not keep_volumes:
            kubectl("delete", "persistentvolumeclaims", NODES, *WAIT)
            # The next cluster gets a prefix of its own.
            self.backup_url = ""

    def save_snapshot(self) -> Path:
        token = base64.b64decode(get("secret", NAME)["data"]["admin-token"]).decode().strip()
        snapshot, authority = self._directory / "snapshot.db", self._directory / "tls/ca.pem"
        flags = f"--endpoints=https://{HOST}.cluster.local:2379", f"--cacert={authority}", f"--user=root:{token}"
        run(PROGRAMS / "etcdctl", *flags, "snapshot", "save", snapshot)
        return snapshot

    def import_snapshot(self, snapshot: Path) -> None:
        command = str(PROGRAMS / "kubectl"), "exec", "-i", f"{NAME}-0", "--", "plinth", "import", "-"
        with snapshot.open("rb") as contents:
            subprocess.run(command, stdin=contents, check=True, timeout=TIMEOUT_SECONDS)

    def restart_in_turn(self) -> None:
        kubectl("rollout", "restart", "statefulset", NAME)
        kubectl("rollout", "status", "statefulset", NAME, f"--timeout={TIMEOUT_SECONDS}s")
        self._await_pods()

    def replace_volume(self, node: int) -> None:
        kubectl("delete", f"persistentvolumeclaim/data-{NAME}-{node}", f"pod/{NAME}-{node}", *WAIT)
        self._await_pods()

    def delete_pods(self) -> None:
        kubectl("delete", "pods", NODES, *WAIT)
        self._await_pods()

    def listening_ports(self) -> set[int]:
        pods = (f"{NAME}-{node}" for node in range(self.replicas))
        tables = "".join(kubectl("exec", pod, "--", "sh", "-c", "cat /proc/net/tcp*") for pod in pods)
        return set(listening_sockets(tables).values())

    def container_ids(self, count: int) -> list[str]:
        return [container["containerID"] for container in containers()[:count]]

    def generated_token(self, user: str) -> str:
        return base64.b64decode(get("secret", f"{NAME}-user-{user}")["data"]["token"]).decode()

    def _await_pods(self) -> None:
        def are_ready() -> bool:
            current = containers()
            require(not any(container["restartCount"] for container in current), "a node's container has exited")
            return sum(container["ready"] for container in current) == self.replicas

        wait_for("all pods are ready", are_ready, TIMEOUT_SECONDS, interval=1)

    def _values(self, users: dict[str, Any]) -> str:
        repository, tag = self._image.rsplit(":", 1)
        values = {
            "replicas": self.replicas,
            "image": {"repository": repository, "tag": tag, "pullPolicy": "Never"},
            "tls": {"existingSecret": "tls"},
            "users": {"load": {"read": [""], "write": [""], "watch": [""], "existingSecret": "load"}} | users,
            "parameters": {"history_ms": 3_600_000},
            "bucket": {"endpoint": bucket.ENDPOINT, "credentialsSecret": "bucket", "encryptionSecret": "bucket"},
            "backup": {"url": self.backup_url},
            "networkPolicy": {"enabled": True},
        }
        return json.dumps(values | self._installed_values)

    def _create_secrets(self) -> None:
        # Only the certificates of this imaginary cluster are used.
        layout = "--nodes=pod", "--coordinators=coordinator-1@pod=http://localhost:4400"
        names = f"--tls-names={HOST},{HOST}.cluster.local"
        run(self._executable, "init", f"--dir={self._directory}", *layout, "--tls", names)

        files = {"ca.crt": "ca.pem", "tls.crt": "cert.pem", "tls.key": "key.pem"}
        create_secret("tls", {key: (self._directory / "tls/pod" / file).read_text() for key, file in files.items()})
        create_secret("load", {"token": self._token})
        create_secret("bucket", {"credentials": bucket.CREDENTIALS, "key": secrets.token_hex(32)})


def kubectl(*arguments: str, stdin: str = "") -> str:
    return run(PROGRAMS / "kubectl", *arguments, stdin=stdin)


def get(*arguments: str) -> Any:
    return json.loads(kubectl("get", *arguments, "--output=json"))


def containers() -> list[Any]:
    """Returns the status of each node's container, in the order of the pods' names."""
    return [status for pod in get("pods", NODES)["items"] for status in pod["status"].get("containerStatuses", [])]


def create_secret(name: str, data: dict[str, str]) -> None:
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data}
    kubectl("create", "--filename=-", stdin=json.dumps(secret))


@contextlib.contextmanager
def keeping_logs(directory: Path) -> Iterator[None]:
    """Copies the containers' logs during a block, because the kubelet deletes them with their pods."""
    has_ended = threading.Event()

    def copy() -> None:
        logs: dict[Path, BinaryIO] = {}
        with contextlib.ExitStack() as files:
            is_last = False
            while not is_last:
                is_last = has_ended.wait(1)
                with contextlib.suppress(FileNotFoundError):
                    for path in set(Path("/var/log/pods").glob("*/*/*.log")) - logs.keys():
                        logs[path] = files.enter_context(path.open("rb"))

                for path, log in logs.items():
                    _namespace, pod, _uid = path.parts[-3].split("_")
                    with (directory / f"{pod}.log").open("ab") as output:
                        output.write(log.read())

    thread = threading.Thread(target=copy)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
