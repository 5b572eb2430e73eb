"""Three nodes of Plinth or of etcd, with default settings."""

import abc
import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, TypeVar

from harness import CheckError, Cluster, etcd, request, require
from harness.grpc import Connection, Endpoint
from harness.processes import Command
from harness.real_etcd import PORT, RealEtcd

from .figures import DEADLINE_SECONDS
from .machines import HOSTS, NODES

T = TypeVar("T")

ENDPOINTS = [Endpoint(PORT + node, HOSTS[node], deadline_ms=DEADLINE_SECONDS * 1000) for node in NODES]


async def retry(attempt: Callable[[], Awaitable[T]], seconds: float = 60, pause: float = 0.1) -> T:
    """Repeats an attempt until it succeeds. After the deadline, raises its last error."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return await attempt()
        except (OSError, CheckError):
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(pause)


async def call_once(node: int, method: str, message: bytes) -> bytes:
    with contextlib.closing(await Connection.to_endpoint(ENDPOINTS[node])) as connection:
        return await connection.call(method, message)


class System(abc.ABC):
    # How long after its start the cluster reacts to a fault as a running one does, in seconds.
    settling_seconds = 0.0

    @abc.abstractmethod
    def command(self, node: int) -> Command:
        """Returns the command that starts or restarts a node."""

    @abc.abstractmethod
    async def require_whole(self) -> None:
        """Fails unless every node takes part in the cluster."""

    @abc.abstractmethod
    async def leaders(self) -> tuple[int, int | None]:
        """Returns the different nodes of Raft's leader and of the director, if there is one. Needs a whole cluster."""

    @abc.abstractmethod
    async def term(self, node: int) -> int:
        """Asks a node for Plinth's epoch, or etcd's Raft term."""


class Plinth(System):
    # A new cluster waits longer for missing logs, until `start_grace_ms` has passed.
    settling_seconds = 4.5

    def __init__(self, executable: Path, disks: Path, has_tls: bool = False) -> None:
        self._cluster = Cluster(executable, disks / "cluster", etcd_port=PORT, hosts=HOSTS)
        self._disks = disks
        self._cluster.init("--open", *["--tls"] * has_tls)
        self._cluster.prepare(disks / self._cluster.names[0])
        # Only the services use TLS, so the clients are the same in every row.
        tls = [f"--tls-dir={self._cluster.directory}/tls", "--plaintext=accepted"]
        self._flags = tls if has_tls else ["--insecure"]

    def command(self, node: int) -> Command:
        return [*self._cluster.node_command(node, self._disks / self._cluster.names[node]), *self._flags]

    async def require_whole(self) -> None:
        # A log that is missing or behind makes the cluster degraded.
        for node in NODES:
            status = await self._get(node, "/v1/status")
            require(status.get("health") == "ready", f"the cluster is not ready: {status.get('problems')}")

    async def leaders(self) -> tuple[int, int | None]:
        await self.require_whole()
        leader = ((await self._get(0, "/v1/status")).get("coordinator") or {}).get("leader", "")
        layout = (await self._get(0, "/v1/config")).get("layout")
        require(leader and layout, "there is no leader, or no layout")

        # The targets differ by whether a node has a service without which the epoch ends.
        resolvers = (resolver["service"] for resolver in layout["resolvers"])
        needed = [layout["director"], layout["sequencer"], *layout["commit_proxies"], *resolvers]
        director = self._node_of(layout["director"])
        require(set(map(self._node_of, needed)) == {director}, f"these are not on one node: {needed}")
        require(self._node_of(leader) != director, f"{leader} leads on the director's node")
        return self._node_of(leader), director

    async def term(self, node: int) -> int:
        epoch = (await self._get(node, "/v1/status")).get("epoch")
        require(epoch, "the status has no epoch")
        return int(epoch)

    def _node_of(self, service: str) -> int:
        return self._cluster.names.index(service.split("@")[1])

    async def _get(self, node: int, path: str) -> Any:
        token = (self._cluster.directory / "admin-token").read_text().strip()
        headers = {"Accept": "application/json", "Authorization": f"Bearer {token}"}
        port = self._cluster.gateway_port + node
        return (await asyncio.to_thread(request, port, "GET", path, headers=headers, host=HOSTS[node])).json()


class Etcd(System):
    def __init__(self, executable: Path, disks: Path) -> None:
        self._members = [RealEtcd(executable, disks / f"member-{node}", node, len(NODES), HOSTS) for node in NODES]

    def command(self, node: int) -> Command:
        return self._members[node].command()

    async def require_whole(self) -> None:
        # A member serves a linearizable read only once it has caught up.
        for node in NODES:
            await call_once(node, etcd.RANGE, etcd.span(b"any"))

    async def leaders(self) -> tuple[int, int | None]:
        leaders = [node for node in NODES if etcd.is_leader(await call_once(node, etcd.STATUS, b""))]
        require(len(leaders) == 1, f"etcd has {len(leaders)} leaders")
        return leaders[0], None

    async def term(self, node: int) -> int:
        return etcd.raft_term(await call_once(node, etcd.STATUS, b""))


SYSTEMS: dict[str, Callable[[Path, Path], System]] = {"plinth": Plinth, "etcd": Etcd}
