"""Watches: server-sent events, resumed over as many connections as necessary."""

import json
import math
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator
from types import EllipsisType
from typing import Final, Generic, TypeVar

from plinth._core.entries import parse_fields
from plinth._core.gateways import FIRST_PAUSE, Backoff, Gateways
from plinth._encoding import Json, Key, from_json, key_bytes, optional_bytes, prefix_range, quote_key, range_query
from plinth._io.base import Reply, Request, Stream
from plinth._results import Change
from plinth.errors import AbortedError, PlinthError, UnavailableError

T = TypeVar("T")

# A healthy stream sends something every 10 s.
SILENCE_SECONDS: Final = 25.0
# The pause before trying the next gateway, all of which may have lost the cluster.
FAIL_OVER_SECONDS: Final = 0.5


class _Connection:
    """One event stream."""

    def __init__(self, gateways: Gateways, path: str, timeout: float) -> None:
        self.gateway = gateways.current
        self.timeout = timeout
        request = Request("GET", gateways.urls[self.gateway] + path, "text/event-stream", timeout)
        self.stream: Stream = gateways.io.stream(request)
        # Whether the last event was `unavailable`, which may have no data. None before the first event.
        self.is_unavailable: bool | None = None
        self._partial_line = bytearray()

    def parse(self, chunk: bytes) -> list[Json]:
        """Returns the events that the chunk completes."""
        self._partial_line += chunk
        if b"\n" not in chunk:
            return []
        *lines, self._partial_line = self._partial_line.split(b"\n")
        for line in lines:
            if line.startswith(b"event:"):
                self.is_unavailable = line.removeprefix(b"event:").strip() == b"unavailable"
        return [json.loads(line.removeprefix(b"data:")) for line in lines if line.startswith(b"data:")]

    def outlasts(self, seconds: float) -> bool:
        """Returns whether waiting for a new event could take longer. httpx fixes the timeout when it connects."""
        return not self._partial_line and self.timeout > seconds + 0.1


class Watcher(ABC, Generic[T]):
    """A position in a sequence of events. `start` fixes the position, and the first `next` connects."""

    def __init__(self, gateways: Gateways, timeout: float | None) -> None:
        self._gateways = gateways
        self._until = math.inf if timeout is None else time.monotonic() + timeout
        self._events: deque[T] = deque()
        self._consumer = gateways.io.mutex()
        self._connection: _Connection | None = None
        self._backoff: Backoff | None = None
        self._outage_deadline: float | None = None
        self._untrusted: set[int] = set()
        self._failure: PlinthError | None = None
        self._closed = False

    @abstractmethod
    async def _fix_position(self, gateways: Gateways, deadline: float) -> None: ...

    @abstractmethod
    def _path(self) -> str:
        """Returns the path of a stream that resumes at the current position."""

    @abstractmethod
    def _receive(self, event: Json) -> None:
        """Queues the new contents of an event, and advances the position."""

    async def start(self, gateways: Gateways) -> None:
        """Fixes the position. A failure is raised later, by `check` or `next`."""
        deadline = gateways.deadline()
        try:
            await self._fix_position(gateways, min(deadline, self._until))
        except PlinthError as error:
            if isinstance(error, UnavailableError) and self._until < deadline:
                # The watch's own timeout expired first, which is a normal end.
                self._closed = True
            else:
                self._failure = error

    def check(self) -> None:
        if self._failure:
            raise self._failure

    async def next(self) -> T:
        """Returns the next event. Raises `StopAsyncIteration` after the timeout or `close`."""
        async with self._consumer:
            while not self._closed:
                if self._events:
                    return self._events.popleft()
                if self._failure or self._remaining() <= 0:
                    break
                try:
                    await self._read()
                except PlinthError as error:
                    self._failure = error
            await self._disconnect()
            self.check()
            raise StopAsyncIteration

    async def close(self) -> None:
        self._closed = True
        await self._disconnect()

    def _remaining(self) -> float:
        return max(self._until - time.monotonic(), 0)

    async def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection:
            await connection.stream.close()

    async def _read(self) -> None:
        connection = self._connection
        if connection is None or connection.outlasts(self._remaining()):
            await self._disconnect()
            self._gateways.io.adopt(self)
            timeout = min(SILENCE_SECONDS, self._remaining() + 0.001)
            connection = self._connection = _Connection(self._gateways, self._path(), timeout)
        # A concurrent `close` may have missed the new connection.
        chunk = None if self._closed else await connection.stream.read()
        if isinstance(chunk, bytes):
            self._backoff = None
            self._untrusted.clear()
            for event in connection.parse(chunk):
                if "code" in event:
                    raise AbortedError(event["code"], event["detail"])
                self._receive(event)
            if connection.is_unavailable:
                await self._endure_outage(connection.gateway)
            elif connection.is_unavailable is not None:
                self._outage_deadline = None
            return
        await self._disconnect()
        if not self._closed and self._remaining() > 0:
            pause = FIRST_PAUSE if chunk is None else self._pause_after(chunk, connection.gateway)
            await self._gateways.io.sleep(min(pause, self._remaining()))

    async def _endure_outage(self, gateway: int) -> None:
        """Tries the next gateway, which may still reach the cluster. Raises an error after the client's timeout."""
        self._outage_deadline = self._outage_deadline or self._gateways.deadline()
        if time.monotonic() >= self._outage_deadline:
            raise UnavailableError("not_ready", "the watched keys cannot be read; see `plinth status`")

        if len(self._gateways.urls) > 1:
            self._gateways.fail_over(gateway)
            await self._disconnect()
            await self._gateways.io.sleep(min(FAIL_OVER_SECONDS, self._remaining()))

    def _pause_after(self, reply: Reply, gateway: int) -> float:
        error = self._gateways.record_failure(reply, gateway, self._untrusted, is_read=True)
        if not isinstance(error, UnavailableError):
            raise error
        self._backoff = self._backoff or Backoff(self._gateways.deadline())
        return self._backoff.pause(error)


class KeyWatcher(Watcher[bytes | None]):
    """Follows the value of a key. The position is the last value."""

    def __init__(self, gateways: Gateways, key: Key, timeout: float | None) -> None:
        super().__init__(gateways, timeout)
        self._key = key_bytes(key)
        self._last: bytes | EllipsisType | None = ...

    async def _fix_position(self, gateways: Gateways, deadline: float) -> None:
        # Unlike a read, this poll needs only the watch grant.
        response = await gateways.request("GET", f"{self._path()}?absent=true&wait=0s", deadline=deadline)
        self._receive(response.json())

    def _path(self) -> str:
        return f"/v1/keys/{quote_key(self._key)}/watch"

    def _receive(self, event: Json) -> None:
        # Each stream begins with the current value, which may have been delivered already.
        value = optional_bytes(event)
        if value != self._last:
            self._last = value
            self._events.append(value)


class PrefixWatcher(Watcher[Change]):
    """Follows the keys with a prefix. The position is a version."""

    def __init__(self, gateways: Gateways, prefix: Key, after: int | None, timeout: float | None) -> None:
        super().__init__(gateways, timeout)
        self._range = prefix_range(prefix)
        self._after = after

    async def _fix_position(self, gateways: Gateways, deadline: float) -> None:
        if self._after is None:
            response = await gateways.request("GET", "/v1/read_version", deadline=deadline)
            self._after = int(response.json()["version"])

    def _path(self) -> str:
        assert self._after is not None, "the watch has not started"
        return changes_path(*self._range, self._after)

    def _receive(self, event: Json) -> None:
        self._events.extend(parse_changes(event, *self._range))
        self._after = int(event["version"])


def changes_path(start: bytes, end: bytes, after: int) -> str:
    return f"/v1/keys?watch=ranges&{range_query(start, end)}&after={after}"


def parse_changes(event: Json, start: bytes, end: bytes) -> Iterator[Change]:
    """Yields an event's changes. Range deletions are clipped, since they may extend beyond the watched range."""
    for change in event["changes"]:
        key, to = max(from_json(change["key"]), start), optional_bytes(change, "to")
        parsed = Change(int(change["version"]), key, optional_bytes(change), None if to is None else min(to, end))
        parsed.fields = parse_fields(change)
        yield parsed
