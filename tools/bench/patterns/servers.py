"""Three members of etcd, or three nodes of Plinth. They use fixed ports, so run them under tools/isolate."""

import abc
import asyncio
import contextlib
import re
import time
from pathlib import Path
from urllib.parse import urlsplit

from harness import Cluster, etcd, kill_trees, request, require, spawn, wait_for
from harness.grpc import TIMEOUT_SECONDS, CallError, Connection
from harness.processes import Process, process_tree
from harness.real_etcd import RealEtcd

MEMBERS = 3
CLIENT_PORT = 7300
GATEWAY_PORT = 7320


class Servers(abc.ABC):
    def __init__(self, executable: Path, directory: Path) -> None:
        self.executable, self.directory, self.log = executable, directory, directory / "log"
        # The first port is that of etcd's leader, or of Plinth's first node.
        self.ports = [CLIENT_PORT + member for member in range(MEMBERS)]
        self.processes: list[Process] = []

    @abc.abstractmethod
    async def start(self) -> None:
        """Starts the servers, and waits until each of them accepts writes."""

    @abc.abstractmethod
    def counters(self) -> list[float]:
        """Returns the storage reads and the commit attempts so far, if the system has such metrics."""

    @abc.abstractmethod
    async def split(self, keys: list[bytes]) -> None:
        """Begins a shard at each key, if the system has shards."""

    def kill(self) -> None:
        kill_trees(self.processes)

    def pids(self) -> list[int]:
        return [pid for process in self.processes for pid in process_tree(process.pid)]

    async def await_writable(self) -> None:
        for port in self.ports:
            await self.call_when_ready(port, etcd.PUT, etcd.put(b"ready", b""))

    async def call_when_ready(self, port: int, method: str, message: bytes) -> bytes:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            self.require_started(time.monotonic() < deadline and all(it.poll() is None for it in self.processes))
            with contextlib.suppress(OSError, CallError), contextlib.closing(await Connection.to(port)) as connection:
                return await connection.call(method, message)
            await asyncio.sleep(0.1)

    def require_started(self, holds: bool) -> None:
        require(holds, f"{self.executable} did not start: {self.log.read_text(errors='replace')[-1000:]}")


class Etcd(Servers):
    async def start(self) -> None:
        members = [RealEtcd(self.executable, self.directory / f"member-{it}", it, MEMBERS) for it in range(MEMBERS)]
        self.ports = [member.port for member in members]
        for member in members:
            # Load must not be mistaken for a failure.
            self.processes.append(spawn(member.command("--election-timeout=4000", "--log-level=error"), self.log))
        await self.await_writable()

        statuses = {port: await self.call_when_ready(port, etcd.STATUS, b"") for port in self.ports}
        self.ports.sort(key=lambda port: not etcd.is_leader(statuses[port]))

    def counters(self) -> list[float]:
        return []

    async def split(self, keys: list[bytes]) -> None:
        """etcd has no shards."""


class Plinth(Servers):
    def __init__(self, executable: Path, directory: Path) -> None:
        super().__init__(executable, directory)
        self.cluster = Cluster(executable, directory / "data", MEMBERS, GATEWAY_PORT, CLIENT_PORT)

    async def start(self) -> None:
        command = self.cluster.up_command("--one-process", "--memory=1GiB")
        self.processes.append(spawn(command, self.log, self.cluster.environment, pipe_stdout=True))
        self.require_started(self.cluster.reports_ready(self.processes[0], TIMEOUT_SECONDS))

        # Load must not be mistaken for a failure. The change begins a new epoch, just after its response.
        epoch = self.cluster.get("/v1/status")["epoch"]
        self.cluster.run("config", "set", "failure_timeout_ms=10000", "peer_timeout_ms=10000")
        wait_for("an epoch begins", lambda: self.cluster.get("/v1/status")["epoch"] > epoch, ignoring=(OSError,))
        self.cluster.wait_until_ready()
        await self.await_writable()

    def counters(self) -> list[float]:
        processes = self.cluster.get("/v1/processes")["processes"]
        ports = {urlsplit(it["url"]).port for it in processes if it["service"].startswith(("storage", "commit-proxy"))}
        metrics = "".join(request(port, "GET", "/metrics").require_success().body.decode() for port in ports)
        return [
            sum(map(float, re.findall(rf"^plinth_{name}_total{{.*}} (\S+)", metrics, re.MULTILINE)))
            for name in ("storage_reads", "commits")
        ]

    async def split(self, keys: list[bytes]) -> None:
        def is_split() -> bool:
            return len(self.cluster.get("/v1/shards")["shards"]) > len(keys)

        self.cluster.run("shards", "split", *(key.decode() for key in keys))
        wait_for("the shards are split", is_split, ignoring=(OSError,))
        self.cluster.wait_until_ready()
        await self.await_writable()
