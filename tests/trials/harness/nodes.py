"""A cluster of separate `plinth node` processes, which a trial can restart one by one."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from .cluster import Cluster
from .processes import Process, kill_trees, memory_bytes, process_tree, running

READY_SECONDS = 180


class Nodes:
    """Starts and stops single nodes, with default parameters, at the ports and paths that `cluster` expects."""

    def __init__(self, cluster: Cluster, *flags: str) -> None:
        self.cluster, self.names = cluster, cluster.names
        self._flags = flags
        self._lifetimes = [contextlib.ExitStack() for _ in self.names]
        self._foremen: dict[int, Process] = {}

    def disk(self, node: int) -> Path:
        return self.cluster.directory.parent / self.names[node]

    @contextlib.contextmanager
    def up(self) -> Iterator[None]:
        self.cluster.init()
        self.cluster.prepare(self.disk(0) / "data")

        with contextlib.ExitStack() as stack:
            for node, lifetime in enumerate(self._lifetimes):
                stack.enter_context(lifetime)
                self.start(node)
            self.await_ready()
            yield

    def start(self, node: int) -> None:
        command = [*self.cluster.node_command(node, self.disk(node) / "data"), *self._flags]
        # Workers outlive a foreman that is killed, so it gets time to stop them.
        foreman = running(command, self.disk(node).with_suffix(".log"), grace_seconds=90, env=self.cluster.environment)
        self._foremen[node] = self._lifetimes[node].enter_context(foreman)

    def stop(self, node: int) -> None:
        self._lifetimes[node].close()

    def kill(self, node: int) -> None:
        kill_trees([self._foremen[node]])
        self.stop(node)

    def await_ready(self) -> None:
        self.cluster.wait_until_ready(READY_SECONDS)

    def pids(self, node: int) -> list[int]:
        """Returns the ids of a node's processes, or none if it is stopped."""
        foreman = self._foremen[node]
        return process_tree(foreman.pid) if foreman.poll() is None else []

    def memory(self, node: int) -> int:
        """Returns a node's resident bytes without the page cache, which holds the executable for all its processes."""
        return sum(memory_bytes(pid, "RssAnon") for pid in self.pids(node))
