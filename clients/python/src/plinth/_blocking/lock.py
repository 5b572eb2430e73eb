"""Blocking locks."""

from typing import Self

from plinth._core.lock import LockView
from plinth._io.threads import block


class Lock(LockView):
    """An acquired lock. Leaving its `with` block releases it."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        block(self._holder.exit(error))

    def release(self) -> None:
        """Releases the lock, or raises `LockLostError` if it was lost first. Further calls do nothing."""
        block(self._holder.release())

    def wait_lost(self, timeout: float | None = None) -> bool:
        """Returns True as soon as `held` is false, or False after `timeout` seconds."""
        return block(self._holder.lease.wait_lost(timeout))
