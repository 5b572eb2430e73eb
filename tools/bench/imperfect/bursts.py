"""Loads that exceed the cluster's capacity. Those that would delay the ledger run in another process."""

import asyncio
import contextlib
import dataclasses
import gc
import itertools
import math
import random
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from typing import TypeVar

from harness import CheckError, etcd, require
from harness.etcd_client import CALL_SECONDS, Channel
from harness.grpc import CallError, Connection, Endpoint
from harness.tasks import for_each

from .figures import DEADLINE_SECONDS

T = TypeVar("T")

CONNECTIONS_PER_NODE = 16
CAPACITY_CLIENTS = 128
CAPACITY_SECONDS = 4
OVERLOAD_FACTOR = 3
GREEDY_CLIENTS = 32
# This bounds the memory of the nodes' disks.
MAX_GREEDY_PUTS = 300

DELETED_PREFIX = b"deleted/"
DELETED_KEYS = 100_000
# etcd accepts 128 operations in a Txn.
FILL_TXN_KEYS = 125
FILL_CLIENTS = 8
# A storage keeps a change in memory for 5 s of commits. Dropping it then takes time for each key too.
WINDOW_SECONDS = 6

UNREAD_PREFIX = b"unread/"
UNREAD_CONNECTIONS = 10
WATCHES_PER_CONNECTION = 20
# Each watch gets 100 MB. That exceeds its socket's buffers, and the 32 MiB of changes that Plinth keeps in memory.
UNREAD_PUTS = 1000
UNREAD_VALUE_BYTES = 100_000


def run(burst: Callable[..., Coroutine[None, None, T]], *arguments: object) -> T:
    """The entry point in the other process."""
    # The collector's pauses would distort the load.
    gc.disable()
    return asyncio.run(burst(*arguments))


class Burst:
    """Sends calls over several connections in turn, and records when each one has succeeded."""

    def __init__(self, endpoints: Sequence[Endpoint], method: str, messages: Iterator[bytes]) -> None:
        self.successes: list[float] = []
        self._channels = [Channel(endpoint) for endpoint in endpoints]
        self._turns = itertools.cycle(self._channels)
        self._method, self._messages = method, messages
        self._end = 0.0

    @contextlib.asynccontextmanager
    async def lasting(self, seconds: float) -> AsyncIterator[asyncio.TaskGroup]:
        """Connects, and runs a block and its tasks for this long. Then the clients disappear."""
        await asyncio.gather(*(channel.connection() for channel in self._channels))
        self._end = time.monotonic() + seconds
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds), asyncio.TaskGroup() as tasks:
                    yield tasks
                    await asyncio.Event().wait()
        finally:
            for channel in self._channels:
                channel.close()

    async def call(self) -> bool:
        try:
            connection = await next(self._turns).connection()
            await connection.call(self._method, next(self._messages))
        except (OSError, CheckError):
            return False
        self.successes.append(time.monotonic())
        return True

    async def closed_loop(self, clients: int, seconds: float, limit: float = math.inf) -> None:
        async def client() -> None:
            while len(self.successes) < limit:
                if not await self.call():
                    await asyncio.sleep(0.05)

        async with self.lasting(seconds) as tasks:
            for _ in range(clients):
                tasks.create_task(client())

    def recent_rate(self, seconds: float) -> float:
        """Returns the successes per second in the last part of the burst."""
        return sum(at > self._end - seconds for at in self.successes) / seconds


def small_txns(endpoints: Sequence[Endpoint]) -> Burst:
    def txn(number: int) -> bytes:
        return etcd.txn(puts=[etcd.put(b"burst/%d/%d" % (number, key), random.randbytes(200)) for key in range(10)])

    return Burst([*endpoints] * CONNECTIONS_PER_NODE, etcd.TXN, itertools.cycle([txn(it) for it in range(5000)]))


async def capacity(endpoints: Sequence[Endpoint]) -> float:
    """Returns the Txns per second that the cluster completes for clients who wait."""
    burst = small_txns(endpoints)
    await burst.closed_loop(CAPACITY_CLIENTS, CAPACITY_SECONDS)
    rate = burst.recent_rate(CAPACITY_SECONDS - 1)
    require(rate, "no Txn has succeeded without overload")
    return rate


async def overload(endpoints: Sequence[Endpoint], capacity: float, seconds: float) -> float:
    """Returns the Txns per second that complete in time in the second half. In the first, the queues still fill."""
    burst, rate = small_txns(endpoints), OVERLOAD_FACTOR * capacity
    sent, longest_delay = 0, 0.0
    async with burst.lasting(seconds) as tasks:
        began = time.monotonic()
        while True:
            for _ in range(int((time.monotonic() - began) * rate) - sent):
                tasks.create_task(burst.call())
                sent += 1
            asleep = time.monotonic()
            await asyncio.sleep(0.01)
            longest_delay = max(longest_delay, time.monotonic() - asleep)

    require(longest_delay < DEADLINE_SECONDS / 5, f"this machine cannot generate {rate:.0f} Txns a second")
    return burst.recent_rate(seconds / 2)


async def greedy_puts(endpoint: Endpoint, seconds: float) -> float:
    """Returns the puts per second that have succeeded."""
    value = random.randbytes(1_000_000)
    puts = (etcd.put(b"burst/%d" % (number % 50), value) for number in itertools.count())
    burst = Burst([endpoint] * 4, etcd.PUT, puts)
    await burst.closed_loop(GREEDY_CLIENTS, seconds, MAX_GREEDY_PUTS)
    return burst.recent_rate(seconds)


class UnreadConnection(Connection):
    async def watch_and_stop_reading(self) -> None:
        """Creates the watches, each on its own stream. HTTP/2's windows are huge, so the socket fills first."""
        responses: asyncio.Queue[bytes | CallError] = asyncio.Queue()
        for _ in range(WATCHES_PER_CONNECTION):
            self.send(self.open(etcd.WATCH, responses.put_nowait), etcd.watch(UNREAD_PREFIX))
            response = await asyncio.wait_for(responses.get(), CALL_SECONDS)
            is_open = isinstance(response, bytes) and not etcd.WatchResponse(response).is_canceled
            require(is_open, f"a watch was refused: {response!r}")
        self._transport.pause_reading()


async def unread_watchers(endpoint: Endpoint, seconds: float) -> float:
    """Writes below a prefix whose watchers do not read. Returns the megabytes written."""
    with contextlib.ExitStack() as connections:
        for _ in range(UNREAD_CONNECTIONS):
            connection = connections.enter_context(contextlib.closing(await UnreadConnection.to_endpoint(endpoint)))
            await connection.watch_and_stop_reading()

        # One put at a time fills the buffers without overloading the cluster.
        keys = (b"%s%d" % (UNREAD_PREFIX, number) for number in itertools.count())
        burst = Burst([endpoint], etcd.PUT, (etcd.put(key, random.randbytes(UNREAD_VALUE_BYTES)) for key in keys))
        await burst.closed_loop(1, seconds, UNREAD_PUTS)
    return len(burst.successes) * UNREAD_VALUE_BYTES / 1e6


def patient_channel(endpoint: Endpoint) -> contextlib.closing[Channel]:
    """Returns a channel without the ledger's deadline, so that a slow call is measured instead of failing."""
    return contextlib.closing(Channel(dataclasses.replace(endpoint, deadline_ms=CALL_SECONDS * 1000)))


async def fill_prefix(endpoint: Endpoint) -> None:
    with patient_channel(endpoint) as channel:

        async def write(first: int, _: int) -> None:
            keys = (b"%s%06d" % (DELETED_PREFIX, number) for number in range(first, first + FILL_TXN_KEYS))
            await channel.call(etcd.TXN, etcd.txn(puts=[etcd.put(key, random.randbytes(100)) for key in keys]))

        await for_each(range(0, DELETED_KEYS, FILL_TXN_KEYS), FILL_CLIENTS, write)


async def delete_prefix(endpoint: Endpoint) -> float:
    """Deletes the keys with one call, once they are only on disk. Returns the seconds that the call took."""
    with patient_channel(endpoint) as channel:

        async def require_keys(expected: int) -> None:
            count = etcd.RangeResponse(await channel.call(etcd.RANGE, etcd.count_only(DELETED_PREFIX))).count
            require(count == expected, f"the prefix has {count} keys instead of {expected}")

        await require_keys(DELETED_KEYS)
        await asyncio.sleep(WINDOW_SECONDS)

        began = time.monotonic()
        await channel.call(etcd.DELETE, etcd.span(DELETED_PREFIX))
        seconds = time.monotonic() - began

        # Plinth responds before its storages apply the deletion, so most of its cost is still to come.
        await require_keys(0)
        await asyncio.sleep(WINDOW_SECONDS)
        return seconds


async def beside_locks(
    endpoint: Endpoint, load: Callable[[], Coroutine[None, None, T]], pause: float
) -> tuple[T, float]:
    """Runs a load, and meanwhile takes and releases a free lock with `pause` seconds between its uses.

    Returns the load's result, and the longest time without a release in seconds.
    """
    with patient_channel(endpoint) as channel:
        lease = etcd.granted_lease(await channel.call(etcd.GRANT, etcd.grant(3600)))
        moments = [time.monotonic()]

        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(load())
            while not running.done():
                await asyncio.sleep(pause)
                # A failure only lengthens the gap. If the lease still holds the lock, the next Lock returns at once.
                with contextlib.suppress(OSError, CheckError):
                    held = await channel.call(etcd.LOCK, etcd.lock(b"mutex", lease))
                    await channel.call(etcd.UNLOCK, etcd.unlock(held))
                    moments.append(time.monotonic())

    moments.append(time.monotonic())
    return running.result(), max(later - earlier for earlier, later in itertools.pairwise(moments))
