"""The asyncio client."""

import copy
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable
from types import EllipsisType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, overload

from plinth._async.acquisition import Acquisition
from plinth._async.lease import AsyncLease
from plinth._async.lock import AsyncLock
from plinth._async.transaction import AsyncTransaction
from plinth._async.watch import AsyncWatch
from plinth._core import reads
from plinth._core.commits import add_and_get, commit_batch
from plinth._core.gateways import Gateways
from plinth._core.lease import LeaseHolder
from plinth._core.listing import Listing
from plinth._core.lock import LockHolder
from plinth._core.snapshot import read_snapshot
from plinth._core.transaction import Attempt, run_transaction
from plinth._core.watch import KeyWatcher, PrefixWatcher
from plinth._encoding import Consistency, Data, Key, Ttl, deleted_range, key_bytes, key_list, to_int
from plinth._io.tasks import AsyncIO
from plinth._results import Change, Commit, Entry, Item, Values, Versioned
from plinth._settings import FilePath, Settings
from plinth._transactional import Transactional, TransactionalMethod, finished, transactional
from plinth._writes import AnyLease, Batch, single_add, single_append, single_delete, single_delete_range, single_put

P = ParamSpec("P")
T = TypeVar("T")


class AsyncDatabase:
    """The asyncio counterpart of `Database`, with the same arguments and methods.

    Tasks may share it. Each event loop and process that uses it gets its own connections.
    """

    def __init__(
        self,
        *urls: str,
        timeout: float = 30,
        token: str | None = None,
        ca: FilePath | None = None,
        proxy: str | None = None,
    ) -> None:
        self._io = AsyncIO(Settings.resolve(urls, token, ca, proxy))
        self._gateways = Gateways(self._io, timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections and watches, and stops renewing leases and locks."""
        await self._io.close()

    def with_timeout(self, seconds: float) -> Self:
        """Returns a client that shares this one's connections and has another timeout."""
        other = copy.copy(self)
        other._gateways = self._gateways.with_timeout(seconds)
        return other

    async def get(self, key: Key, *, consistency: Consistency = "strict", at: int | None = None) -> bytes | None:
        """Returns a key's value, or None if the key is absent. `at` reads it as it was at that version."""
        return await reads.get(self._gateways, key, consistency, at)

    async def get_many(self, keys: Iterable[Key]) -> Values:
        """Returns the values of the keys at one version, in the same order, with None for absent keys."""
        return await reads.get_many(self._gateways, key_list(keys))

    async def get_versioned(self, key: Key) -> Versioned | None:
        """Returns a key's value with the version of its last change, or None if the key is absent."""
        return await reads.get_versioned(self._gateways, key)

    async def get_entry(self, key: Key, *, consistency: Consistency = "strict", at: int | None = None) -> Entry | None:
        """Returns a key with its value and fields, or None if the key is absent. The arguments are those of `get`."""
        return await reads.get_entry(self._gateways, key, consistency, at)

    async def count(
        self,
        prefix: Key = b"",
        *,
        start: Key | None = None,
        end: Key | None = None,
        consistency: Consistency = "strict",
        at: int | None = None,
    ) -> int:
        """Returns the number of keys that `list` would yield, without reading their values."""
        return await Listing(prefix, start, end, at=at, consistency=consistency).count(self._gateways)

    async def read_version(self) -> int:
        """Returns the latest committed version, for later reads with `at`."""
        return await reads.read_version(self._gateways)

    async def get_int(self, key: Key) -> int:
        """Returns a counter's value, or 0 if the key is absent."""
        return to_int(await self.get(key))

    def list(
        self,
        prefix: Key = b"",
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        one_version: bool = True,
        consistency: Consistency = "strict",
        at: int | None = None,
    ) -> AsyncGenerator[Item, None]:
        """Yields the keys that have a prefix, with their values, in order.

        See `Database.list`.
        """
        return self._items(Listing(prefix, start, end, limit, reverse, one_version, at, consistency=consistency))

    async def _items(self, listing: Listing) -> AsyncGenerator[Item, None]:
        while not listing.done:
            for item in await listing.next_page(self._gateways):
                yield item

    def list_entries(
        self,
        prefix: Key = b"",
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        one_version: bool = True,
        consistency: Consistency = "strict",
        at: int | None = None,
        keys_only: bool = False,
    ) -> AsyncGenerator[Entry, None]:
        """Like `list`, but yields each key with its fields. With `keys_only`, the values are not transferred."""
        return self._entries(Listing(prefix, start, end, limit, reverse, one_version, at, keys_only, consistency))

    async def _entries(self, listing: Listing) -> AsyncGenerator[Entry, None]:
        while not listing.done:
            for entry in await listing.next_entries(self._gateways):
                yield entry

    async def put(
        self,
        key: Key,
        value: Data,
        *,
        expected: Data | EllipsisType | None = ...,
        version: int | None = None,
        ttl: Ttl | None = None,
        lease: AnyLease | str | None = None,
        keep_lease: bool = False,
        idempotency_key: str | None = None,
    ) -> Commit:
        """Sets a key.

        See `Database.put`.
        """
        return await self.commit(single_put(key, value, expected, version, ttl, lease, keep_lease), idempotency_key)

    async def delete(
        self,
        key: Key,
        *,
        expected: Data | EllipsisType | None = ...,
        version: int | None = None,
        idempotency_key: str | None = None,
    ) -> Commit:
        """Deletes a key, if it exists. The other arguments are those of `put`."""
        return await self.commit(single_delete(key, expected, version), idempotency_key)

    async def delete_range(self, start: Key, end: Key, *, idempotency_key: str | None = None) -> Commit:
        """Deletes the keys from `start` up to, but not including, `end`."""
        return await self.commit(single_delete_range(start, end), idempotency_key)

    async def delete_prefix(self, prefix: Key, *, idempotency_key: str | None = None) -> Commit:
        """Deletes the keys that `list(prefix)` would yield. An empty prefix raises `ValueError`."""
        return await self.delete_range(*deleted_range(prefix), idempotency_key=idempotency_key)

    async def add(self, key: Key, number: int, *, idempotency_key: str | None = None) -> Commit:
        """Adds to a counter, which `get_int` reads."""
        return await self.commit(single_add(key, number), idempotency_key)

    async def add_and_get(self, key: Key, number: int, *, idempotency_key: str | None = None) -> int:
        """Adds to a counter and returns the sum. Unlike `add`, this reads the key, so racing calls take turns."""
        return await add_and_get(self._gateways, key, number, idempotency_key)

    async def append(self, prefix: Key, value: Data, *, idempotency_key: str | None = None) -> Commit:
        """Sets a new key below the prefix, as `Batch.append` does. The key contains the result's `versionstamp`."""
        return await self.commit(single_append(prefix, value), idempotency_key)

    async def commit(self, batch: Batch, idempotency_key: str | None = None) -> Commit:
        """Commits a batch atomically, or raises `CheckFailedError` and changes nothing."""
        return await commit_batch(self._gateways, batch, idempotency_key)

    async def run(
        self, function: Callable[Concatenate[AsyncTransaction, P], Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Calls a function in a transaction, retrying until the transaction commits.

        See `Database.run`.
        """

        async def body(attempt: Attempt) -> T:
            return finished(await function(AsyncTransaction(attempt), *args, **kwargs))

        return await run_transaction(self._gateways, body)

    @overload
    def transactional(
        self, function: Callable[Concatenate[AsyncTransaction, P], Coroutine[Any, Any, T]]
    ) -> Transactional[AsyncTransaction, P, Coroutine[Any, Any, T]]: ...

    @overload
    def transactional(
        self, function: Callable[Concatenate[Any, AsyncTransaction, P], Coroutine[Any, Any, T]]
    ) -> TransactionalMethod[AsyncTransaction, P, Coroutine[Any, Any, T]]: ...

    def transactional(self, function: Callable[..., Any]) -> Any:
        """Decorates a function or method so that each call goes through `run`.

        See `Database.transactional`.
        """
        return transactional(AsyncTransaction, function, self.run)

    def watch(self, key: Key, *, timeout: float | None = None) -> AsyncWatch[bytes | None]:
        """Yields a key's current value and then each new one, with None for absent.

        See `Database.watch`.
        """
        return AsyncWatch(self._io, self._gateways, KeyWatcher(self._gateways, key, timeout))

    def watch_prefix(
        self, prefix: Key, *, after: int | None = None, timeout: float | None = None
    ) -> AsyncWatch[Change]:
        """Yields every change of the keys with a prefix, in commit order, from now on or `after` a version.

        See `Database.watch_prefix`.
        """
        return AsyncWatch(self._io, self._gateways, PrefixWatcher(self._gateways, prefix, after, timeout))

    async def list_and_watch(
        self, prefix: Key, *, timeout: float | None = None
    ) -> tuple[dict[bytes, bytes], AsyncWatch[Change]]:
        """Returns the keys with a prefix at one version, and a `watch_prefix` of all changes after that version."""
        items, version = await read_snapshot(self._gateways, prefix)
        return items, self.watch_prefix(prefix, after=version, timeout=timeout)

    def lease(self, ttl: Ttl, *, keep_alive: bool = True) -> Acquisition[AsyncLease]:
        """Grants a lease when awaited or entered; see `Database.lease`. A background task renews it."""

        async def grant() -> AsyncLease:
            return AsyncLease(await LeaseHolder.grant(self._gateways, ttl, keep_alive))

        return Acquisition(grant())

    def lock(self, key: Key, *, ttl: Ttl = 10, timeout: float | None = None) -> Acquisition[AsyncLock]:
        """Acquires a lock when awaited or entered; see `Database.lock`. A background task renews it."""

        async def acquire() -> AsyncLock:
            return AsyncLock(await LockHolder.acquire(self._gateways, key_bytes(key), ttl, timeout))

        return Acquisition(acquire())
