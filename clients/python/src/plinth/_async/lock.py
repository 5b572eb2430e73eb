"""Asynchronous locks."""

from typing import Self

from plinth._core.lock import LockView


class AsyncLock(LockView):
    """An acquired lock. Leaving its `async with` block releases it."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self._holder.exit(error)

    async def release(self) -> None:
        """Releases the lock, or raises `LockLostError` if it was lost first. Further calls do nothing."""
        await self._holder.release()

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Returns True as soon as `held` is false, or False after `timeout` seconds."""
        return await self._holder.lease.wait_lost(timeout)
