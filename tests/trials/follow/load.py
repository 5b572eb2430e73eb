"""A load like Kubernetes': conditional updates and reads of objects, with watches, leases and a lock beside them."""

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass

from harness import etcd, require
from harness.etcd_client import Channel, Client
from harness.grpc import Connection, Endpoint
from harness.tasks import for_each

OBJECT = bytes(2_000)
STORED_BYTES = 10_000
KEYS_PER_TXN = 50
CLIENTS = 20
LEASE_SECONDS = 15
# The lock's leases outlast the trial without a renewal.
LOCK_SECONDS = 86_400
LOCK = b"leader"


async def fill(port: int, megabytes: int) -> None:
    connection = await Connection.to(port)
    keys = [b"/registry/secrets/%09d" % number for number in range(megabytes * 10**6 // STORED_BYTES)]

    async def store(first: int, _: int) -> None:
        puts = [etcd.put(key, bytes(STORED_BYTES)) for key in keys[first : first + KEYS_PER_TXN]]
        await connection.call(etcd.TXN, etcd.txn(puts=puts))

    await for_each(range(0, len(keys), KEYS_PER_TXN), 4, store)
    connection.close()


@dataclass
class Updater:
    """The only writer of one key. No update is repeated, so an error or a conflict fails the trial."""

    connection: Connection
    key: bytes
    revision: int = 0
    updates: int = 0

    async def update(self) -> float:
        """Returns the seconds that the update has taken."""
        began = time.monotonic()
        response = await self.connection.call(etcd.TXN, etcd.swap(self.key, self.revision, OBJECT))
        require(etcd.has_succeeded(response), f"{self.key!r} no longer has its revision {self.revision}")
        self.revision, self.updates = etcd.revision(response), self.updates + 1
        return time.monotonic() - began

    async def read(self) -> None:
        rows = etcd.RangeResponse(await self.connection.call(etcd.RANGE, etcd.span(self.key))).kvs
        found = [(row.mod_revision, row.version) for row in map(etcd.KeyValue, rows)]
        require(found == [(self.revision, self.updates)], f"{self.key!r} is at {found} after {self.updates} updates")


class Load:
    """Each client updates and reads one key in turn, watches it, and renews a lease."""

    def __init__(self, ports: list[int], rate: int) -> None:
        self._ports, self._rate = ports, rate
        self._clients: list[tuple[Client, Updater]] = []
        self._is_ending = False
        self.requests = 0
        self.longest_update = 0.0  # seconds; the reader may reset it

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Runs the clients during a block. Fails if a watch or a lease ends, or an event is lost or repeated."""
        async with asyncio.TaskGroup() as tasks:
            for number, port in zip(range(CLIENTS), itertools.cycle(self._ports)):
                client = Client(number, Channel(Endpoint(port)), LEASE_SECONDS)
                await client.start(tasks)
                self._clients.append((client, Updater(await Connection.to(port), client.watched_key)))
            async with asyncio.timeout(60):
                while not all(client.watching_since for client, _ in self._clients):
                    await asyncio.sleep(0.05)

            writers = [tasks.create_task(self._work(number)) for number in range(CLIENTS)]
            yield
            self._is_ending = True
            await asyncio.wait(writers)
            await self._await_events_and_renewals()
            for client, updater in self._clients:
                client.stop()
                updater.connection.close()

    async def _work(self, number: int) -> None:
        _, updater = self._clients[number]
        period = 2 * CLIENTS / self._rate
        due = time.monotonic() + period * number / CLIENTS
        while not self._is_ending:
            await asyncio.sleep(due - time.monotonic())
            due = max(due + period, time.monotonic())
            seconds = await updater.update()
            self.longest_update = max(self.longest_update, seconds)
            await updater.read()
            self.requests += 2

    async def _await_events_and_renewals(self) -> None:
        began = time.monotonic()
        for client, updater in self._clients:
            while len(client.revisions) < updater.updates or client.renewed_at < began:
                require(time.monotonic() < began + 60, f"the client of {updater.key!r} lacks events or a renewal")
                await asyncio.sleep(0.05)


@contextlib.asynccontextmanager
async def contended_lock(port: int) -> AsyncIterator[None]:
    """Holds a lock during a block. A rival waits for it, and must get it only afterwards."""
    connection, rivals = await Connection.to(port), await Connection.to(port)
    holder, rival = [etcd.granted_lease(await connection.call(etcd.GRANT, etcd.grant(LOCK_SECONDS))) for _ in range(2)]
    held = await connection.call(etcd.LOCK, etcd.lock(LOCK, holder))

    # A stream has no time limit.
    responses: asyncio.Queue[object] = asyncio.Queue()
    rivals.send(rivals.open(etcd.LOCK, responses.put_nowait), etcd.lock(LOCK, rival), is_last=True)
    yield
    require(responses.empty(), "the rival's call has ended while the lock was held")

    await connection.call(etcd.UNLOCK, etcd.unlock(held))
    response = await asyncio.wait_for(responses.get(), 60)
    require(isinstance(response, bytes), f"the rival has not got the lock: {response}")
    connection.close()
    rivals.close()
