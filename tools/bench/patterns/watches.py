"""Watches that count their events."""

import asyncio
import contextlib
import itertools
import time
from collections.abc import Callable
from typing import Self

from harness import etcd
from harness.grpc import TIMEOUT_SECONDS, CallError

from .row import Row
from .session import Session

CONNECTIONS = 12
# The servers' CPU time after which a wait for events is cut short. By then the row is far from its target.
CPU_LIMIT_SECONDS = 4


class Watches:
    """Watches of keys or prefixes, each on a stream of its own."""

    def __init__(self, session: Session, keys: list[bytes], start: int | None = None, prev_kv: bool = False) -> None:
        self.events = 0
        self.last_arrival = 0.0
        self._session = session
        self._requests = [etcd.watch(key, start, prev_kv) for key in keys]
        self._created = 0
        self._errors: list[str] = []
        self._changed = asyncio.Event()

    async def __aenter__(self) -> Self:
        self._connections = [await self._session.connect(it) for it in range(min(len(self._requests), CONNECTIONS))]
        for connection, request in zip(itertools.cycle(self._connections), self._requests):
            connection.send(connection.open(etcd.WATCH, self._receive), request)
        await self._until(lambda: self._created == len(self._requests))
        return self

    async def __aexit__(self, *_: object) -> None:
        for connection in self._connections:
            connection.close()

    async def collect(self, row: Row, events: float) -> None:
        """Waits until so many events have arrived in all, and records in the row if they do not."""
        limit = self._session.cpu_seconds() + CPU_LIMIT_SECONDS
        await self._until(lambda: self.events >= events or self._session.cpu_seconds() > limit)

        progress = f"{self.events} of {events:.0f} events"
        if self._errors:
            row.fail(f"a watch ended at {progress}: {self._errors[0]}", len(self._errors))
        elif self.events < events and self._session.cpu_seconds() > limit:
            row.note, row.is_cut_short = f"cut short at {progress}", True
        elif self.events != events:
            row.fail(f"received {progress}")

    def _receive(self, message: bytes | CallError) -> None:
        self._changed.set()
        if isinstance(message, CallError):
            self._errors.append(str(message))
            return

        response = etcd.WatchResponse(message)
        self._created += response.is_created
        self.events += len(response.events)
        self.last_arrival = time.monotonic()
        if response.is_canceled:
            self._errors.append(response.cancel_reason)

    async def _until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not (is_done() or self._errors or time.monotonic() > deadline):
            self._changed.clear()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), 0.2)
