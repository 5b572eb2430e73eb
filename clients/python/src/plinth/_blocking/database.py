"""The blocking client."""

import copy
from collections.abc import Callable, Iterable, Iterator
from types import EllipsisType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, overload

from plinth._blocking.lease import Lease
from plinth._blocking.lock import Lock
from plinth._blocking.transaction import Transaction, run_blocking
from plinth._blocking.watch import Watch
from plinth._core import reads
from plinth._core.commits import add_and_get, commit_batch
from plinth._core.gateways import Gateways
from plinth._core.lease import LeaseHolder
from plinth._core.listing import Listing
from plinth._core.lock import LockHolder
from plinth._core.snapshot import read_snapshot
from plinth._core.watch import KeyWatcher, PrefixWatcher
from plinth._encoding import Consistency, Data, Key, Ttl, deleted_range, key_bytes, key_list, to_int
from plinth._io.threads import BlockingIO, block
from plinth._results import Change, Commit, Entry, Item, Values, Versioned
from plinth._settings import FilePath, Settings
from plinth._transactional import Transactional, TransactionalMethod, transactional
from plinth._writes import AnyLease, Batch, single_add, single_append, single_delete, single_delete_range, single_put

P = ParamSpec("P")
T = TypeVar("T")


class Database:
    """A client of the cluster with the given gateways. It can be shared by threads, pickled, and used after a fork.

    The URLs default to `PLINTH_URL`, then to `localhost:4000`. Each call is retried for up to `timeout`
    seconds, and a write takes effect once however often it is retried. `token`, by default the one in the file
    `PLINTH_TOKEN_FILE`, authenticates a user. `ca`, by default `PLINTH_CA`, is the file of certificate authorities to
    trust for `https` URLs. A URL without a scheme means `https` with such a file, or if a token would leave this
    machine. Requests go through `proxy` if it is given, and never through one that the environment names.
    """

    def __init__(
        self,
        *urls: str,
        timeout: float = 30,
        token: str | None = None,
        ca: FilePath | None = None,
        proxy: str | None = None,
    ) -> None:
        self._io = BlockingIO(Settings.resolve(urls, token, ca, proxy))
        self._gateways = Gateways(self._io, timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections and watches, and stops renewing leases and locks."""
        block(self._io.close())

    def with_timeout(self, seconds: float) -> Self:
        """Returns a client that shares this one's connections and has another timeout."""
        other = copy.copy(self)
        other._gateways = self._gateways.with_timeout(seconds)
        return other

    def get(self, key: Key, *, consistency: Consistency = "strict", at: int | None = None) -> bytes | None:
        """Returns a key's value, or None if the key is absent. `at` reads it as it was at that version."""
        return block(reads.get(self._gateways, key, consistency, at))

    def get_many(self, keys: Iterable[Key]) -> Values:
        """Returns the values of the keys at one version, in the same order, with None for absent keys."""
        return block(reads.get_many(self._gateways, key_list(keys)))

    def get_versioned(self, key: Key) -> Versioned | None:
        """Returns a key's value with the version of its last change, or None if the key is absent."""
        return block(reads.get_versioned(self._gateways, key))

    def get_entry(self, key: Key, *, consistency: Consistency = "strict", at: int | None = None) -> Entry | None:
        """Returns a key with its value and fields, or None if the key is absent. The arguments are those of `get`."""
        return block(reads.get_entry(self._gateways, key, consistency, at))

    def count(
        self,
        prefix: Key = b"",
        *,
        start: Key | None = None,
        end: Key | None = None,
        consistency: Consistency = "strict",
        at: int | None = None,
    ) -> int:
        """Returns the number of keys that `list` would yield, without reading their values."""
        return block(Listing(prefix, start, end, at=at, consistency=consistency).count(self._gateways))

    def read_version(self) -> int:
        """Returns the latest committed version, for later reads with `at`."""
        return block(reads.read_version(self._gateways))

    def get_int(self, key: Key) -> int:
        """Returns a counter's value, or 0 if the key is absent."""
        return to_int(self.get(key))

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
    ) -> Iterator[Item]:
        """Yields the keys that have a prefix, with their values, in order.

        `start` (inclusive) and `end` (exclusive) are whole keys that narrow the range. All pages are read at one
        version, which is `at` or else the latest. `AbortedError` is raised when the cluster no longer keeps it. With
        `one_version=False` and no `at`, the listing continues at a newer version instead.

        A standby requires `consistency="stale"`. It keeps no history, so it refuses `at`, and a listing of several
        pages needs `one_version=False` while it follows its primary.
        """
        return self._items(Listing(prefix, start, end, limit, reverse, one_version, at, consistency=consistency))

    def _items(self, listing: Listing) -> Iterator[Item]:
        while not listing.done:
            yield from block(listing.next_page(self._gateways))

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
    ) -> Iterator[Entry]:
        """Like `list`, but yields each key with its fields. With `keys_only`, the values are not transferred."""
        return self._entries(Listing(prefix, start, end, limit, reverse, one_version, at, keys_only, consistency))

    def _entries(self, listing: Listing) -> Iterator[Entry]:
        while not listing.done:
            yield from block(listing.next_entries(self._gateways))

    def put(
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

        If given, `expected` must be the current value (None for absent) and `version` that of the last change;
        otherwise `CheckFailedError` is raised. The key expires after `ttl` or with `lease`, unless it is set again
        first. A TTL is a number of seconds or a `timedelta`, and is rounded up to whole seconds. Calls with the same
        `idempotency_key` take effect once within 24 hours. With `keep_lease`, the key must exist, and expires when it
        would have.
        """
        return self.commit(single_put(key, value, expected, version, ttl, lease, keep_lease), idempotency_key)

    def delete(
        self,
        key: Key,
        *,
        expected: Data | EllipsisType | None = ...,
        version: int | None = None,
        idempotency_key: str | None = None,
    ) -> Commit:
        """Deletes a key, if it exists. The other arguments are those of `put`."""
        return self.commit(single_delete(key, expected, version), idempotency_key)

    def delete_range(self, start: Key, end: Key, *, idempotency_key: str | None = None) -> Commit:
        """Deletes the keys from `start` up to, but not including, `end`."""
        return self.commit(single_delete_range(start, end), idempotency_key)

    def delete_prefix(self, prefix: Key, *, idempotency_key: str | None = None) -> Commit:
        """Deletes the keys that `list(prefix)` would yield. An empty prefix raises `ValueError`."""
        return self.delete_range(*deleted_range(prefix), idempotency_key=idempotency_key)

    def add(self, key: Key, number: int, *, idempotency_key: str | None = None) -> Commit:
        """Adds to a counter, which `get_int` reads."""
        return self.commit(single_add(key, number), idempotency_key)

    def add_and_get(self, key: Key, number: int, *, idempotency_key: str | None = None) -> int:
        """Adds to a counter and returns the sum. Unlike `add`, this reads the key, so racing calls take turns."""
        return block(add_and_get(self._gateways, key, number, idempotency_key))

    def append(self, prefix: Key, value: Data, *, idempotency_key: str | None = None) -> Commit:
        """Sets a new key below the prefix, as `Batch.append` does. The key contains the result's `versionstamp`."""
        return self.commit(single_append(prefix, value), idempotency_key)

    def commit(self, batch: Batch, idempotency_key: str | None = None) -> Commit:
        """Commits a batch atomically, or raises `CheckFailedError` and changes nothing."""
        return block(commit_batch(self._gateways, batch, idempotency_key))

    def run(self, function: Callable[Concatenate[Transaction, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls a function in a transaction, retrying until the transaction commits.

        Only the last call takes effect in the database, but other side effects are repeated. Each call has 5 s,
        and must not keep the transaction.
        """
        return run_blocking(self._gateways, lambda transaction: function(transaction, *args, **kwargs))

    @overload
    def transactional(self, function: Callable[Concatenate[Transaction, P], T]) -> Transactional[Transaction, P, T]: ...

    @overload
    def transactional(
        self, function: Callable[Concatenate[Any, Transaction, P], T]
    ) -> TransactionalMethod[Transaction, P, T]: ...

    def transactional(self, function: Callable[..., Any]) -> Any:
        """Decorates a function or method so that each call goes through `run`.

        The transaction is the first parameter, after `self` or `cls` if there is one. Callers omit it, or pass
        their own transaction to make the call a part of that one.
        """
        return transactional(Transaction, function, self.run)

    def watch(self, key: Key, *, timeout: float | None = None) -> Watch[bytes | None]:
        """Yields a key's current value and then each new one, with None for absent.

        Intermediate values may be skipped, but the latest never is. The watch continues across recoveries, and
        ends after `timeout` seconds.
        """
        return Watch(self._gateways, KeyWatcher(self._gateways, key, timeout))

    def watch_prefix(self, prefix: Key, *, after: int | None = None, timeout: float | None = None) -> Watch[Change]:
        """Yields every change of the keys with a prefix, in commit order, from now on or `after` a version.

        The watch continues across recoveries, and ends after `timeout` seconds. It raises `AbortedError` if it
        falls so far behind that the cluster has discarded changes.
        """
        return Watch(self._gateways, PrefixWatcher(self._gateways, prefix, after, timeout))

    def list_and_watch(self, prefix: Key, *, timeout: float | None = None) -> tuple[dict[bytes, bytes], Watch[Change]]:
        """Returns the keys with a prefix at one version, and a `watch_prefix` of all changes after that version."""
        items, version = block(read_snapshot(self._gateways, prefix))
        return items, self.watch_prefix(prefix, after=version, timeout=timeout)

    def lease(self, ttl: Ttl, *, keep_alive: bool = True) -> Lease:
        """Grants a lease that lasts `ttl`. With `keep_alive`, a background thread renews it until it is revoked."""
        return Lease(block(LeaseHolder.grant(self._gateways, ttl, keep_alive)))

    def lock(self, key: Key, *, ttl: Ttl = 10, timeout: float | None = None) -> Lock:
        """Acquires a lock, which is renewed in the background and expires `ttl` after its holder dies.

        Raises `LockTimeoutError` if the lock is still taken after `timeout` seconds; 0 tries once.
        """
        return Lock(block(LockHolder.acquire(self._gateways, key_bytes(key), ttl, timeout)))
