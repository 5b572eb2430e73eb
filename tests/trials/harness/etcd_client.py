"""A client with one connection, one watch and one lease, which recovers from failures as etcd's Go client does."""

import asyncio
import contextlib
import random
import time
from collections.abc import Callable
from functools import partial

from . import etcd
from .checks import CheckError, require
from .grpc import INTERNAL, UNAVAILABLE, CallError, Connection, Endpoint

# gRPC's backoff between attempts to connect, and the time limit of each.
FIRST_BACKOFF_SECONDS = 1.0
BACKOFF_FACTOR = 1.6
BACKOFF_JITTER = 0.2
CONNECT_SECONDS = 20
# The Go client repeats a renewal at this interval until it gets a response, and reopens the stream no sooner.
RENEWAL_RETRY_SECONDS = 0.5
RETRY_SECONDS = 0.1
CALL_SECONDS = 30

LEASED_PREFIX = b"members/"


class Channel:
    """A connection to the first endpoint that accepts one. It is replaced when it is next needed."""

    def __init__(self, *endpoints: Endpoint, kind: type[Connection] = Connection) -> None:
        self._endpoints, self._kind = endpoints, kind
        self._connection: Connection | None = None
        self._connecting = asyncio.Lock()
        self._connect_error = ""  # of the last attempt

    async def connection(self) -> Connection:
        async with self._connecting:
            backoff = FIRST_BACKOFF_SECONDS
            while not (self._connection and self._connection.is_usable):
                if not await self._connect():
                    await asyncio.sleep(backoff * random.uniform(1 - BACKOFF_JITTER, 1 + BACKOFF_JITTER))
                    backoff *= BACKOFF_FACTOR
            return self._connection

    async def _connect(self) -> bool:
        """Tries each endpoint once."""
        self.close()
        for endpoint in self._endpoints:
            try:
                async with asyncio.timeout(CONNECT_SECONDS):
                    self._connection = await self._kind.to_endpoint(endpoint)
                    await self._connection.await_preface()
                self._connect_error = ""
                return True
            except OSError as error:
                self._connect_error = repr(error)
                self.close()
        return False

    async def call(self, method: str, request: bytes, seconds: float = CALL_SECONDS) -> bytes:
        """Makes a call that is harmless if it is applied twice, and repeats it while the cluster is unavailable."""
        cause = "no connection or no response"
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while True:
                    try:
                        return await (await self.connection()).call(method, request)
                    except CallError as error:
                        if error.code != UNAVAILABLE:
                            raise
                        cause = str(error)
                    await asyncio.sleep(RETRY_SECONDS)
        raise CheckError(f"{method} did not succeed within {seconds} s: {self._connect_error or cause}")

    def close(self) -> None:
        if self._connection:
            self._connection.close()


class Client:
    """A client whose tasks raise CheckError wherever the Go client would report the end of the watch or the lease."""

    def __init__(self, number: int, channel: Channel, ttl: int) -> None:
        self.watched_key = b"orders/%06d" % number
        self.revisions: list[int] = []  # of the events received
        self.watching_since = self.renewed_at = 0.0
        self._channel = channel
        self._number, self._ttl = number, ttl
        self._next_revision: int | None = None
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, tasks: asyncio.TaskGroup) -> None:
        lease = etcd.granted_lease(await self._channel.call(etcd.GRANT, etcd.grant(self._ttl)))
        await self._channel.call(etcd.PUT, etcd.put(b"%s%06d" % (LEASED_PREFIX, self._number), b"alive", lease))
        self._tasks = [tasks.create_task(self._keep_alive(lease)), tasks.create_task(self._watch())]

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._channel.close()

    async def _open(self, method: str) -> tuple[Callable[[bytes], None], asyncio.Queue[bytes | CallError]]:
        """Opens a stream, and returns its two directions."""
        responses: asyncio.Queue[bytes | CallError] = asyncio.Queue()
        connection = await self._channel.connection()
        return partial(connection.send, connection.open(method, responses.put_nowait)), responses

    async def _watch(self) -> None:
        while True:
            send, responses = await self._open(etcd.WATCH)
            send(etcd.watch(self.watched_key, self._next_revision))
            while isinstance(message := await responses.get(), bytes):
                self._on_watch_response(message)

            require(message.code in (UNAVAILABLE, INTERNAL), f"the watch of client {self._number} ended: {message}")
            await asyncio.sleep(RETRY_SECONDS)

    def _on_watch_response(self, message: bytes) -> None:
        response = etcd.WatchResponse(message)
        require(not response.is_canceled, f"the watch of client {self._number} was cancelled: {response.cancel_reason}")

        # A watch resumes after its last event or progress notification, or else at the revision of its creation.
        if response.is_created:
            self.watching_since = time.monotonic()
            self._next_revision = self._next_revision or etcd.revision(message)
        elif not response.events:
            self._next_revision = etcd.revision(message) + 1

        # A key's version counts its writes, so it reveals any lost or repeated event.
        for change in response.changes():
            expected, seen = (self.watched_key, len(self.revisions) + 1), (change.key, change.version)
            require(seen == expected, f"expected an event with the key and version {expected}, but got {seen}")
            self.revisions.append(change.mod_revision)
            self._next_revision = change.mod_revision + 1

    async def _keep_alive(self, lease: int) -> None:
        # The Go client gives up a lease that it could not renew for its TTL, whatever the cluster thinks of it.
        try:
            async with asyncio.timeout(self._ttl) as expiry:
                while True:
                    await self._renew_on_one_stream(lease, expiry)
                    await asyncio.sleep(RENEWAL_RETRY_SECONDS)
        except TimeoutError:
            raise CheckError(f"client {self._number} could not renew its lease for {self._ttl} s") from None

    async def _renew_on_one_stream(self, lease: int, expiry: asyncio.Timeout) -> None:
        send, responses = await self._open(etcd.RENEW)
        while True:
            pause = self.renewed_at + self._ttl / 3 - time.monotonic()
            if pause <= 0:
                send(etcd.lease_request(lease))

            try:
                async with asyncio.timeout(max(pause, RENEWAL_RETRY_SECONDS)):
                    message = await responses.get()
            except TimeoutError:
                continue
            if isinstance(message, CallError):
                return

            require(etcd.renewed_ttl(message), f"the lease of client {self._number} has expired")
            self.renewed_at = time.monotonic()
            expiry.reschedule(self.renewed_at + self._ttl)
