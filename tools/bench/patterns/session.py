"""The connections and measurements of one pattern on one system."""

import asyncio
import contextlib
import random
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Self

from harness import etcd
from harness.grpc import Connection
from harness.tasks import for_each

from .row import DEFAULT_TARGET, Row, Rows
from .servers import MEMBERS, Servers

# Servers count as idle again once they use at most this share of a processor more than at their start.
IDLE_MARGIN = 0.05
IDLE_SAMPLE_SECONDS = 0.25
SETTLING_SAMPLES = 12
FILL_KEYS_IN_FLIGHT = 500

# An operation gets the number of its client.
Operation = Callable[[int], Awaitable[object]]


class Session:
    """Many clients spread over all members. Client 0 calls etcd's leader, or Plinth's first node."""

    def __init__(self, servers: Servers, seconds: float, is_quick: bool) -> None:
        self.servers, self.seconds = servers, seconds
        self.rows: Rows = {}
        self._is_quick = is_quick
        self._pids = servers.pids()
        self._opened: list[Connection] = []

    async def __aenter__(self) -> Self:
        self._members = await self.lasting_connections(MEMBERS)
        self._idle_usage = statistics.median([await self._usage() for _ in range(3)])
        return self

    async def __aexit__(self, *_: object) -> None:
        for connection in self._opened:
            connection.close()

    def scaled(self, size: int) -> int:
        """Returns a number of keys, leases or watches: a tenth of it in a quick run."""
        return size // 10 if self._is_quick else size

    async def connect(self, client: int) -> Connection:
        self._opened.append(await Connection.to(self.servers.ports[client % MEMBERS]))
        return self._opened[-1]

    async def lasting_connections(self, count: int) -> list[Connection]:
        """Plinth closes a connection that has not made its first call after 30 s, so each of these makes one."""
        connections = [await self.connect(client) for client in range(count)]
        await asyncio.gather(*(it.call(etcd.RANGE, etcd.span(b"ready")) for it in connections))
        return connections

    def call(self, method: str, request: bytes, client: int = 0) -> Awaitable[bytes]:
        return self._members[client % MEMBERS].call(method, request)

    async def fill(self, keys: list[bytes], value_bytes: int = 100, batch: int = 125) -> None:
        async def write(first: int, _: int) -> None:
            puts = [etcd.put(key, random.randbytes(value_bytes)) for key in keys[first : first + batch]]
            await self.call(etcd.TXN, etcd.txn(puts=puts))

        await for_each(range(0, len(keys), batch), FILL_KEYS_IN_FLIGHT // batch, write)
        await self.settle()

    async def grant(self, ttl: int = 3660) -> int:
        return etcd.granted_lease(await self.call(etcd.GRANT, etcd.grant(ttl)))

    async def new_revision(self) -> int:
        return etcd.revision(await self.call(etcd.PUT, etcd.put(b"ready", b"")))

    @contextlib.asynccontextmanager
    async def measure(self, name: str, size: int, target: float = DEFAULT_TARGET) -> AsyncIterator[Row]:
        """Adds a row for a block, which counts its operations in that row."""
        row = self.rows[name, size] = Row(target)
        counters = self.servers.counters()
        began, cpu = time.monotonic(), self.cpu_seconds()
        yield row
        row.rate = row.done / (time.monotonic() - began)

        # The idle usage is an estimate, so the difference needs a floor.
        await self.settle()
        used = max(self.cpu_seconds() - cpu - self._idle_usage * (time.monotonic() - began), 0.001)
        operations = row.done or 1
        row.cost = used * 1e6 / operations
        row.counters = [(new - old) / operations for old, new in zip(counters, self.servers.counters(), strict=True)]

    async def repeat(self, row: Row, clients: int, operation: Operation) -> None:
        """Repeats an operation in a closed loop, for the session's time."""
        end = time.monotonic() + self.seconds

        async def work(client: int) -> None:
            while time.monotonic() < end:
                await row.attempt(operation(client))

        await asyncio.gather(*map(work, range(clients)))

    async def timed(
        self, name: str, size: int, clients: int, operation: Operation, target: float = DEFAULT_TARGET
    ) -> Row:
        async with self.measure(name, size, target) as row:
            await self.repeat(row, clients, operation)
        return row

    async def settle(self) -> None:
        """Waits for work that follows a response, such as a flush."""
        for _ in range(SETTLING_SAMPLES):
            if await self._usage() < self._idle_usage + IDLE_MARGIN:
                return

    def cpu_seconds(self) -> float:
        """Returns the CPU time of all servers. /proc would round it to 10 ms."""
        # These are the ids that clock_getcpuclockid returns on Linux. Python lacks that function.
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self._pids)

    async def _usage(self) -> float:
        began, cpu = time.monotonic(), self.cpu_seconds()
        await asyncio.sleep(IDLE_SAMPLE_SECONDS)
        return (self.cpu_seconds() - cpu) / (time.monotonic() - began)
