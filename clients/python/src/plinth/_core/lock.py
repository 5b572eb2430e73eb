"""A distributed lock, which the gateways grant at `/v1/locks`.

While it is held, the lock is a key that is attached to its holder's lease. The key's value differs for each
acquisition, so a former holder cannot release or pass for its successor.
"""

import logging
import math
import os
import socket
import time
from dataclasses import dataclass
from typing import Final, Self

from plinth._core import reads
from plinth._core.commits import commit_batch
from plinth._core.gateways import Gateways
from plinth._core.lease import LeaseHolder, is_lease_gone
from plinth._core.transaction import Attempt
from plinth._encoding import Ttl, optional_bytes, quote_base64
from plinth._settings import variable
from plinth._writes import single_delete
from plinth.errors import CheckFailedError, LockLostError, LockTimeoutError, RefusedError

LONG_POLL_SECONDS: Final = 4.0

_log: Final = logging.getLogger("plinth")


@dataclass(frozen=True)
class _Acquired:
    token: int
    owner: bytes
    ticket: bytes | None
    """The holder's key in the queue that it shares with etcd's clients."""


class LockHolder:
    """One acquisition of a lock."""

    def __init__(self, gateways: Gateways, key: bytes, acquired: _Acquired, lease: LeaseHolder) -> None:
        self._gateways = gateways
        self._ticket = acquired.ticket
        self.key = key
        self.owner = acquired.owner
        self.token = acquired.token
        self.lease = lease
        self._released = False
        # The lease would survive if someone deleted or overwrote the key.
        lease.still_needed = self._owns_key

    @classmethod
    async def acquire(cls, gateways: Gateways, key: bytes, ttl: Ttl, timeout: float | None) -> Self:
        until = math.inf if timeout is None else time.monotonic() + timeout
        waiter = _Waiter(gateways, key, until)
        while True:
            lease = await LeaseHolder.grant(gateways, ttl, keep_alive=True)
            holder = None
            try:
                acquired = await waiter.acquire(lease)
                if not lease.remaining():
                    # The response was delayed, and the lock may have expired meanwhile.
                    await lease.renew()
                holder = cls(gateways, key, acquired, lease)
                return holder
            except RefusedError as error:
                # Without the fact, it is the route that was not found.
                if not is_lease_gone(error) or "lease" not in error.facts:
                    raise
            finally:
                # A cancelled or timed-out write may still commit. Revoking its lease undoes or prevents that.
                if holder is None:
                    await lease.discard()
            waiter.check_timeout()

    async def check_in(self, attempt: Attempt) -> None:
        """Reads the key, so that the transaction conflicts with any loss of the lock before its commit."""
        if await attempt.get_many([self.key]) != [self.owner]:
            raise self._lost()

    async def release(self) -> None:
        if self._released:
            return
        self._released = True
        await self.lease.close()
        batch = single_delete(self.key, expected=self.owner)
        if self._ticket is not None:
            batch.delete(self._ticket)
        try:
            await commit_batch(self._gateways, batch)
        except CheckFailedError:
            raise self._lost() from None
        finally:
            await self.lease.discard()

    async def exit(self, error: object) -> None:
        """Ends a `with` block, without replacing the block's own exception."""
        if self.lease.inherited():
            return
        if error is None:
            await self.release()
        else:
            self._released = True
            await self.lease.discard()

    async def _owns_key(self, gateways: Gateways) -> bool:
        if await reads.get(gateways, self.key) != self.owner:
            return False
        # Deleting the ticket lets the next client of etcd in.
        return self._ticket is None or await reads.get(gateways, self._ticket) is not None

    def _lost(self) -> LockLostError:
        detail = f"the lock {self.key!r} with token {self.token} is no longer held"
        return LockLostError("lock_lost", detail, key=self.key)


class _Waiter:
    def __init__(self, gateways: Gateways, key: bytes, until: float) -> None:
        self._gateways = gateways
        self._key = key
        self._until = until
        self._has_warned = False

        setting = variable("PLINTH_LOCK_TICKETS") or "required"
        if setting not in {"0", "required"}:
            raise ValueError(f"PLINTH_LOCK_TICKETS is {setting!r}; expected 0 or required")
        self._tickets = "off" if setting == "0" else "required"

    def check_timeout(self) -> None:
        if time.monotonic() >= self._until:
            detail = f"timed out waiting for the lock {self._key!r}"
            raise LockTimeoutError("lock_timeout", detail, key=self._key) from None

    def _remaining(self) -> float:
        return max(self._until - time.monotonic(), 0)

    async def acquire(self, lease: LeaseHolder) -> _Acquired:
        """Waits for the lock, for as long as the lease and the timeout last."""
        body = {"lease": lease.id, "value": f"{socket.gethostname()} pid {os.getpid()}", "tickets": self._tickets}
        while True:
            seconds = min(self._remaining(), LONG_POLL_SECONDS)
            path = f"/v1/locks?name_b64={quote_base64(self._key)}&wait={math.ceil(seconds * 1000)}ms"
            deadline = self._gateways.deadline() + seconds
            try:
                response = await self._gateways.request("POST", path, json=body, deadline=deadline, queued=False)
            except CheckFailedError as error:
                if "occupied_by" in error.facts and not self._has_warned:
                    _log.warning("the key %r exists without a lease, so its lock waits until it is deleted", self._key)
                    self._has_warned = True
                self.check_timeout()
            except RefusedError as error:
                if self._tickets == "required" and error.facts.get("field") == "name":
                    error.add_note("if no client of etcd uses this lock, set PLINTH_LOCK_TICKETS=0")
                raise
            else:
                lock = response.json()
                return _Acquired(int(lock["token"]), lock["owner"].encode(), optional_bytes(lock, "ticket"))


class LockView:
    """The properties of both clients' locks."""

    def __init__(self, holder: LockHolder) -> None:
        self._holder = holder

    @property
    def key(self) -> bytes:
        """The key that exists while the lock is held."""
        return self._holder.key

    @property
    def owner(self) -> bytes:
        """The key's value during this acquisition. `batch.check(lock.key, lock.owner)` fences a batch."""
        return self._holder.owner

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier holder."""
        return self._holder.token

    @property
    def held(self) -> bool:
        """False if the lock is known to be released or lost, or if no renewal has succeeded within the TTL."""
        return self._holder.lease.remaining() > 0
