"""Blocking watches."""

from collections.abc import Iterator
from typing import Self, TypeVar

from plinth._core.gateways import Gateways
from plinth._core.watch import Watcher
from plinth._io.threads import block

T = TypeVar("T")


class Watch(Iterator[T]):
    """An iterator over the events since its creation. Leaving its `with` block closes it."""

    def __init__(self, gateways: Gateways, watcher: Watcher[T]) -> None:
        self._watcher = watcher
        block(watcher.start(gateways))

    def __next__(self) -> T:
        try:
            return block(self._watcher.next())
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self) -> Self:
        self._watcher.check()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends the iteration, even if another thread is waiting for an event."""
        block(self._watcher.close())
