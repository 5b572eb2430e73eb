"""The misbehaviours of one tenant. Each runs in another process than the measured tenants, and returns its counts."""

import asyncio
import contextlib
import itertools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator

from harness import etcd
from harness.etcd_client import Channel
from harness.grpc import DATA, CallError, Connection, Endpoint
from harness.tasks import for_each

from ..processes import check
from .access import ROOT, Access, insist, prefix_of

USER = "noisy"
PREFIX = prefix_of(USER)
# An API server opens about 60 connections, and sends up to 600 requests at a time.
CONNECTIONS = 60
WRITERS = 600
REFUSAL_PAUSE_SECONDS = 0.05

OBJECTS = PREFIX + b"objects/"
OBJECT_BYTES = 1000
TXN_KEYS = 125  # etcd accepts 128 operations
FILLED = PREFIX + b"filled/"
LARGE_BYTES = 100_000
WATCHES_AT_ONCE = 20
UNREAD = PREFIX + b"unread/"
UNREAD_CONNECTIONS = 12
UNREAD_PAUSE_SECONDS = 0.06  # each node gets at most 1.7 MB a second

# Refusals are counted by their reasons, beside these.
SERVED = "served"
RECEIVED_BYTES = "received bytes"
Counts = Counter[str]
Misbehaviour = Callable[[Access, float], Coroutine[None, None, Counts]]


def run(misbehaviour: Misbehaviour, access: Access, seconds: float) -> tuple[Counts, float]:
    """The entry point in the other process. Also returns the processor time that was used."""
    began = time.process_time()
    return asyncio.run(misbehaviour(access, seconds)), time.process_time() - began


@contextlib.asynccontextmanager
async def lasting(
    seconds: float, endpoints: list[Endpoint], connections: int, kind: type[Connection] = Connection
) -> AsyncIterator[tuple[list[Channel], asyncio.TaskGroup]]:
    """Runs a block and its tasks for this long, with connections to all nodes. Then the clients disappear."""
    channels = [Channel(endpoints[number % len(endpoints)], kind=kind) for number in range(connections)]
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds), asyncio.TaskGroup() as tasks:
                yield channels, tasks
                await asyncio.Event().wait()
    finally:
        for channel in channels:
            channel.close()


async def repeat(channel: Channel, method: str, requests: Iterator[bytes], counts: Counts, pause: float = 0) -> None:
    for request in requests:
        try:
            await (await channel.connection()).call(method, request)
        except CallError as error:
            # A call whose response was discarded ends with the status OK.
            if error.code:
                counts[str(error)] += 1
                await asyncio.sleep(REFUSAL_PAUSE_SECONDS)
                continue

        counts[SERVED] += 1
        if pause:
            await asyncio.sleep(pause)


async def store_objects(access: Access, count: int) -> None:
    """Writes the tenant's objects as the operator, whom no limit binds."""
    with access.channel(ROOT) as root:

        async def write(first: int, _: int) -> None:
            keys = (b"%s%06d" % (OBJECTS, number) for number in range(first, first + TXN_KEYS))
            await insist(root, etcd.TXN, etcd.txn(puts=[etcd.put(key, random.randbytes(OBJECT_BYTES)) for key in keys]))

        await for_each(range(0, count, TXN_KEYS), 2, write)


async def flood(access: Access, seconds: float) -> Counts:
    counts = Counts()
    keys = (b"%sflood/%d" % (PREFIX, number) for number in range(1000))
    puts = itertools.cycle([etcd.put(key, random.randbytes(OBJECT_BYTES)) for key in keys])
    async with lasting(seconds, access.endpoints(USER), CONNECTIONS) as (channels, tasks):
        for number in range(WRITERS):
            tasks.create_task(repeat(channels[number % CONNECTIONS], etcd.PUT, puts, counts))
    return counts


async def list_objects(access: Access, seconds: float) -> Counts:
    counts = Counts()

    class Discarding(Connection):
        """Only counts the responses' bytes. Assembling them would take the processor from the servers."""

        def _on_stream_frame(self, kind: int, flags: int, stream_id: int, body: bytes) -> None:
            if kind == DATA:
                counts[RECEIVED_BYTES] += len(body)
            else:
                super()._on_stream_frame(kind, flags, stream_id, body)

    async with lasting(seconds, access.endpoints(USER), CONNECTIONS, Discarding) as (channels, tasks):
        for channel in channels:
            tasks.create_task(repeat(channel, etcd.RANGE, itertools.repeat(etcd.span(OBJECTS)), counts))
    return counts


async def fill_quota(access: Access, seconds: float) -> Counts:
    counts = Counts()
    puts = (etcd.put(b"%s%d" % (FILLED, number), random.randbytes(LARGE_BYTES)) for number in itertools.count())
    async with lasting(seconds, access.endpoints(USER), 6) as (channels, tasks):
        for channel in channels:
            tasks.create_task(repeat(channel, etcd.PUT, puts, counts))
    return counts


async def free_quota(access: Access) -> None:
    """Returns once the tenant, which has deleted what it filled in, can create a key again."""
    with access.channel(USER) as channel:
        await insist(channel, etcd.DELETE, etcd.span(FILLED))
        await insist(channel, etcd.PUT, etcd.put(PREFIX + b"freed", b"new"))


async def leak_watches(access: Access, seconds: float) -> Counts:
    counts = Counts()
    requests = (etcd.watch(b"%swatched/%d" % (PREFIX, number)) for number in itertools.count())

    async def leak(channel: Channel) -> None:
        responses: asyncio.Queue[bytes | CallError] = asyncio.Queue()
        connection = await channel.connection()
        stream = connection.open(etcd.WATCH, responses.put_nowait)
        for request in itertools.islice(requests, WATCHES_AT_ONCE):
            connection.send(stream, request)

        while isinstance(message := await responses.get(), bytes):
            response = etcd.WatchResponse(message)
            counts[f"cancelled: {response.cancel_reason}" if response.is_canceled else SERVED] += 1
            connection.send(stream, next(requests))
        counts[str(message)] += 1

    async with lasting(seconds, access.endpoints(USER), 12) as (channels, tasks):
        for channel in channels:
            tasks.create_task(leak(channel))
    return counts


class Unread(Connection):
    async def watch_and_stop_reading(self) -> None:
        """Creates watches, each on its own stream. HTTP/2's windows are huge, so the socket fills first."""
        responses: asyncio.Queue[bytes | CallError] = asyncio.Queue()
        for _ in range(WATCHES_AT_ONCE):
            self.send(self.open(etcd.WATCH, responses.put_nowait), etcd.watch(UNREAD))
        for _ in range(WATCHES_AT_ONCE):
            response = await responses.get()
            is_open = isinstance(response, bytes) and not etcd.WatchResponse(response).is_canceled
            check(is_open, "a watch is created", response)
        self._transport.pause_reading()


async def stop_reading(access: Access, seconds: float) -> Counts:
    """Writes below a prefix whose watches are open and unread, and counts those writes.

    The operator writes. The tenant's own writes would wait, because the events use up its limit of bytes.
    """
    counts, endpoints = Counts(), access.endpoints(USER)
    keys = itertools.cycle([b"%s%d" % (UNREAD, number) for number in range(20)])
    puts = (etcd.put(key, random.randbytes(LARGE_BYTES)) for key in keys)

    with contextlib.ExitStack() as connections:
        async with lasting(seconds, access.endpoints(ROOT), len(endpoints)) as (channels, tasks):
            for endpoint in itertools.islice(itertools.cycle(endpoints), UNREAD_CONNECTIONS):
                connection = connections.enter_context(contextlib.closing(await Unread.to_endpoint(endpoint)))
                await connection.watch_and_stop_reading()
            for channel in channels:
                tasks.create_task(repeat(channel, etcd.PUT, puts, counts, UNREAD_PAUSE_SECONDS))
    return counts
