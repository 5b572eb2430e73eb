"""Asynchronous transactions."""

from collections.abc import AsyncGenerator, Iterable

from plinth._core.listing import Listing
from plinth._core.lock import LockView
from plinth._core.transaction import TransactionWrites
from plinth._encoding import Key, key_list, to_int
from plinth._results import Item, Values


class AsyncTransaction(TransactionWrites):
    """The argument of a function that `AsyncDatabase.run` calls. Reads see its own writes. Tasks may share it.

    See `Transaction` for `snapshot`.
    """

    async def get(self, key: Key, *, snapshot: bool = False) -> bytes | None:
        """Returns a key's value, or None if the key is absent."""
        return (await self.get_many([key], snapshot=snapshot))[0]

    async def get_many(self, keys: Iterable[Key], *, snapshot: bool = False) -> Values:
        """Returns the values of the keys in the same order, with None for absent keys."""
        return await self._attempt.get_many(key_list(keys), snapshot)

    async def get_int(self, key: Key, *, snapshot: bool = False) -> int:
        """Returns a counter's value, or 0 if the key is absent."""
        return to_int(await self.get(key, snapshot=snapshot))

    async def check_lock(self, lock: LockView) -> None:
        """Lets the transaction commit only while the lock is held. Raises `LockLostError` otherwise."""
        await lock._holder.check_in(self._attempt)

    def list(
        self,
        prefix: Key = b"",
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        snapshot: bool = False,
    ) -> AsyncGenerator[Item, None]:
        """Yields keys with their values; see `Database.list`."""
        return self._items(Listing(prefix, start, end, limit, reverse), snapshot)

    async def _items(self, listing: Listing, snapshot: bool) -> AsyncGenerator[Item, None]:
        while not listing.done:
            for item in await self._attempt.next_page(listing, snapshot):
                yield item
