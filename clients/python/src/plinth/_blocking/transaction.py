"""Blocking transactions."""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from plinth._core.gateways import Gateways
from plinth._core.listing import Listing
from plinth._core.lock import LockView
from plinth._core.transaction import Attempt, TransactionWrites, run_transaction
from plinth._encoding import Key, key_list, to_int
from plinth._io.threads import block
from plinth._results import Item, Values
from plinth._transactional import finished

T = TypeVar("T")


class Transaction(TransactionWrites):
    """The argument of a function that `Database.run` calls. Reads see its own writes. Threads may share it.

    A read with `snapshot=True` has the same result, but the transaction commits even if another one changes these
    keys meanwhile. It takes a request for each key or page. Keys and ranges that this transaction has written to, or
    whose history the cluster does not keep, are read as usual and can conflict.
    """

    def get(self, key: Key, *, snapshot: bool = False) -> bytes | None:
        """Returns a key's value, or None if the key is absent."""
        return self.get_many([key], snapshot=snapshot)[0]

    def get_many(self, keys: Iterable[Key], *, snapshot: bool = False) -> Values:
        """Returns the values of the keys in the same order, with None for absent keys."""
        return block(self._attempt.get_many(key_list(keys), snapshot))

    def get_int(self, key: Key, *, snapshot: bool = False) -> int:
        """Returns a counter's value, or 0 if the key is absent."""
        return to_int(self.get(key, snapshot=snapshot))

    def check_lock(self, lock: LockView) -> None:
        """Lets the transaction commit only while the lock is held. Raises `LockLostError` otherwise."""
        block(lock._holder.check_in(self._attempt))

    def list(
        self,
        prefix: Key = b"",
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        snapshot: bool = False,
    ) -> Iterator[Item]:
        """Yields keys with their values; see `Database.list`."""
        return self._items(Listing(prefix, start, end, limit, reverse), snapshot)

    def _items(self, listing: Listing, snapshot: bool) -> Iterator[Item]:
        while not listing.done:
            yield from block(self._attempt.next_page(listing, snapshot))


class _StopIterationError(Exception):
    """Carries a function's `StopIteration` through coroutines, which would turn it into a `RuntimeError`."""


def run_blocking(gateways: Gateways, function: Callable[[Transaction], T]) -> T:
    async def body(attempt: Attempt) -> T:
        try:
            return finished(function(Transaction(attempt)))
        except StopIteration as stop:
            raise _StopIterationError(stop) from None

    try:
        return block(run_transaction(gateways, body))
    except _StopIterationError as carrier:
        raise carrier.args[0] from None
