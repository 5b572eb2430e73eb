"""Clusters that serve etcd's API: Plinth, and etcd itself, which shows that the trials expect only what etcd does."""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import Cluster, Nodes, frozen, request, require, running, wait_for
from harness.network import LOOPBACK
from harness.processes import Process
from harness.real_etcd import PORT, RealEtcd

from .tools import BIN, ENVIRONMENT, TIMEOUT_SECONDS

PLINTH_ETCD_PORT = 22379


class Store(ABC):
    """Nodes are counted from 0, and serve etcd's API on consecutive ports."""

    def __init__(self, first_port: int, size: int) -> None:
        self.ports = [first_port + node for node in range(size)]
        self.urls = [f"http://{LOOPBACK}:{port}" for port in self.ports]
        self.http_ports: list[int] = []  # of Plinth's own API

    @abstractmethod
    def up(self, snapshot: Path | None = None) -> contextlib.AbstractContextManager[None]:
        """Runs a new cluster during a block. It is empty, or has the contents of a snapshot."""

    @abstractmethod
    def start(self, node: int) -> None: ...

    @abstractmethod
    def stop(self, node: int) -> None:
        """Sends SIGTERM, and waits for the exit."""

    @abstractmethod
    def await_whole(self) -> None:
        """Waits until every node takes part in the cluster, so that any one of them may fail next."""

    @abstractmethod
    def pids(self, node: int) -> list[int]: ...

    def urls_without(self, node: int) -> list[str]:
        return self.urls[:node] + self.urls[node + 1 :]

    def frozen(self, node: int) -> contextlib.AbstractContextManager[None]:
        return frozen(lambda: self.pids(node))


class PlinthStore(Store):
    def __init__(self, executable: Path, work: Path) -> None:
        self._cluster = Cluster(executable, work / "plinth", etcd_port=PLINTH_ETCD_PORT)
        self._nodes = Nodes(self._cluster, "--memory=1GiB")
        super().__init__(PLINTH_ETCD_PORT, self._cluster.nodes)
        self.http_ports = [self._cluster.gateway_port + node for node in range(self._cluster.nodes)]

    @contextlib.contextmanager
    def up(self, snapshot: Path | None = None) -> Iterator[None]:
        with self._nodes.up():
            if snapshot:
                print(self._cluster.run("import", str(snapshot)), end="")
            yield

            # Stopping them in turn would take longer.
            with ThreadPoolExecutor() as pool:
                list(pool.map(self.stop, range(self._cluster.nodes)))

    def run(self, *arguments: str) -> str:
        """Runs a command as the administrator."""
        return self._cluster.run(*arguments)

    def start(self, node: int) -> None:
        self._nodes.start(node)

    def stop(self, node: int) -> None:
        self._nodes.stop(node)

    def await_whole(self) -> None:
        def have_rejoined() -> bool:
            return all(request(port, "GET", "/rejoined").status == 200 for port in self.http_ports)

        wait_for("every node has rejoined", have_rejoined, ignoring=(OSError,))

    def pids(self, node: int) -> list[int]:
        return self._nodes.pids(node)


class EtcdStore(Store):
    def __init__(self, directory: Path, size: int = 1) -> None:
        super().__init__(PORT, size)
        directory.mkdir()
        self._members = [RealEtcd(BIN / "etcd", directory / f"member-{index}", index, size) for index in range(size)]
        self._lifetimes = [contextlib.ExitStack() for _ in self._members]
        self._processes: dict[int, Process] = {}

    @contextlib.contextmanager
    def up(self, snapshot: Path | None = None) -> Iterator[None]:
        if snapshot:
            require(len(self._members) == 1, "a snapshot is restored only to a cluster of one member")
            self._members[0].restore(snapshot)

        with contextlib.ExitStack() as stack:
            for node, lifetime in enumerate(self._lifetimes):
                stack.enter_context(lifetime)
                self.start(node)
            self.await_whole()
            yield

    def start(self, node: int) -> None:
        member = self._members[node]
        process = running(member.command(), member.directory.with_suffix(".log"), env=ENVIRONMENT)
        self._processes[node] = self._lifetimes[node].enter_context(process)

    def stop(self, node: int) -> None:
        self._lifetimes[node].close()

    def await_whole(self) -> None:
        def are_healthy() -> bool:
            return all(request(port, "GET", "/health").status == 200 for port in self.ports)

        wait_for("every member of etcd is healthy", are_healthy, TIMEOUT_SECONDS, ignoring=(OSError,))

    def pids(self, node: int) -> list[int]:
        return [self._processes[node].pid]
