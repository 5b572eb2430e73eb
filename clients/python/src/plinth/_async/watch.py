"""Asynchronous watches."""

import asyncio
from collections.abc import AsyncGenerator, Generator
from typing import Any, Self, TypeVar

from plinth._core.gateways import Gateways
from plinth._core.watch import Watcher
from plinth._io.tasks import AsyncIO
from plinth._io.threads import BlockingIO, block

T = TypeVar("T")


class AsyncWatch(AsyncGenerator[T, None]):
    """An asynchronous iterator over events. Leaving its `async with` block closes it.

    Creating a watch must not block the event loop, so it starts in the background, and later commits of the same
    database wait for that. Await the watch, or enter its block, before prompting another client to write.
    """

    def __init__(self, io: AsyncIO, gateways: Gateways, watcher: Watcher[T]) -> None:
        self._watcher = watcher
        self._starting: asyncio.Task[None] | None = None
        if _in_event_loop():
            self._starting = io.start_watch(lambda: watcher.start(gateways))
            return
        # No event loop is running, so blocking is both harmless and the only way to start now.
        blocking = BlockingIO(io.settings)
        try:
            block(watcher.start(Gateways(blocking, gateways.timeout)))
        finally:
            block(blocking.close())

    async def _wait_for_start(self) -> None:
        if starting := self._starting:
            # Unlike awaiting the task itself, `wait` does not pass the caller's cancellation on.
            await asyncio.wait([starting])
            if starting.cancelled():
                await self._watcher.close()
            else:
                starting.result()
            self._starting = None

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        await self._wait_for_start()
        self._watcher.check()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def asend(self, value: None, /) -> T:
        """Returns the next event. Cancelling this call loses no event."""
        await self._wait_for_start()
        return await self._watcher.next()

    async def athrow(self, error: Any, *_: Any) -> T:
        """Closes the watch and raises the error, as a generator would. `aclose` relies on this."""
        await self.close()
        raise error

    async def close(self) -> None:
        """Ends the iteration, even if another task is waiting for an event."""
        if self._starting:
            self._starting.cancel()
        await self._watcher.close()


def _in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
