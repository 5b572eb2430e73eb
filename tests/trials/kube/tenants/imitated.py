"""The imitated tenants. They have a process to themselves, so that nothing else in the trial delays their clocks."""

import asyncio
import contextlib
import gc
import itertools
import multiprocessing
import random
import time
from collections.abc import Callable, Iterator
from functools import partial
from multiprocessing.connection import Connection as Pipe

from harness import CheckError, etcd
from harness.etcd_client import Channel
from harness.grpc import CallError, Endpoint

from ..processes import TIMEOUT_SECONDS
from .access import Access, prefix_of
from .results import DEADLINE_SECONDS, Tally

USERS = [f"imitated-{number:03}" for number in range(100)]
UPDATES_PER_SECOND = 5
# A key's turn returns only after the deadline, so no update waits for an earlier one.
KEYS = UPDATES_PER_SECOND * (DEADLINE_SECONDS + 2)
VALUE_BYTES = 530  # the size of a node's Lease
# Several tenants begin their updates at each tick, which saves the process most of its wake-ups.
TICK_SECONDS = 0.01
REWATCH_SECONDS = 0.5


class Tenant:
    """One connection, with conditional updates and a watch of the prefix, as an API server makes them."""

    def __init__(self, user: str, endpoint: Endpoint, lose_watch: Callable[[str], None]) -> None:
        self._prefix, self._channel, self._lose_watch = prefix_of(user), Channel(endpoint), lose_watch
        keys = [b"%sleases/%02d" % (self._prefix, number) for number in range(KEYS)]
        self._turns = itertools.cycle(keys)
        self._mod_revisions = dict.fromkeys(keys, 0)
        self._versions = dict.fromkeys(keys, 1)  # at each key's last event
        self._watched_revision = 0
        # The time and revision of the event for each value in flight.
        self._arrivals: dict[bytes, asyncio.Future[tuple[float, int]]] = {}

    async def create_keys(self) -> None:
        puts = [etcd.put(key, random.randbytes(VALUE_BYTES)) for key in self._mod_revisions]
        self._watched_revision = etcd.revision(await self._channel.call(etcd.TXN, etcd.txn(puts=puts)))
        self._mod_revisions = dict.fromkeys(self._mod_revisions, self._watched_revision)

    async def update(self, tally: Tally) -> None:
        key, value = next(self._turns), random.randbytes(VALUE_BYTES)
        arrival = self._arrivals[value] = asyncio.get_running_loop().create_future()
        revision: int | None = None
        began = time.monotonic()

        try:
            async with asyncio.timeout(DEADLINE_SECONDS):
                revision = await self._swap(key, value)
                tally.updates.append(time.monotonic() - began)
                arrived, event_revision = await arrival
            tally.events.append(arrived - began)
            if event_revision != revision:
                tally.lost_watches["an event has another revision than its update"] += 1
        except (CallError, OSError) as error:
            if revision is None:
                tally.updates.append(DEADLINE_SECONDS)
                tally.errors[str(error) or f"no response within {DEADLINE_SECONDS} s"] += 1
            else:
                tally.events.append(DEADLINE_SECONDS)
                tally.lost_watches[f"no event within {DEADLINE_SECONDS} s"] += 1
        finally:
            del self._arrivals[value]

    async def _swap(self, key: bytes, value: bytes) -> int:
        connection = await self._channel.connection()
        response = await connection.call(etcd.TXN, etcd.swap(key, self._mod_revisions[key], value))
        if not etcd.has_succeeded(response):
            self._mod_revisions[key] = etcd.conflicting_revision(response)
            raise CallError(0, "the compare failed, although the key has no other writer")

        revision = self._mod_revisions[key] = etcd.revision(response)
        return revision

    async def watch(self) -> None:
        """Keeps a watch open. Each end of it counts as a loss, even if the next one misses nothing."""
        while True:
            ends: asyncio.Queue[str] = asyncio.Queue()
            connection = await self._channel.connection()
            stream = connection.open(etcd.WATCH, partial(self._receive, ends))
            start = self._watched_revision + 1 if self._watched_revision else None
            connection.send(stream, etcd.watch(self._prefix, start, prev_kv=True))

            self._lose_watch(await ends.get())
            await asyncio.sleep(REWATCH_SECONDS)

    def _receive(self, ends: asyncio.Queue[str], message: bytes | CallError) -> None:
        now = time.monotonic()
        if isinstance(message, CallError):
            ends.put_nowait(f"the watch ended: {message}")
            return

        response = etcd.WatchResponse(message)
        if response.is_canceled:
            # The next watch begins at the present, as after a new list.
            self._watched_revision = 0
            self._versions.clear()
            ends.put_nowait(f"the watch was cancelled: {response.cancel_reason}")

        for change in response.changes():
            # A key's version counts its writes, so it reveals any lost or repeated event.
            is_next = change.version == self._versions.get(change.key, change.version - 1) + 1
            if not is_next or change.mod_revision <= self._watched_revision:
                self._lose_watch("an event is missing, repeated or out of order")
            self._versions[change.key] = change.version
            self._watched_revision = change.mod_revision

            # An update may have committed although it failed.
            self._mod_revisions[change.key] = max(self._mod_revisions.get(change.key, 0), change.mod_revision)
            arrival = self._arrivals.get(change.value)
            if arrival and not arrival.done():
                arrival.set_result((now, change.mod_revision))


class Load:
    def __init__(self) -> None:
        self._tally = Tally()
        self._updates: set[asyncio.Task[None]] = set()  # in flight
        self._processor_seconds = time.process_time()

    async def serve(self, access: Access, pipe: Pipe) -> None:
        """Runs the tenants, and responds to each message with the tally since the previous one."""
        tenants: list[Tenant] = []
        for number, user in enumerate(USERS):
            endpoints = access.endpoints(user)
            tenants.append(Tenant(user, endpoints[number % len(endpoints)], self._lose_watch))
            await tenants[-1].create_keys()

        async with asyncio.TaskGroup() as tasks:
            for tenant in tenants:
                tasks.create_task(tenant.watch())
            tasks.create_task(self._schedule(tenants, tasks))

            while True:
                await asyncio.to_thread(pipe.poll, None)
                pipe.recv()
                pipe.send(await self._take())

    def _lose_watch(self, cause: str) -> None:
        self._tally.lost_watches[cause] += 1

    async def _schedule(self, tenants: list[Tenant], tasks: asyncio.TaskGroup) -> None:
        """Begins the updates on time, however slowly the store responds."""
        turns, due = itertools.cycle(tenants), time.monotonic()
        while True:
            due += TICK_SECONDS
            await asyncio.sleep(due - time.monotonic())
            self._tally.lateness.append(max(0, time.monotonic() - due))

            for tenant in itertools.islice(turns, round(len(tenants) * UPDATES_PER_SECOND * TICK_SECONDS)):
                update = tasks.create_task(tenant.update(self._tally))
                self._updates.add(update)
                update.add_done_callback(self._updates.discard)

    async def _take(self) -> Tally:
        tally, self._tally = self._tally, Tally()
        tally.processor_seconds = time.process_time() - self._processor_seconds
        self._processor_seconds += tally.processor_seconds

        # An update belongs to the phase in which it began.
        await asyncio.gather(*self._updates)
        return tally


def run(access: Access, pipe: Pipe) -> None:
    # The collector's pauses would count as latency.
    gc.disable()
    asyncio.run(Load().serve(access, pipe))


@contextlib.contextmanager
def imitated_tenants(access: Access) -> Iterator[Callable[[], Tally]]:
    """Runs the tenants during a block. The block gets a function that returns the tally since its last call."""
    context = multiprocessing.get_context("spawn")
    pipe, other_end = context.Pipe()
    process = context.Process(target=run, args=(access, other_end))

    def take() -> Tally:
        with contextlib.suppress(EOFError, OSError):
            pipe.send(None)
            if pipe.poll(TIMEOUT_SECONDS):
                tally: Tally = pipe.recv()
                return tally
        raise CheckError(f"the imitated tenants do not respond; their exit status is {process.exitcode}")

    process.start()
    other_end.close()
    try:
        # The first tally comes once all tenants have connected.
        take()
        yield take
    finally:
        process.kill()
        process.join()
