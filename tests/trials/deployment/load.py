"""etcd clients that write, watch and hold leases during a trial, and the ledger of their acknowledged writes."""

import asyncio
import contextlib
import itertools
import os
import time
from collections.abc import Callable, Sequence

from harness import etcd, require, wait_for
from harness.etcd_client import LEASED_PREFIX, Channel, Client
from harness.grpc import Endpoint

LEDGER_PREFIX = b"ledger/"
WATCHED_PREFIX = b"orders/"
CLIENTS = 6
WRITE_INTERVAL_SECONDS = 0.1
# Longer than any outage of a trial.
CALL_SECONDS = 180
PAGE_KEYS = 500


class Ledger:
    """The acknowledged writes. Each key gets one value, so a write with an unknown outcome can be repeated."""

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self._numbers = itertools.count()
        self._revision = 0

    def __len__(self) -> int:
        return len(self._values)

    async def write(self, channel: Channel, keys: int = 1, size: int = 100, touch: bytes | None = None) -> int:
        """Commits new keys, and also writes the key `touch`. Returns the revision."""
        values = {b"%s%08d" % (LEDGER_PREFIX, next(self._numbers)): os.urandom(size) for _ in range(keys)}
        puts = [*itertools.starmap(etcd.put, values.items()), *([etcd.put(touch, b"")] if touch else [])]

        earlier = self._revision
        revision = etcd.revision(await channel.call(etcd.TXN, etcd.txn(puts=puts), CALL_SECONDS))
        require(revision > earlier, f"a write got revision {revision} after {earlier} was acknowledged")

        self._revision = max(self._revision, revision)
        self._values |= values
        return revision

    async def fill(self, endpoints: Sequence[Endpoint]) -> None:
        """Writes 4 MB, so that a new disk has something to copy."""
        with contextlib.closing(Channel(*endpoints)) as channel:
            for _ in range(40):
                await self.write(channel, keys=100, size=1000)

    async def verify(self, endpoints: Sequence[Endpoint]) -> None:
        """Requires that the cluster has exactly the ledger's keys and values. No write may be in flight."""
        stored: dict[bytes, bytes] = {}
        start, has_more = LEDGER_PREFIX, True
        with contextlib.closing(Channel(*endpoints)) as channel:
            while has_more:
                page = etcd.RangeResponse(await channel.call(etcd.RANGE, etcd.page(LEDGER_PREFIX, PAGE_KEYS, start)))
                for row in map(etcd.KeyValue, page.kvs):
                    stored[row.key], start = row.value, row.key + b"\0"
                has_more = page.has_more

        lost = [key for key, value in self._values.items() if stored.get(key) != value]
        require(not lost, f"{len(lost)} of {len(self)} acknowledged writes are lost, such as {lost[:3]}")
        require(len(stored) == len(self), f"the cluster has {len(stored) - len(self)} keys that nobody wrote")


class Load:
    """Writers, and for each a client with a lease and a watch of its writes. All have their own connections."""

    def __init__(self, ledger: Ledger, endpoints: Sequence[Endpoint], ttl: int) -> None:
        # Seconds without an acknowledgement for any writer, and the Unix time of their end.
        self.longest_pause = self.pause_ended_at = 0.0
        # Seconds, including the write's retries and reconnections.
        self.slowest_write = 0.0

        self._ledger = ledger
        self._acknowledged_at: float | None = None
        self._last_revisions: dict[Client, int] = {}
        self._is_ending = False

        self._channel = Channel(*endpoints)
        self._writers: dict[Client, Channel] = {}
        for number in range(CLIENTS):
            first = number % len(endpoints)
            order = [*endpoints[first:], *endpoints[:first]]
            self._writers[Client(number, Channel(*order), ttl)] = Channel(*order)

    async def during(self, action: Callable[[], object]) -> None:
        """Runs `action` in a thread. Fails if a client loses its watch, an event or its lease."""
        async with asyncio.TaskGroup() as tasks:
            try:
                writing = await self._start(tasks)
                await asyncio.to_thread(action)
                await self._finish(writing)
            finally:
                self._channel.close()
                for client, channel in self._writers.items():
                    client.stop()
                    channel.close()

    async def _start(self, tasks: asyncio.TaskGroup) -> list[asyncio.Task[None]]:
        # Clients count their key's versions from 1. The write keeps their watches from starting at the deletion.
        await self._channel.call(etcd.DELETE, etcd.span(WATCHED_PREFIX))
        await self._ledger.write(self._channel)

        for client in self._writers:
            await client.start(tasks)
        await self._await_all("has a watch and a lease", lambda it: it.watching_since and it.renewed_at)

        writing = []
        for client in self._writers:
            writing.append(tasks.create_task(self._keep_writing(client)))
            await asyncio.sleep(WRITE_INTERVAL_SECONDS / CLIENTS)
        await self._await_all("receives events", lambda it: it.revisions)
        return writing

    async def _finish(self, writing: list[asyncio.Task[None]]) -> None:
        self._is_ending = True
        await asyncio.wait(writing)
        await self._await_all("receives its last event", lambda it: self._last_revisions[it] in it.revisions)

        count = etcd.RangeResponse(await self._channel.call(etcd.RANGE, etcd.count_only(LEASED_PREFIX))).count
        require(count == CLIENTS, f"only {count} of {CLIENTS} leased keys are left")

    async def _keep_writing(self, client: Client) -> None:
        while not self._is_ending:
            await asyncio.sleep(WRITE_INTERVAL_SECONDS)
            began = time.monotonic()
            self._last_revisions[client] = await self._ledger.write(self._writers[client], touch=client.watched_key)

            now = time.monotonic()
            self.slowest_write = max(self.slowest_write, now - began)
            pause, self._acknowledged_at = now - (self._acknowledged_at or now), now
            if pause > self.longest_pause:
                self.longest_pause, self.pause_ended_at = pause, time.time()

    async def _await_all(self, state: str, probe: Callable[[Client], object]) -> None:
        await asyncio.to_thread(wait_for, f"every client {state}", lambda: all(map(probe, self._writers)))
