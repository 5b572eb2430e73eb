"""Three `plinth node --join` processes, which are stopped and started as a StatefulSet's pods are."""

import contextlib
import secrets
import shutil
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

from harness import Cluster, exchange, kill_trees, require, running, wait_for
from harness.grpc import Endpoint
from harness.network import listening_sockets
from harness.processes import Process, socket_inodes

from .chart import WAITS_TO_STOP, run

# Each node has its own address, and so uses the default ports.
HOSTS = ["127.0.65.1", "127.0.65.2", "127.0.65.3"]
# Kubernetes' default.
GRACE_SECONDS = 30


class Processes:
    def __init__(self, executable: Path, directory: Path, logs: Path) -> None:
        self.replicas = len(HOSTS)
        self._cluster = Cluster(executable, directory)
        self._logs = logs
        self._lifetimes = [contextlib.ExitStack() for _ in HOSTS]
        self._nodes: dict[int, Process] = {}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        for name in ("secret", "admin-token"):
            (self._cluster.directory / name).touch(0o600)
            (self._cluster.directory / name).write_text(secrets.token_hex())

        with contextlib.ExitStack() as stack:
            for lifetime in self._lifetimes:
                stack.enter_context(lifetime)
            self._start_all()
            yield

            # Stopping them in turn would take longer.
            for process in self._nodes.values():
                process.terminate()
            for process in self._nodes.values():
                process.wait(GRACE_SECONDS)

    def report_failure(self, trial: str) -> None:
        for name in self._cluster.names:
            lines = (self._logs / f"{name}.log").read_text(errors="replace").splitlines()
            print(f"{name} after {trial}:", *(line[:300] for line in lines[-8:]), sep="\n  ")
        print(self.plinth("status"))

    def reset(self) -> None:
        """Replaces the cluster by an empty one."""
        kill_trees(list(self._nodes.values()))
        for node, lifetime in enumerate(self._lifetimes):
            lifetime.close()
            shutil.rmtree(self._volume(node), ignore_errors=True)
        self._start_all()

    def endpoints(self) -> list[Endpoint]:
        return [Endpoint(2379, host) for host in HOSTS]

    def plinth(self, *arguments: str) -> str:
        return self._cluster.run(*arguments, "--url", ",".join(f"{host}:4000" for host in HOSTS))

    def restart_in_turn(self) -> None:
        for node in reversed(range(self.replicas)):
            self._stop(node)
            self._start(node)
            self._await_probe(node)

    @contextlib.contextmanager
    def restarting_without_first(self) -> Iterator[None]:
        last = self.replicas - 1
        log = self._logs / f"{self._cluster.names[last]}.log"
        self._stop(0)
        earlier = log.read_text().count(WAITS_TO_STOP)
        self._nodes[last].terminate()
        wait_for("the last node waits to stop", lambda: log.read_text().count(WAITS_TO_STOP) > earlier)

        yield
        require(self._nodes[last].poll() is None, "the last node has stopped while the first was down")

        self._start(0)
        wait_for("the last node stops", lambda: self._nodes[last].poll() is not None)
        self._stop(last)
        self._start(last)
        self._await_probe(last)

    def replace_volume(self, node: int) -> None:
        self._stop(node)
        shutil.rmtree(self._volume(node))
        self._start(node)
        self._await_probe(node)

    def listening_ports(self) -> set[int]:
        # Where tools/isolate gets no namespace, the tables include other programs' sockets.
        ours = {inode for process in self._nodes.values() for inode in socket_inodes(process.pid)}
        tables = "".join(table.read_text() for table in Path("/proc/net").glob("tcp*"))
        return {port for inode, port in listening_sockets(tables).items() if inode in ours}

    def _volume(self, node: int) -> Path:
        return self._cluster.directory / self._cluster.names[node]

    def _start_all(self) -> None:
        run(self._cluster.executable, "init", f"--data-dir={self._volume(0)}")
        for node in range(self.replicas):
            self._start(node)
        for node in range(self.replicas):
            self._await_probe(node)

    def _start(self, node: int) -> None:
        cluster = self._cluster
        command = [
            cluster.executable,
            "node",
            "--join=" + ",".join(f"{name}={host}" for name, host in zip(cluster.names, HOSTS, strict=True)),
            f"--node={cluster.names[node]}",
            f"--bind={HOSTS[node]}",
            f"--etcd-bind={HOSTS[node]}:2379",
            f"--data-dir={self._volume(node)}",
            f"--secret-file={cluster.directory}/secret",
            f"--admin-token-file={cluster.directory}/admin-token",
            "--open",
            "--memory=1GiB",
            "--stop-wait=600",
        ]
        process = running(command, self._logs / f"{cluster.names[node]}.log", GRACE_SECONDS, env=cluster.environment)
        self._nodes[node] = self._lifetimes[node].enter_context(process)

    def _stop(self, node: int) -> None:
        self._lifetimes[node].close()
        status = self._nodes[node].returncode
        require(status == 0, f"{self._cluster.names[node]} exited with {status} after SIGTERM")

    def _await_probe(self, node: int) -> None:
        name = self._cluster.names[node]

        def has_rejoined() -> bool:
            require(self._nodes[node].poll() is None, f"{name} has exited")
            with contextlib.closing(HTTPConnection(HOSTS[node], 4000, timeout=5)) as connection:
                return exchange(connection, "GET", "/rejoined").status == 200

        wait_for(f"{name} rejoins", has_rejoined, ignoring=(OSError,))
