"""A distributed lock: a key that is created only if absent, and attached to its holder's lease.

The key's value is random for each acquisition, so a former holder cannot release or pass for its successor.
The fencing token is the version of the commit that created the key. Each acquisition has read the previous
deletion, so tokens strictly increase. A `Ticket` excludes the clients of etcd, whose locks use other keys.
"""

import math
import time
import uuid
from typing import Final, Self

from plinth._core import reads
from plinth._core.commits import commit_batch
from plinth._core.gateways import Backoff, Gateways
from plinth._core.lease import LeaseHolder, is_lease_gone
from plinth._core.lock_ticket import Ticket
from plinth._core.transaction import Attempt
from plinth._encoding import Ttl, quote_base64, quote_key, range_query
from plinth._writes import single_delete, single_put
from plinth.errors import CheckFailedError, LockLostError, LockTimeoutError, RefusedError

LONG_POLL_SECONDS: Final = 4.0
# The polling interval of a user without the watch grant.
POLL_SECONDS: Final = 0.2


class LockHolder:
    """One acquisition of a lock."""

    def __init__(self, gateways: Gateways, ticket: Ticket, owner: bytes, token: int, lease: LeaseHolder) -> None:
        self._gateways = gateways
        self._ticket = ticket
        self.key = ticket.name
        self.owner = owner
        self.token = token
        self.lease = lease
        self._released = False
        # The lease would survive if someone deleted or overwrote the key.
        lease.still_needed = self._owns_key

    @classmethod
    async def acquire(cls, gateways: Gateways, key: bytes, ttl: Ttl, timeout: float | None) -> Self:
        until = math.inf if timeout is None else time.monotonic() + timeout
        owner = uuid.uuid4().hex.encode()
        waiter = _Waiter(gateways, key, until)
        while True:
            lease = await LeaseHolder.grant(gateways, ttl, keep_alive=True)
            holder = None
            try:
                ticket = Ticket(gateways, key, lease.id)
                if (token := await waiter.create_key(ticket, owner, lease)) is not None:
                    if not lease.remaining():
                        # The response was delayed, and the lock may have expired meanwhile.
                        await lease.renew()
                    ticket.check_exclusion()
                    holder = cls(gateways, ticket, owner, token, lease)
                    return holder
            except RefusedError as error:
                if not is_lease_gone(error):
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
        if self._ticket.written:
            batch.delete(self._ticket.key)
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
        return await reads.get(gateways, self.key) == self.owner

    def _lost(self) -> LockLostError:
        detail = f"the lock {self.key!r} with token {self.token} is no longer held"
        return LockLostError("lock_lost", detail, key=self.key)


class _Waiter:
    def __init__(self, gateways: Gateways, key: bytes, until: float) -> None:
        self._gateways = gateways
        self._key = key
        self._until = until
        self._may_watch = True
        self._backoff = Backoff(math.inf)

    def check_timeout(self) -> None:
        if time.monotonic() >= self._until:
            detail = f"timed out waiting for the lock {self._key!r}"
            raise LockTimeoutError("lock_timeout", detail, key=self._key) from None

    def _remaining(self) -> float:
        return max(self._until - time.monotonic(), 0)

    async def create_key(self, ticket: Ticket, owner: bytes, lease: LeaseHolder) -> int | None:
        """Waits for the lock and returns its token, or None if the lease or the place in the queue was lost."""
        while True:
            while blocker := await ticket.find_blocker():
                await self._wait_for_change(*blocker)
            if ticket.lost:
                return None

            batch = single_put(self._key, owner, expected=None, lease=lease)
            ticket.add_to(batch)
            try:
                commit = await commit_batch(self._gateways, batch)
            except CheckFailedError as taken:
                if taken.key == ticket.key:
                    return None
                # A waiter joins the queue first.
                if not ticket.deferred:
                    await self._wait_until_free(taken)
                if not lease.remaining():
                    return None
            else:
                return commit.version if await ticket.confirm() else None

    async def _wait_until_free(self, taken: CheckFailedError) -> None:
        self.check_timeout()
        # Every release wakes all waiters. Backing off after a lost race keeps a busy lock from flooding the cluster.
        await self._gateways.io.sleep(min(self._backoff.pause(taken), self._remaining()))
        while (owner := await reads.get(self._gateways, self._key)) is not None:
            # The gateway compares values, so a release between the read and this request is not missed.
            await self._poll(f"/v1/keys/{quote_key(self._key)}/watch?value_b64={quote_base64(owner)}")

    async def _wait_for_change(self, key: bytes, version: int) -> None:
        """Returns when the key has changed after the version, or earlier."""
        keys = range_query(key, key + b"\0")
        await self._poll(f"/v1/keys?{keys}&watch&after={version}")

    async def _poll(self, watch: str) -> None:
        self.check_timeout()
        if not self._may_watch:
            await self._gateways.io.sleep(min(self._remaining(), POLL_SECONDS))
            return

        seconds = min(self._remaining(), LONG_POLL_SECONDS)
        path, deadline = f"{watch}&wait={math.ceil(seconds * 1000)}ms", self._gateways.deadline() + seconds
        try:
            await self._gateways.request("GET", path, deadline=deadline, queued=False)
        except RefusedError as error:
            if error.code not in {"forbidden", "unauthenticated", "history_gone"}:
                raise
            self._may_watch = False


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
