"""Blocking leases."""

from typing import Self

from plinth._core.lease import LeaseView
from plinth._io.threads import block


class Lease(LeaseView):
    """A lifetime that keys share. Leaving its `with` block revokes it."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        block(self._holder.exit(error))

    def renew(self) -> None:
        """Restarts the TTL. Raises `RefusedError` with the code `not_found` if the lease has ended."""
        block(self._holder.renew())

    def revoke(self) -> None:
        """Ends the lease and deletes its keys. Does nothing if it has ended already."""
        block(self._holder.revoke())

    def wait_lost(self, timeout: float | None = None) -> bool:
        """Returns True as soon as `alive` is false, or False after `timeout` seconds."""
        return block(self._holder.wait_lost(timeout))
