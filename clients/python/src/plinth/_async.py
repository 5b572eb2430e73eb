"""The asynchronous client: the same names as the blocking one, with the same meaning."""

import asyncio
import copy
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from types import EllipsisType, TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

import httpx

from plinth._steps import (
    Consistency,
    Events,
    Gateways,
    InteractiveTransaction,
    Item,
    Listing,
    Patience,
    PrefixWatch,
    Reply,
    Request,
    Steps,
    Watch,
    gateway_urls,
    one_write,
    proof,
    trusted,
)
from plinth._transactional import Transactional, finished, transactional
from plinth._writes import Batch, Change, Commit, Data, Versioned, to_int
from plinth.errors import AbortedError, UnavailableError

P = ParamSpec("P")
T = TypeVar("T")


class AsyncDatabase:
    """A cluster, by the URLs of its gateways. It belongs to one event loop.

    Each call is repeated until it is answered, for up to `timeout` seconds. A write takes effect
    once, however often it was repeated. Without a URL those in `PLINTH_URL` are taken, or
    `http://localhost:4000`.

    Where the cluster has users, `token` is a user's. For `https` URLs, `ca` names the file with the
    authorities that are trusted, in place of the system's.
    """

    def __init__(self, *urls: str, timeout: float = 30, token: str | None = None, ca: str | None = None) -> None:
        self._gateways = Gateways(gateway_urls(urls), timeout)
        # A watch keeps its connection, so their number has no limit.
        self._http = httpx.AsyncClient(
            limits=httpx.Limits(max_connections=None),
            headers=proof(token),
            verify=trusted(ca),
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections."""
        await self._http.aclose()

    def with_timeout(self, seconds: float) -> Self:
        """Returns the same database, over the same connections, with another time limit."""
        other = copy.copy(self)
        other._gateways = Gateways(self._gateways.urls, seconds)
        return other

    async def _do(self, steps: Steps[T]) -> T:
        reply: Reply | None = None
        while True:
            try:
                step = steps.send(reply)
            except StopIteration as end:
                result: T = end.value
                return result
            if isinstance(step, Request):
                reply = await self._send(step)
            else:
                reply = None
                await asyncio.sleep(step)

    async def _send(self, request: Request) -> Reply:
        try:
            return await self._http.request(
                request.method,
                request.url,
                json=request.json,
                headers=request.headers,
                timeout=request.timeout,
            )
        except httpx.TransportError as error:
            return error

    async def get(self, key: Data, *, consistency: Consistency = "strict") -> bytes | None:
        """Returns a key's value, or None where there is no such key."""
        return await self._do(self._gateways.get(key, consistency))

    async def get_versioned(self, key: Data) -> Versioned | None:
        """Returns a key's value with the version of its last change, or None where there is no such key."""
        return await self._do(self._gateways.get_versioned(key))

    async def get_int(self, key: Data) -> int:
        """Returns what was added to a counter."""
        return to_int(await self.get(key))

    def list(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        one_version: bool = True,
    ) -> AsyncGenerator[Item, None]:
        """Yields keys with their values, in order, page by page.

        The keys are those with the prefix, or those from `start` up to and without `end`. All are
        read at one version, which stays readable for 5 s: after that, `AbortedError`. Without
        `one_version` each page may come from a newer version, and the range may be any size.
        """
        listing = Listing(prefix, start=start, end=end, limit=limit, reverse=reverse, one_version=one_version)
        return self._items(listing)

    async def _items(self, listing: Listing) -> AsyncGenerator[Item, None]:
        while not listing.over:
            for item in await self._do(listing.page(self._gateways)):
                yield item

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        expected: Data | EllipsisType | None = ...,
        version: int | None = None,
        ttl: int | None = None,
        idempotency_key: str | None = None,
    ) -> Commit:
        """Sets a key; if a value is expected, only where the key has it, or with None is absent.

        Likewise with a `version`, only where the key was not changed since that one of it. Otherwise
        `CheckFailedError`. With a `ttl` the key goes after so many seconds, unless it is
        set again before. An idempotency key names the write for 24 hours: calls with
        the same one take effect once, whichever process makes them.
        """
        return await self.commit(one_write("put", key, value, ttl, expected=expected, version=version), idempotency_key)

    async def delete(
        self,
        key: Data,
        *,
        expected: Data | EllipsisType | None = ...,
        version: int | None = None,
        idempotency_key: str | None = None,
    ) -> Commit:
        """Deletes a key, if it is there; the other arguments are as for `put`."""
        return await self.commit(one_write("delete", key, expected=expected, version=version), idempotency_key)

    async def add(self, key: Data, number: int, *, idempotency_key: str | None = None) -> Commit:
        """Adds to a counter, which `get_int` reads."""
        return await self.commit(one_write("add", key, number), idempotency_key)

    async def commit(self, batch: Batch, idempotency_key: str | None = None) -> Commit:
        """Commits a batch: all of it at one version, or nothing where a check does not hold."""
        return await self._do(self._gateways.commit(batch, idempotency_key))

    async def run(
        self,
        function: Callable[Concatenate["AsyncTransaction", P], Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Runs a function in a transaction, again and again until it is committed.

        Only its last run takes effect in the database, and that once. What else the function does
        it may do several times. It has 5 s, and must not keep the transaction.
        """
        patience = Patience(self._gateways.deadline())
        while True:
            transaction = AsyncTransaction(self, patience.deadline)
            try:
                result = finished(await function(transaction, *args, **kwargs))
                await self._do(transaction._commit())
                return result
            except (AbortedError, UnavailableError) as error:
                pause = transaction._pause(error, patience)
            except Exception:
                await self._do(transaction._cancel())
                raise
            await asyncio.sleep(pause)

    def transactional(
        self, function: Callable[Concatenate["AsyncTransaction", P], Coroutine[Any, Any, T]]
    ) -> Transactional["AsyncTransaction", P, Coroutine[Any, Any, T]]:
        """Makes `run` a part of a function, which is then called without the transaction.

        Called with a transaction first, the function becomes a part of that one.
        """
        return transactional(AsyncTransaction, function, self.run)

    def watch(self, key: Data, *, timeout: float | None = None) -> AsyncGenerator[bytes | None, None]:
        """Yields a key's value, then each new one; None while there is no such key.

        Values that were replaced at once may be left out, the last one never. It goes on across
        recoveries, and ends after `timeout` seconds.
        """
        return self._values(Watch(self._gateways, key, timeout))

    def watch_prefix(
        self, prefix: Data, *, after: int | None = None, timeout: float | None = None
    ) -> AsyncGenerator[Change, None]:
        """Yields every committed change of the keys that begin with a prefix, in order.

        They are those after a version, such as a commit's or the last change's, or those from now
        on. It goes on across recoveries, and ends after `timeout` seconds. Where the cluster no
        longer keeps all changes since then, `AbortedError`: read the keys anew, and watch from there.
        """
        return self._values(PrefixWatch(self._gateways, prefix, after, timeout))

    async def _values(self, watch: Events[T]) -> AsyncGenerator[T, None]:
        while request := watch.request():
            reply: Reply | None = None
            try:
                async with self._http.stream(
                    request.method, request.url, headers=request.headers, timeout=request.timeout
                ) as response:
                    if response.is_success:
                        async for chunk in response.aiter_bytes():
                            for value in watch.take(chunk):
                                yield value
                            if watch.late():
                                break
                    else:
                        await response.aread()
                        reply = response
            except httpx.TransportError as error:
                reply = error
            await asyncio.sleep(watch.pause(reply))


class AsyncTransaction(InteractiveTransaction):
    """What `AsyncDatabase.run` gives to a function. Reads see the transaction's own changes."""

    def __init__(self, database: AsyncDatabase, deadline: float) -> None:
        super().__init__(database._gateways, deadline)
        self._do = database._do

    async def get(self, key: Data) -> bytes | None:
        """Returns a key's value, or None where there is no such key."""
        return await self._do(self._get(key))

    async def get_int(self, key: Data) -> int:
        """Returns what was added to a counter."""
        return to_int(await self.get(key))

    def list(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> AsyncGenerator[Item, None]:
        """Yields keys with their values, as `AsyncDatabase.list` does."""
        listing = Listing(prefix, start=start, end=end, limit=limit, reverse=reverse)
        return self._items(listing)

    async def _items(self, listing: Listing) -> AsyncGenerator[Item, None]:
        while not listing.over:
            for item in await self._do(self._page(listing)):
                yield item
