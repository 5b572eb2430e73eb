"""Granting, renewing and revoking leases."""

import logging
import math
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NoReturn, Self

from plinth._core.gateways import Gateways, sent_at
from plinth._encoding import Ttl, ttl_seconds
from plinth.errors import PlinthError, RefusedError

_log: Final = logging.getLogger("plinth")

RETRY_SECONDS: Final = 0.2
# How long cleanup may delay an exception. If it fails, the lease expires by itself.
CLEANUP_SECONDS: Final = 2.0


def is_lease_gone(error: PlinthError) -> bool:
    return error.code == "not_found"


class LeaseHolder:
    """The client's knowledge of a lease.

    The cluster never expires a lease early, so it lasts at least `ttl` seconds from the moment its last successful
    renewal was *sent*. After that moment its state is unknown until a renewal succeeds or is refused.
    """

    def __init__(self, gateways: Gateways, lease_id: str, ttl: int, granted_at: float) -> None:
        self.id = lease_id
        self.ttl = ttl
        self._gateways = gateways
        self._path = f"/v1/leases/{lease_id}"
        self._renewed_at = granted_at
        self._ended = gateways.io.event()
        self._pid = os.getpid()
        self.still_needed: Callable[[Gateways], Awaitable[bool]] | None = None
        """Called after each background renewal. If it returns false, the lease counts as lost."""

    def __reduce__(self) -> NoReturn:
        raise TypeError("a lease or lock cannot be sent to another process; send its id or token instead")

    @classmethod
    async def grant(cls, gateways: Gateways, ttl: Ttl, keep_alive: bool) -> Self:
        seconds = ttl_seconds(ttl)
        # A retry may leave a second lease behind, which has no keys and expires.
        response = await gateways.request("POST", "/v1/leases", json={"ttl": f"{seconds}s"})
        holder = cls(gateways, response.json()["lease"], seconds, sent_at(response))
        gateways.io.adopt(holder)
        if keep_alive:
            gateways.io.spawn(holder._keep_alive)
        return holder

    def inherited(self) -> bool:
        """Returns whether this is a copy in a forked child."""
        return self._pid != os.getpid()

    def remaining(self) -> float:
        """Returns the seconds for which the lease certainly will not expire."""
        return 0 if self._ended.is_set() else max(self._renewed_at + self.ttl - time.monotonic(), 0)

    async def wait_lost(self, timeout: float | None) -> bool:
        until = math.inf if timeout is None else time.monotonic() + timeout
        while remaining := self.remaining():
            if (left := until - time.monotonic()) <= 0:
                return False
            await self._ended.wait(min(remaining, left))
        return True

    async def renew(self, gateways: Gateways | None = None) -> None:
        try:
            response = await (gateways or self._gateways).request("PUT", self._path, queued=False)
        except RefusedError as error:
            if is_lease_gone(error):
                self._ended.set()
            raise
        self._renewed_at = max(self._renewed_at, sent_at(response))

    async def revoke(self, deadline: float | None = None) -> None:
        self._ended.set()
        deadline = deadline or self._gateways.deadline()
        await self._gateways.io.watches_started(deadline)
        try:
            await self._gateways.request("DELETE", self._path, deadline=deadline, queued=False)
        except RefusedError as error:
            if not is_lease_gone(error):
                raise

    async def discard(self) -> None:
        """Stops renewing, and makes a brief attempt to revoke. `RuntimeError` means that the database is closed."""
        with suppress(PlinthError, RuntimeError):
            await self.revoke(time.monotonic() + CLEANUP_SECONDS)

    async def exit(self, error: object) -> None:
        """Ends a `with` block, without replacing the block's own exception."""
        if not self.inherited():
            await (self.revoke() if error is None else self.discard())

    async def close(self) -> None:
        self._ended.set()

    async def _keep_alive(self) -> None:
        interval = self.ttl / 3
        # The short timeout leaves time to fail over from a frozen gateway before the lease expires.
        gateways = self._gateways.with_timeout(max(interval, 1))
        try:
            while True:
                await self._ended.wait(max(self._renewed_at + interval - time.monotonic(), RETRY_SECONDS))
                if self._ended.is_set():
                    return
                try:
                    await self.renew(gateways)
                    if self.still_needed and not await self.still_needed(gateways):
                        return
                except PlinthError as error:
                    # Keep trying even after the TTL: the cluster may have preserved the lease through an outage.
                    _log.info("could not renew a lease: %s", error)
                    if isinstance(error, RefusedError) and error.outcome != "unknown":
                        return
        except RuntimeError:
            # Another thread may close the database during a renewal.
            if not self._ended.is_set():
                raise
        finally:
            self._ended.set()


class LeaseView:
    """The properties of both clients' leases."""

    def __init__(self, holder: LeaseHolder) -> None:
        self._holder = holder

    @property
    def id(self) -> str:
        """The lease's id, which any client can pass as `lease=`."""
        return self._holder.id

    @property
    def ttl(self) -> int:
        """The seconds that the lease lasts after each renewal."""
        return self._holder.ttl

    @property
    def alive(self) -> bool:
        """False if the lease is known to have ended, or if no renewal has succeeded within the TTL."""
        return self._holder.remaining() > 0
