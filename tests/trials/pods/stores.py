"""Three members of Plinth or of etcd, with TLS and client certificates. They use fixed ports and addresses."""

import abc
import contextlib
import http.client
import json
import os
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

from harness import CheckError, exchange, frozen, kill_trees, require, spawn, wait_for
from harness.authority import Authority
from harness.processes import Command, Process, process_tree
from harness.real_etcd import PEER_PORT, RealEtcd

MEMBERS = range(3)
# The common name of the API server's certificate, as kubeadm issues it.
USER = "kube-apiserver-etcd-client"
TIMEOUT_SECONDS = 180


class Store(abc.ABC):
    """The members' processes. Subclasses supply their commands, and the steps of an operator."""

    def __init__(self, data: Path, logs: Path, clients: Authority) -> None:
        self.data, self.logs, self.clients = data, logs, clients
        self._processes: dict[int, Process] = {}
        data.mkdir()

    @property
    @abc.abstractmethod
    def endpoints(self) -> list[str]: ...

    @property
    @abc.abstractmethod
    def authority(self) -> Path:
        """The certificate by which clients trust the members."""

    @abc.abstractmethod
    def command(self, member: int) -> Command: ...

    @abc.abstractmethod
    def found(self) -> None:
        """Starts the members of a new cluster, and waits until the API server can use it."""

    @abc.abstractmethod
    def shortcoming(self) -> str | None:
        """Returns what is wrong, or None if all members serve and any one of them may fail."""

    @abc.abstractmethod
    def upgrade(self) -> Iterator[str]:
        """Upgrades one member after the other. Yields the name of each step after taking it."""

    @abc.abstractmethod
    def replace(self, member: int) -> None:
        """Starts a member that has been killed, with an empty disk."""

    @property
    def api_server_flags(self) -> list[str]:
        return [
            f"--etcd-servers={','.join(self.endpoints)}",
            f"--etcd-cafile={self.authority}",
            f"--etcd-certfile={self.clients.issue(USER)}",
            f"--etcd-keyfile={self.clients.holders_key}",
        ]

    def disk(self, member: int) -> Path:
        return self.data / f"disk-{member}"

    @contextlib.contextmanager
    def up(self) -> Iterator[None]:
        try:
            self.found()
            yield
        finally:
            kill_trees(self._processes.values())

    def start(self, member: int) -> None:
        self._processes[member] = spawn(self.command(member), self.logs / f"{self.data.name}-{member}.log")

    def stop(self, member: int) -> None:
        self._processes[member].terminate()
        self._processes[member].wait(TIMEOUT_SECONDS)
        del self._processes[member]

    def kill(self, member: int) -> None:
        kill_trees([self._processes.pop(member)])

    def frozen(self, member: int) -> contextlib.AbstractContextManager[None]:
        return frozen(lambda: process_tree(self._processes[member].pid))

    def await_whole(self) -> None:
        last: str | None = "a member does not respond"

        def is_whole() -> bool:
            nonlocal last
            for member, process in self._processes.items():
                require(process.poll() is None, f"member {member} has exited with status {process.returncode}")
            last = self.shortcoming()
            return last is None

        unreachable = (OSError, http.client.HTTPException)
        try:
            wait_for("the store is whole", is_whole, TIMEOUT_SECONDS, interval=0.5, ignoring=unreachable)
        except CheckError as error:
            raise CheckError(f"{error}; last seen: {last}") from None


class Plinth(Store):
    """Follows docs/operate/deploy.md, with default parameters. It is founded by the release `previous`."""

    NAMES = ("a", "b", "c")
    # Plinth's defaults are stricter beyond loopback.
    HOSTS = tuple(f"10.245.0.{member + 1}" for member in MEMBERS)

    def __init__(self, data: Path, logs: Path, clients: Authority, executable: Path, previous: Path) -> None:
        super().__init__(data, logs, clients)
        self._newest = executable
        self._executable = previous
        self._secrets = data / "secrets"

    @property
    def endpoints(self) -> list[str]:
        return [f"https://{host}:2379" for host in self.HOSTS]

    @property
    def authority(self) -> Path:
        return self._secrets / "tls/ca.pem"

    def command(self, member: int) -> Command:
        name, host = self.NAMES[member], self.HOSTS[member]
        return [
            self._executable,
            "node",
            f"--node={name}",
            f"--zone=rack-{name}",
            f"--join={','.join(map('='.join, zip(self.NAMES, self.HOSTS, strict=True)))}",
            f"--bind={host}",
            f"--data-dir={self.disk(member)}",
            f"--tls-dir={self._secrets}/tls/{name}",
            f"--secret-file={self._secrets}/secret",
            f"--admin-token-file={self._secrets}/admin-token",
            f"--etcd-bind={host}:2379",
            f"--etcd-client-ca={self.clients.certificate}",
        ]

    def run(self, *arguments: str) -> str:
        """Runs a command as the administrator."""
        access = {
            "PLINTH_URL": ",".join(f"https://{host}:4000" for host in self.HOSTS),
            "PLINTH_CA": str(self.authority),
            "PLINTH_ADMIN_TOKEN_FILE": f"{self._secrets}/admin-token",
        }
        environment = os.environ | (access if self.authority.exists() else {})
        result = subprocess.run([self._executable, *arguments], env=environment, capture_output=True, text=True)
        require(result.returncode == 0, f"`plinth {' '.join(arguments)}` failed: {result.stderr}")
        return result.stdout

    def found(self) -> None:
        for host in self.HOSTS:
            subprocess.run(["ip", "address", "replace", f"{host}/32", "dev", "lo"], check=True)
        names = [f"--nodes={','.join(self.NAMES)}", f"--tls-names={','.join(self.HOSTS)}"]
        self.run("init", f"--dir={self._secrets}", "--tls", *names)

        # Release 0.5.0 founds a cluster without this permission.
        if self._executable == self._newest:
            self.run("init", f"--data-dir={self.disk(0)}")
        for member in MEMBERS:
            self.start(member)
        self.await_whole()

        prefixes = ("/registry/", "compact_rev_key")
        self.run("users", "add", USER, *(f"--{to}={it}" for to in ("read", "write", "watch") for it in prefixes))

    def shortcoming(self) -> str | None:
        trust = ssl.create_default_context(cafile=self.authority)
        token = (self._secrets / "admin-token").read_text().strip()
        headers = {"Accept": "application/json", "Authorization": f"Bearer {token}"}

        for host in self.HOSTS:
            with contextlib.closing(http.client.HTTPSConnection(host, 4000, timeout=10, context=trust)) as gateway:
                if exchange(gateway, "GET", "/rejoined", None, headers).status != 200:
                    return f"{host} has not rejoined"
                status = exchange(gateway, "GET", "/v1/status", None, headers).json()
                if status.get("health") != "ready":
                    return f"{host} reports {status.get('findings', status)}"
        return None

    def upgrade(self) -> Iterator[str]:
        self._executable = self._newest
        for member in MEMBERS:
            self.stop(member)
            self.start(member)
            yield f"upgraded member {member}"
        self.run("config", "raise", "--yes")
        yield "raised the format level"

    def replace(self, member: int) -> None:
        shutil.rmtree(self.disk(member))
        self.start(member)


class Etcd(Store):
    """The control. Only one release is at hand, so its upgrade is a rolling restart."""

    def __init__(self, data: Path, logs: Path, clients: Authority, executable: Path) -> None:
        super().__init__(data, logs, clients)
        self._members = [RealEtcd(executable, self.disk(it), it, len(MEMBERS), scheme="https") for it in MEMBERS]
        self._state = "new"

    @property
    def endpoints(self) -> list[str]:
        return [member.url for member in self._members]

    @property
    def authority(self) -> Path:
        return self.clients.certificate

    def command(self, member: int) -> Command:
        settings = [
            f"cert-file={self.clients.issue('member')}",
            f"key-file={self.clients.holders_key}",
            f"trusted-ca-file={self.authority}",
            "client-cert-auth",
        ]
        tls = [f"--{side}{setting}" for side in ("", "peer-") for setting in settings]
        return self._members[member].command(f"--initial-cluster-state={self._state}", *tls)

    def attempt(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs etcdctl."""
        access = [f"--endpoints={','.join(self.endpoints)}", f"--cacert={self.authority}"]
        access += [f"--cert={self.clients.issue('root')}", f"--key={self.clients.holders_key}"]
        etcdctl = self._members[0].executable.with_name("etcdctl")
        return subprocess.run([etcdctl, *access, *arguments], capture_output=True, text=True)

    def found(self) -> None:
        for member in MEMBERS:
            self.start(member)
        self.await_whole()
        self._state = "existing"

    def shortcoming(self) -> str | None:
        result = self.attempt("endpoint", "health")
        return None if result.returncode == 0 else result.stderr

    def upgrade(self) -> Iterator[str]:
        for member in MEMBERS:
            self.stop(member)
            self.start(member)
            yield f"restarted member {member}"

    def replace(self, member: int) -> None:
        def insist(*arguments: str) -> None:
            # etcd refuses changes of its members until those that remain have been connected for 5 s.
            expectation = f"`etcdctl {' '.join(arguments)}` succeeds"
            wait_for(expectation, lambda: self.attempt(*arguments).returncode == 0, interval=1)

        name = f"member-{member}"
        listed = json.loads(self.attempt("member", "list", "--write-out=json").stdout)["members"]
        insist("member", "remove", next(f"{it['ID']:x}" for it in listed if it["name"] == name))
        insist("member", "add", name, f"--peer-urls=https://{self._members[member].host(member)}:{PEER_PORT + member}")

        shutil.rmtree(self.disk(member))
        self.start(member)
