"""Concurrent clients in one event loop."""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

T = TypeVar("T")


async def for_each(items: Iterable[T], clients: int, operation: Callable[[T, int], Awaitable[object]]) -> None:
    """Runs `operation(item, client)` once for each item. Each client handles one item at a time."""
    rest = iter(items)

    async def work(client: int) -> None:
        for item in rest:
            await operation(item, client)

    await asyncio.gather(*map(work, range(clients)))


def cancel_on_sigterm() -> None:
    """Makes SIGTERM cancel the current task, as Ctrl-C does, so that it stops its servers."""
    task = asyncio.current_task()
    assert task
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
