"""I/O on an asyncio event loop."""

import asyncio
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

import httpx

from plinth._io.base import IO, NETWORK_ERRORS, Event, Reply, Request, Resource, Stream, UnsentError
from plinth._io.pool import Pool
from plinth._settings import Settings
from plinth.errors import is_gateway_success

# Without a limit, gathering thousands of calls would run out of file descriptors.
REQUESTS_IN_FLIGHT: Final = 64


class _Permits:
    """Counts requests in flight.

    Unlike a semaphore, this does not hand a released permit to a waiter. A transaction that proceeds straight to its
    next request keeps its place, so open transactions finish within their 5 s before new ones begin.
    """

    def __init__(self) -> None:
        self._taken = 0
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    async def wait_for_room(self) -> None:
        async with self._queue:
            while self._taken >= REQUESTS_IN_FLIGHT:
                self._released.clear()
                await self._released.wait()

    def take(self) -> None:
        self._taken += 1

    def release(self) -> None:
        self._taken -= 1
        self._released.set()


class _LoopPool(Pool[httpx.AsyncClient]):
    def __init__(self, create: Callable[[], httpx.AsyncClient]) -> None:
        super().__init__(create)
        self.permits = _Permits()
        self.tasks: set[asyncio.Task[None]] = set()
        self.starting_watches: set[asyncio.Task[None]] = set()


class AsyncIO(IO):
    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        # A connection works only in the process and event loop that opened it.
        self._pools: dict[tuple[int, asyncio.AbstractEventLoop], _LoopPool] = {}

    def _pool(self) -> _LoopPool:
        owner = os.getpid(), asyncio.get_running_loop()
        if owner not in self._pools:
            for pid, loop in self._pools.copy():
                if loop.is_closed():
                    self._pools.pop((pid, loop), None)
            self._pools[owner] = _LoopPool(partial(httpx.AsyncClient, **self._client_options))
        return self._pools[owner]

    async def send(self, request: Request) -> Reply:
        self._check_open()
        try:
            with self._pool().borrow() as client:
                return await client.request(**request.arguments())
        except NETWORK_ERRORS as error:
            return error

    def stream(self, request: Request) -> Stream:
        self._check_open()
        return _Stream(_chunks(self._pool(), request))

    @asynccontextmanager
    async def permit(self, deadline: float, *, urgent: bool) -> AsyncIterator[None]:
        permits = self._pool().permits
        if not urgent:
            await _wait_until(deadline, permits.wait_for_room(), "other requests of this client")
        permits.take()
        try:
            yield
        finally:
            permits.release()

    def start_watch(self, start: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Task[None]:
        """Runs `start` in the background. `watches_started` waits for it."""
        return _track(self.spawn(start), self._pool().starting_watches)

    async def watches_started(self, deadline: float) -> None:
        if starting := self._pool().starting_watches:
            await _wait_until(deadline, asyncio.wait(starting), "a watch to start")

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def mutex(self) -> AbstractAsyncContextManager[None]:
        return asyncio.Lock()

    def event(self) -> Event:
        return _Event()

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Task[None]:
        return _track(asyncio.create_task(work(), name="plinth"), self._pool().tasks)

    def adopt(self, resource: Resource) -> None:
        self._pool().adopt(resource)

    async def close(self) -> None:
        pool = self._pool()
        await pool.close_resources()
        self._closed = True
        for task in pool.tasks:
            task.cancel()
        await asyncio.gather(*pool.tasks, return_exceptions=True)
        for client in pool.clients:
            await client.aclose()


def _track(task: asyncio.Task[None], running: set[asyncio.Task[None]]) -> asyncio.Task[None]:
    running.add(task)
    task.add_done_callback(running.discard)
    return task


async def _wait_until(deadline: float, awaitable: Awaitable[object], subject: str) -> None:
    try:
        async with asyncio.timeout(deadline - time.monotonic()):
            await awaitable
    except TimeoutError:
        raise UnsentError("unreachable", f"timed out waiting for {subject}") from None


class _Event:
    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        self._event.set()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._event.wait()


async def _chunks(pool: _LoopPool, request: Request) -> AsyncGenerator[bytes | Reply, None]:
    try:
        with pool.borrow() as client:
            response = await client.send(client.build_request(**request.arguments()), stream=True)
            try:
                if is_gateway_success(response):
                    async for chunk in response.aiter_bytes():
                        yield chunk
                else:
                    # Another program's successful response may never end.
                    if not response.is_success:
                        await response.aread()
                    yield response
            finally:
                await response.aclose()
    except NETWORK_ERRORS as error:
        yield error


class _Stream:
    """Reads in a separate task, so that a cancelled caller loses neither the connection nor a chunk."""

    def __init__(self, chunks: AsyncGenerator[bytes | Reply, None]) -> None:
        self._chunks = chunks
        self._reading: asyncio.Task[bytes | Reply | None] | None = None

    async def _next_chunk(self) -> bytes | Reply | None:
        return await anext(self._chunks, None)

    async def read(self) -> bytes | Reply | None:
        reading = self._reading = self._reading or asyncio.create_task(self._next_chunk())
        await asyncio.wait([reading])
        self._reading = None
        return None if reading.cancelled() else reading.result()

    async def close(self) -> None:
        if self._reading:
            self._reading.cancel()
            await asyncio.wait([self._reading])
        await self._chunks.aclose()
