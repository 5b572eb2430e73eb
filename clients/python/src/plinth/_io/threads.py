"""I/O that blocks the calling thread."""

import os
import socket
import threading
import time
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from typing import Any, TypeVar, cast

import httpx

from plinth._io.base import IO, NETWORK_ERRORS, Event, Reply, Request, Resource, Stream
from plinth._io.pool import Pool
from plinth._settings import Settings
from plinth.errors import is_gateway_success

T = TypeVar("T")


def block(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that awaits only a `BlockingIO`, and therefore never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as finished:
        return cast(T, finished.value)
    raise AssertionError("a coroutine of the blocking client was suspended")


class BlockingIO(IO):
    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        # Keyed by process id: a forked child that used its parent's sockets would read the parent's responses.
        self._pools: dict[int, Pool[httpx.Client]] = {}

    def _pool(self) -> Pool[httpx.Client]:
        pid = os.getpid()
        return self._pools.get(pid) or self._pools.setdefault(pid, Pool(partial(httpx.Client, **self._client_options)))

    async def send(self, request: Request) -> Reply:
        self._check_open()
        try:
            with self._pool().borrow() as client:
                return client.request(**request.arguments())
        except NETWORK_ERRORS as error:
            return error

    def stream(self, request: Request) -> Stream:
        self._check_open()
        return _Stream(self._pool(), request)

    def permit(self, deadline: float, *, urgent: bool) -> AbstractAsyncContextManager[None]:
        """The number of threads is the limit."""
        return nullcontext()

    async def watches_started(self, deadline: float) -> None:
        """A blocking watch has its position before it is returned."""

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def mutex(self) -> AbstractAsyncContextManager[None]:
        return _Mutex()

    def event(self) -> Event:
        return _Event()

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        threading.Thread(target=lambda: block(work()), name="plinth", daemon=True).start()

    def adopt(self, resource: Resource) -> None:
        self._pool().adopt(resource)

    async def close(self) -> None:
        pool = self._pool()
        await pool.close_resources()
        self._closed = True
        for client in pool.clients:
            client.close()


class _Mutex:
    def __init__(self) -> None:
        self._lock = threading.Lock()

    async def __aenter__(self) -> None:
        self._lock.acquire()

    async def __aexit__(self, *_: object) -> None:
        self._lock.release()


class _Event:
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self, seconds: float) -> None:
        self._event.wait(seconds)


class _Interrupter:
    """Wakes a thread that is reading a socket. Closing the socket would not do that."""

    def __init__(self) -> None:
        self.socket: socket.socket | None = None
        self.interrupted = False

    def interrupt(self) -> None:
        self.interrupted = True
        if connection := self.socket:
            with suppress(OSError):
                # The method of SSLSocket would also discard the TLS state that the reader is using.
                socket.socket.shutdown(connection, socket.SHUT_RDWR)


def _chunks(pool: Pool[httpx.Client], request: Request, interrupter: _Interrupter) -> Generator[bytes | Reply]:
    """This is not a method, so that a dropped stream is in no reference cycle and disconnects at once."""
    try:
        with pool.borrow() as client, client.stream(**request.arguments()) as response:
            interrupter.socket = response.extensions["network_stream"].get_extra_info("socket")
            try:
                if not is_gateway_success(response):
                    # Another program's successful response may never end.
                    if not response.is_success:
                        response.read()
                    yield response
                elif not interrupter.interrupted:
                    yield from response.iter_bytes()
            finally:
                interrupter.socket = None
    except NETWORK_ERRORS as error:
        yield error


class _Stream:
    def __init__(self, pool: Pool[httpx.Client], request: Request) -> None:
        self._pid = os.getpid()
        self._interrupter = _Interrupter()
        self._chunks = _chunks(pool, request, self._interrupter)
        self._reading = threading.Lock()

    async def read(self) -> bytes | Reply | None:
        # A forked child sees the end of the stream, and opens its own.
        if self._pid != os.getpid():
            return None
        with self._reading:
            return next(self._chunks, None)

    async def close(self) -> None:
        if self._pid != os.getpid():
            return
        self._interrupter.interrupt()
        # If a read is in progress, it fails now and releases the connection itself.
        if self._reading.acquire(blocking=False):
            try:
                self._chunks.close()
            finally:
                self._reading.release()
