"""Asynchronous leases."""

from typing import Self

from plinth._core.lease import LeaseView


class AsyncLease(LeaseView):
    """A lifetime that keys share. Leaving its `async with` block revokes it."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self._holder.exit(error)

    async def renew(self) -> None:
        """Restarts the TTL. Raises `RefusedError` with the code `not_found` if the lease has ended."""
        await self._holder.renew()

    async def revoke(self) -> None:
        """Ends the lease and deletes its keys. Does nothing if it has ended already."""
        await self._holder.revoke()

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Returns True as soon as `alive` is false, or False after `timeout` seconds."""
        return await self._holder.wait_lost(timeout)
