"""The client that measures a trial, and checks that nothing acknowledged is lost, stale or repeated.

Its requests leave on schedule whether or not earlier ones have returned, so a pause cannot hide slow requests.
"""

import asyncio
import contextlib
import itertools
import math
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass

from harness import CheckError, etcd, require
from harness.etcd_client import Channel
from harness.grpc import CallError, Endpoint

from .figures import DEADLINE_SECONDS, PAUSE_SECONDS, Figures, gaps, percentile
from .systems import retry

PREFIX = b"ledger/"
LEASE_SECONDS = 5
# How long the load continues after a fault if no put or no renewal succeeds, and how long the watch may trail then.
OVERTIME_SECONDS = 20


@dataclass(frozen=True)
class Request:
    method: str
    began: float
    ended: float
    error: str | None

    @property
    def latency(self) -> float:
        return DEADLINE_SECONDS if self.error else self.ended - self.began


async def wait_until(holds: Callable[[], bool], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while not holds() and time.monotonic() < deadline:
        await asyncio.sleep(0.02)


async def read_ledger(endpoint: Endpoint) -> dict[bytes, bytes]:
    with contextlib.closing(Channel(endpoint)) as channel:
        listing = etcd.RangeResponse(await retry(lambda: channel.call(etcd.RANGE, etcd.span(PREFIX))))
    return {row.key: row.value for row in map(etcd.KeyValue, listing.kvs)}


class Ledger:
    def __init__(self, endpoint: Endpoint, tasks: asyncio.TaskGroup, value_bytes: int) -> None:
        self._channel, self._tasks, self._value_bytes = Channel(endpoint), tasks, value_bytes
        self._requests: list[Request] = []
        self._in_flight: list[float] = []  # the times at which they began
        self._put_numbers = itertools.count()
        self._first_revision: int | None = None
        self._stopped = math.inf
        self._acknowledged: dict[bytes, bytes] = {}  # in the order of the responses
        self._watched: set[bytes] = set()
        self._violations: set[str] = set()
        self._is_lease_lost = False

    async def put_first(self, seconds: float, pause: float) -> None:
        """Sends puts one by one until one succeeds. This may precede `start`, on a cluster that does not serve yet."""

        async def attempt() -> None:
            response = await self._put()
            require(response is not None, str(self._requests[-1].error))
            self._first_revision = etcd.revision(response or b"")

        await retry(attempt, seconds, pause)

    async def start(self, puts_per_second: int) -> None:
        grant = await retry(lambda: self._channel.call(etcd.GRANT, etcd.grant(LEASE_SECONDS)))
        self._lease = etcd.granted_lease(grant)
        revision = etcd.revision(await self._channel.call(etcd.PUT, etcd.put(b"lock", b"", self._lease)))

        after = revision if self._first_revision is None else self._first_revision - 1
        self._watcher = self._tasks.create_task(self._watch(after))
        schedules = (puts_per_second, self._put), (puts_per_second / 5, self._get), (1, self._renew)
        self._senders = [self._tasks.create_task(self._send(rate, request)) for rate, request in schedules]

    async def settle(self, ended: float) -> None:
        """Waits for the requests and the pauses that began before `ended`, so that they count in full."""

        def has_resumed() -> bool:
            return all(max(self._successes(method), default=0) > ended for method in (etcd.PUT, etcd.RENEW))

        await wait_until(has_resumed, OVERTIME_SECONDS)
        await wait_until(lambda: all(began >= ended for began in self._in_flight), 2 * DEADLINE_SECONDS)

    async def stop(self) -> None:
        """Ends the load. The watch continues until the audit."""
        await self.settle(time.monotonic())
        self._stopped = time.monotonic()
        for sender in self._senders:
            sender.cancel()
        await wait_until(lambda: not self._in_flight, 2 * DEADLINE_SECONDS)

    def figures(self, began: float, ended: float) -> Figures:
        """Returns the figures of a period of the load, which must have stopped."""
        during = [request for request in self._requests if began <= request.began < ended]
        puts, gets = ([it.latency for it in during if it.method == method] for method in (etcd.PUT, etcd.RANGE))
        errors = [request.error for request in during if request.error]
        pauses = gaps(self._successes(etcd.PUT), began, ended, self._stopped)
        return Figures(
            pause=max(pauses),
            pauses=sum(pause > PAUSE_SECONDS for pause in pauses),
            put_p50=percentile(puts, 0.5),
            put_p99=percentile(puts, 0.99),
            get_p99=percentile(gets, 0.99),
            renewal_gap=max(gaps(self._successes(etcd.RENEW), began, ended, self._stopped)),
            requests=len(during),
            failed=len(errors),
            notes=errors[:1] + ["the lease expired"] * self._is_lease_lost,
        )

    async def audit(self, endpoints: Sequence[Endpoint]) -> list[str]:
        """Compares the keys at each node, and the watch, with the acknowledged puts. Returns all violations."""
        require(self._acknowledged, "no put was acknowledged, so the ledger proves nothing")
        for endpoint in endpoints:
            # A put that is acknowledged during the read need not be in it.
            expected, stored = dict(self._acknowledged), await read_ledger(endpoint)
            if lost := sum(stored.get(key) != value for key, value in expected.items()):
                self._violations.add(f"{lost} acknowledged puts are lost at {endpoint.host}")

        await wait_until(lambda: self._watched.issuperset(self._acknowledged), OVERTIME_SECONDS)
        if missed := len(self._acknowledged.keys() - self._watched):
            self._violations.add(f"the watch missed {missed} puts")

        self._watcher.cancel()
        self._channel.close()
        return sorted(self._violations)

    def _successes(self, method: str) -> list[float]:
        return [request.ended for request in self._requests if request.method == method and not request.error]

    async def _send(self, per_second: float, request: Callable[[], Coroutine[None, None, object]]) -> None:
        began = time.monotonic()
        for number in itertools.count():
            await asyncio.sleep(began + number / per_second - time.monotonic())
            self._tasks.create_task(request())

    async def _attempt(self, method: str, message: bytes) -> bytes | None:
        """Makes one call, and records it. Returns None if it fails."""
        began, response, error = time.monotonic(), None, None
        self._in_flight.append(began)
        try:
            async with asyncio.timeout(DEADLINE_SECONDS):
                connection = await self._channel.connection()
            response = await connection.call(method, message)
        except (OSError, CheckError) as failure:
            error = str(failure)[:100] or type(failure).__name__

        self._in_flight.remove(began)
        self._requests.append(Request(method, began, time.monotonic(), error))
        return response

    async def _put(self) -> bytes | None:
        number = next(self._put_numbers)
        key, value = b"%s%06d" % (PREFIX, number), (b"%06d" % number).ljust(self._value_bytes, b"v")
        if (response := await self._attempt(etcd.PUT, etcd.put(key, value))) is not None:
            self._acknowledged[key] = value
        return response

    async def _get(self) -> None:
        key = next(reversed(self._acknowledged), None)
        if key and (response := await self._attempt(etcd.RANGE, etcd.span(key))) is not None:
            values = [etcd.KeyValue(row).value for row in etcd.RangeResponse(response).kvs]
            if values != [self._acknowledged[key]]:
                self._violations.add("a get missed an acknowledged put")

    async def _renew(self) -> None:
        response = await self._attempt(etcd.RENEW, etcd.lease_request(self._lease))
        self._is_lease_lost |= response is not None and not etcd.renewed_ttl(response)

    async def _watch(self, revision: int) -> None:
        """Follows the puts after `revision`, and resumes after an error as etcd's clients do."""
        while True:
            messages: asyncio.Queue[bytes | CallError] = asyncio.Queue()
            with contextlib.suppress(ConnectionError):
                connection = await self._channel.connection()
                connection.send(connection.open(etcd.WATCH, messages.put_nowait), etcd.watch(PREFIX, revision + 1))
                while isinstance(message := await messages.get(), bytes):
                    response = etcd.WatchResponse(message)
                    if response.is_canceled:
                        self._violations.add(f"the watch was cancelled: {response.cancel_reason}")
                        return

                    # Each put has a key of its own.
                    for change in response.changes():
                        if change.key in self._watched or change.mod_revision < revision:
                            self._violations.add("the watch repeated or reordered an event")
                        self._watched.add(change.key)
                        revision = change.mod_revision
            await asyncio.sleep(0.1)
