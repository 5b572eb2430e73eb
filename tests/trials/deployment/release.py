"""The chart, installed with TLS, a user and an encrypted backup. This code runs inside tools/trials/kubernetes."""

import base64
import contextlib
import json
import secrets
import shutil
import ssl
import subprocess
import threading
from collections.abc import Iterator
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, BinaryIO

from harness import CheckError, Response, exchange, require, wait_for
from harness.grpc import Endpoint
from harness.network import listening_sockets

from . import anonymous, bucket
from .chart import CHART, HELM, PREPARES, PROGRAMS, WAITS_TO_STOP, Values, refusal, render, run

NAME = "plinth"
# The name of a second release, which shares the Secrets and the bucket.
OTHER_NAME = "plinth-west"
NODES = "--selector=app.kubernetes.io/component=node"
TIMEOUT_SECONDS = 300
STATUS_SECONDS = 60
WAIT = "--wait", f"--timeout={TIMEOUT_SECONDS}s"


class Release:
    def __init__(self, executable: Path, image: str, directory: Path, logs: Path, name: str = NAME) -> None:
        self.name, self.host = name, host_of(name)
        self._instance = f"--selector=app.kubernetes.io/instance={name}"
        self._nodes = f"{NODES},app.kubernetes.io/instance={name}"
        self.replicas = 0
        self.backup_url = ""
        self._executable, self._image = executable, image
        self._directory, self._logs = directory, logs
        self._token = new_token()
        # What clients trust and send. A release without values has its own, or none.
        self.authority: Path | None = directory / "tls/ca.pem"
        self.token: str | None = self._token
        self._installed_values: dict[str, Any] = {}
        # The objects that `kubectl apply` was last given, if Helm has not installed the cluster.
        self._manifests = ""
        self._upgrade_flags: list[str] = []

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        # The trials delete volumes, so they must never run against a developer's own cluster.
        server = kubectl("config", "view", "--minify", "--output=jsonpath={.clusters[0].cluster.server}")
        require(server == f"https://{bucket.HOST}:6443", "these trials run only under tools/trials/test-helm")

        kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
        self._create_secrets()

        with bucket.serving(self._directory / "s3", self._logs / "s3.log"), keeping_logs(self._logs):
            yield

    @contextlib.contextmanager
    def other_release(self) -> Iterator["Release"]:
        """Provides a second release with the same token and `backup.url`, for a block that installs it."""
        other = Release(self._executable, self._image, self._directory, self._logs, OTHER_NAME)
        other.backup_url, other._token = self.backup_url, self._token
        try:
            yield other
        except Exception:
            with contextlib.suppress(CheckError, subprocess.TimeoutExpired):
                other.report_failure(OTHER_NAME)
            raise
        finally:
            other.reset()

    def report_failure(self, trial: str) -> None:
        print(kubectl("get", "pods,jobs,pvc", "--output=wide"))
        (self._logs / f"events-{trial}.log").write_text(kubectl("events"))
        print(kubectl("exec", f"{self.name}-0", "--", "plinth", "status", timeout=STATUS_SECONDS))

    def reset(self) -> None:
        """Removes the cluster in any state. The next trial installs another."""
        kubectl("uncordon", "node")

        # Helm would leave each pod an hour to stop. One that is already waiting stops once the others are gone.
        kubectl("delete", "statefulset", self.name, "--ignore-not-found", "--cascade=orphan", *WAIT)
        kubectl("delete", "pods", self._nodes, "--grace-period=1", "--wait=false")
        self.uninstall(keep_volumes=False)
        kubectl("delete", "pods", self._instance, "--grace-period=1", *WAIT)

    def endpoints(self) -> list[Endpoint]:
        if not self.authority:
            return [Endpoint(2379, self.host, None, self.token)]
        tls = self.tls()
        tls.set_alpn_protocols(["h2"])
        return [Endpoint(2379, self.host, tls, self.token)]

    def tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.authority)

    def request(self, method: str, path: str, body: str | None = None) -> Response:
        """Calls the HTTP API through the Service, as the user of the load."""
        connection = HTTPSConnection(self.host, 4000, timeout=STATUS_SECONDS, context=self.tls())
        with contextlib.closing(connection):
            return exchange(connection, method, path, body, {"Authorization": f"Bearer {self.token}"})

    def issue_client_certificate(self, name: str) -> tuple[Path, Path]:
        """Returns the files of the certificate and of its key."""
        run(self._executable, "certs", "issue", name, "--client", f"--dir={self._directory}")
        return self._directory / "tls" / name / "cert.pem", self._directory / "tls" / name / "key.pem"

    def render(self, values: Values) -> list[Any]:
        """Returns the release's objects with further values, for those that this Kubernetes cannot install."""
        return render(self._values({}) | values, name=self.name)

    def status(self) -> Any:
        return json.loads(self.plinth("status", "--json"))

    def plinth(self, *arguments: str) -> str:
        return kubectl("exec", f"{self.name}-0", "--", "plinth", *arguments)

    def install(self, **values: Any) -> None:
        """Installs and tests the chart. Later upgrades keep `values`, except for `replicas`."""
        self._begin(values)
        with self.requiring_closed():
            run(HELM, "install", self.name, CHART, "--values=-", *WAIT, stdin=json.dumps(self._values({})))
        self.test()

    def helm(self, command: str, *flags: str, chart: Path = CHART, tag: str | None = None) -> str:
        """Installs or upgrades with no values but the image and `flags`, and returns the notes."""
        repository, own_tag = self._image.rsplit(":", 1)
        image = f"--set=image.repository={repository},image.tag={tag or own_tag}"
        return run(HELM, command, self.name, chart, image, *flags, *WAIT)

    def use_generated_credentials(self) -> None:
        """Makes the clients those of the default user. They trust the generated authority, if there is one."""
        self.token = self.generated_token("default")
        if "authority" in kubectl("get", "secrets", self._instance):
            self.authority = self._directory / "generated-ca.crt"
            self.authority.write_text(read_secret(f"{self.name}-certificate", "ca.crt"))

    def test(self) -> None:
        run(HELM, "test", self.name)

    def fail_to_install(self, **values: Any) -> None:
        """Installs the chart with an image that does not exist. Later upgrades have the right one."""
        self._begin(values)
        flags = "--values=-", "--set=image.tag=missing", "--wait", "--timeout=15s"
        refusal(lambda: run(HELM, "install", self.name, CHART, *flags, stdin=json.dumps(self._values({}))))

    def apply_manifests(self, users: dict[str, Any]) -> None:
        """Installs or upgrades with `helm template | kubectl apply`, and waits for the Job that applies the values."""
        is_new = not self._manifests
        if is_new:
            create_secret("own", {"secret": secrets.token_hex(), "admin-token": secrets.token_hex()})
            self._begin({"existingSecret": "own", "open": False, "pruneUsers": True})

        self._manifests = run(HELM, "template", self.name, CHART, "--values=-", stdin=json.dumps(self._values(users)))
        objects = kubectl("apply", "--filename=-", "--output=name", stdin=self._manifests).split()
        if is_new:
            self.require_waiting()
            self.found()

        [job] = (name for name in objects if "-configure-" in name)
        kubectl("wait", "--for=condition=Complete", job, f"--timeout={TIMEOUT_SECONDS}s")
        self._await_pods()

    def apply_as_subchart(self, token: str) -> None:
        """Installs or upgrades a parent chart, whose application needs `token` to become ready."""
        parent = self._directory / "parent"
        if not parent.exists():
            shutil.copytree(Path(__file__).with_name("parent"), parent)
            shutil.copytree(CHART, parent / "charts/plinth")
            self._begin({})

        values = {"token": token, "plinth": self._values({"shop": {"write": ["carts/"], "existingSecret": "shop"}})}
        run(HELM, "upgrade", "--install", self.name, parent, "--values=-", *WAIT, stdin=json.dumps(values))

    def upgrade(self, replicas: int | None = None, users: dict[str, Any] | None = None, **values: Any) -> None:
        """Later upgrades keep `values`."""
        self.replicas = replicas or self.replicas
        self._installed_values |= values
        text = json.dumps(self._values(users or {}))
        run(HELM, "upgrade", self.name, CHART, "--values=-", *WAIT, *self._upgrade_flags, stdin=text)

    def upgrade_without_users(self) -> None:
        values = self._values({}) | {"users": {}, "removeAllUsers": True}
        run(HELM, "upgrade", self.name, CHART, "--values=-", *WAIT, stdin=json.dumps(values))

    def fail_to_upgrade(self, users: dict[str, Any]) -> None:
        """Runs an upgrade whose hooks find no cluster."""
        flags = "--values=-", "--timeout=10s"
        refusal(lambda: run(HELM, "upgrade", self.name, CHART, *flags, stdin=json.dumps(self._values(users))))

    def roll_back(self) -> None:
        run(HELM, "rollback", self.name, *WAIT, *self._upgrade_flags)
        self.replicas = get("statefulset", self.name)["spec"]["replicas"]

    def uninstall(self, keep_volumes: bool) -> None:
        """Removes the cluster, if there is one."""
        if self._manifests:
            flags = "--filename=-", "--ignore-not-found", "--cascade=foreground"
            kubectl("delete", *flags, *WAIT, stdin=self._manifests)
            self._manifests = ""
        else:
            run(HELM, "uninstall", self.name, "--ignore-not-found", "--cascade=foreground", *WAIT)

        # Helm's wait can end while the StatefulSet is still being deleted.
        kubectl("delete", "statefulset", self.name, "--ignore-not-found", "--cascade=foreground", *WAIT)

        if not keep_volumes:
            kubectl("delete", "pvc,secret,configmap,job", self._instance, *WAIT)
            # The next cluster gets a prefix of its own.
            self.backup_url = ""

    def requiring_closed(self) -> contextlib.AbstractContextManager[None]:
        others = get("pods", f"{NODES},app.kubernetes.io/instance!={self.name}")["items"]
        return anonymous.requiring_closed(self.replicas + len(others))

    def etcdctl(self, *arguments: str | Path, user: str | None = None) -> str:
        """Runs a command as `user`, which is NAME:PASSWORD, or else as the administrator."""
        user = user or f"root:{read_secret(self.name, 'admin-token').strip()}"
        flags = f"--endpoints=https://{self.host}:2379", f"--cacert={self.authority}", f"--user={user}"
        return run(PROGRAMS / "etcdctl", *flags, "--dial-timeout=30s", "--command-timeout=60s", *arguments)

    def save_snapshot(self) -> Path:
        self.etcdctl("snapshot", "save", self._directory / "snapshot.db")
        return self._directory / "snapshot.db"

    def import_snapshot(self, snapshot: Path) -> None:
        command = str(PROGRAMS / "kubectl"), "exec", "-i", f"{self.name}-0", "--", "plinth", "import", "-"
        with snapshot.open("rb") as contents:
            subprocess.run(command, stdin=contents, check=True, timeout=TIMEOUT_SECONDS)

    def restart_in_turn(self) -> None:
        kubectl("rollout", "restart", "statefulset", self.name)
        kubectl("rollout", "status", "statefulset", self.name, f"--timeout={TIMEOUT_SECONDS}s")
        self._await_pods()

    @contextlib.contextmanager
    def restarting_without_first(self) -> Iterator[None]:
        # The first pod's successor cannot be scheduled.
        kubectl("cordon", "node")
        delete_recreated(f"pod/{self.name}-0")
        before = self.container_ids(self.replicas)
        kubectl("rollout", "restart", "statefulset", self.name)
        await_waiting_pod(self.replicas - 1)

        yield
        require(self.container_ids(self.replicas) == before, "a pod has stopped while the first was down")

        kubectl("uncordon", "node")
        kubectl("rollout", "status", "statefulset", self.name, f"--timeout={TIMEOUT_SECONDS}s")
        self._await_pods()

    def scale_with_kubectl(self, replicas: int) -> None:
        kubectl("scale", "statefulset", self.name, f"--replicas={replicas}")
        # The field now belongs to kubectl.
        self._upgrade_flags = ["--force-conflicts"]

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        kubectl("scale", "statefulset", self.name, "--replicas=0")
        wait_for("all pods are gone", lambda: not get("pods", self._nodes)["items"], TIMEOUT_SECONDS, interval=1)
        yield
        self.scale_with_kubectl(self.replicas)
        self._await_pods()

    def lose_all_volumes(self) -> None:
        # A pod that started before the last old one has stopped would join the old cluster.
        kubectl("cordon", "node")
        delete_recreated("persistentvolumeclaims,pods", self._nodes)
        kubectl("uncordon", "node")
        self.require_waiting()

    def restart_waiting_pods(self) -> None:
        delete_recreated("pods", self._nodes)
        self.require_waiting()

    def require_waiting(self) -> None:
        """Waits until each node has found all others empty and unprepared, and has logged the remedy."""

        def are_waiting() -> bool:
            require(not any(it["ready"] for it in containers(self._nodes)), "the pods have founded a cluster unasked")
            pods = (f"{self.name}-{node}" for node in range(self.replicas))
            return all(PREPARES in logs_of(pod) for pod in pods)

        wait_for("every node waits for `plinth init`", are_waiting, TIMEOUT_SECONDS, interval=1)

    def found(self) -> None:
        """Runs the manual's command for empty volumes."""
        self.plinth("init", "--data-dir", "/data")
        self._await_pods()

    def replace_volume(self, node: int) -> None:
        delete_recreated(f"persistentvolumeclaim/data-{self.name}-{node}", f"pod/{self.name}-{node}")
        self._await_pods()

    def delete_pods(self) -> None:
        delete_recreated("pods", self._nodes)
        self._await_pods()

    def listening_ports(self) -> set[int]:
        pods = (f"{self.name}-{node}" for node in range(self.replicas))
        tables = "".join(kubectl("exec", pod, "--", "sh", "-c", "cat /proc/net/tcp*") for pod in pods)
        return set(listening_sockets(tables).values())

    def container_ids(self, count: int) -> list[str]:
        return [container["containerID"] for container in containers(self._nodes)[:count]]

    def generated_token(self, user: str) -> str:
        return read_secret(f"{self.name}-user-{user}", "token")

    def _begin(self, values: dict[str, Any]) -> None:
        self.backup_url = self.backup_url or new_backup_url()
        self.replicas = values.pop("replicas", 3)
        self._installed_values, self._upgrade_flags = values, []
        self.authority, self.token = self._directory / "tls/ca.pem", self._token

    def _await_pods(self) -> None:
        def are_ready() -> bool:
            current = containers(self._nodes)
            require(not any(container["restartCount"] for container in current), "a node's container has exited")
            return sum(container["ready"] for container in current) == self.replicas

        wait_for("all pods are ready", are_ready, TIMEOUT_SECONDS, interval=1)

    def _values(self, users: dict[str, Any]) -> dict[str, Any]:
        repository, tag = self._image.rsplit(":", 1)
        values: dict[str, Any] = {
            "replicas": self.replicas,
            "image": {"repository": repository, "tag": tag, "pullPolicy": "Never"},
            "zones": "pod",
            "tls": {"existingSecret": "tls"},
            "users": {"load": {"read": True, "write": True, "watch": True, "existingSecret": "load"}} | users,
            "parameters": {"history_ms": 3_600_000},
            "bucket": {"endpoint": bucket.ENDPOINT, "credentialsSecret": "bucket", "encryptionSecret": "bucket"},
            "backup": {"url": self.backup_url},
            "networkPolicy": {"enabled": True},
        }
        return values | self._installed_values

    def _create_secrets(self) -> None:
        # Only the certificates of this imaginary cluster are used.
        layout = "--nodes=pod", "--coordinators=coordinator-1@pod=http://localhost:4400"
        names = f"--tls-names={','.join(f'{it}.default.svc,{host_of(it)}' for it in (NAME, OTHER_NAME))}"
        run(self._executable, "init", f"--dir={self._directory}", *layout, "--tls", names)

        files = {"ca.crt": "ca.pem", "tls.crt": "cert.pem", "tls.key": "key.pem"}
        create_secret("tls", {key: (self._directory / "tls/pod" / file).read_text() for key, file in files.items()})
        create_secret("load", {"token": self._token})
        create_secret("bucket", {"credentials": bucket.CREDENTIALS, "key": secrets.token_hex(32)})


def host_of(release: str) -> str:
    return f"{release}.default.svc.cluster.local"


def kubectl(*arguments: str, stdin: str = "", timeout: float = 2 * TIMEOUT_SECONDS) -> str:
    return run(PROGRAMS / "kubectl", *arguments, stdin=stdin, timeout=timeout)


def get(*arguments: str) -> Any:
    return json.loads(kubectl("get", *arguments, "--output=json"))


def delete_recreated(*objects: str) -> None:
    """Deletes objects that the StatefulSet creates again, and waits until the old ones are gone.

    `kubectl delete --wait` can miss the deletion, and then waits for the new object of the same name.
    """

    def uids() -> set[str]:
        return set(kubectl("get", *objects, "--ignore-not-found", "--output=custom-columns=:.metadata.uid").split())

    old = uids()
    require(bool(old), f"there are no {' '.join(objects)}")
    kubectl("delete", *objects, "--wait=false")
    wait_for("the deleted objects are gone", lambda: old.isdisjoint(uids()), TIMEOUT_SECONDS, interval=1)


def containers(selector: str) -> list[Any]:
    """Returns the status of each node's container, in the order of the pods' names."""
    return [status for pod in get("pods", selector)["items"] for status in pod["status"].get("containerStatuses", [])]


def await_waiting_pod(*nodes: int) -> None:
    """Waits until one of these pods logs that the cluster cannot spare it."""
    pods = [f"{NAME}-{node}" for node in nodes]
    wait_for(f"{' or '.join(pods)} waits to stop", lambda: WAITS_TO_STOP in "".join(map(logs_of, pods)), interval=1)


def logs_of(pod: str) -> str:
    """Returns the log of a pod's node, or nothing if it has not started."""
    with contextlib.suppress(CheckError):
        return kubectl("logs", pod)
    return ""


def read_secret(name: str, key: str) -> str:
    return base64.b64decode(get("secret", name)["data"][key]).decode()


def new_backup_url() -> str:
    return f"s3://{bucket.NAME}/{secrets.token_hex(4)}"


def new_token() -> str:
    return f"plinth-{secrets.token_hex()}"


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
