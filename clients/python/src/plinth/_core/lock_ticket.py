"""Takes part in the queue that etcd's clients form below `NAME/`.

A client of etcd waits for every older key with that prefix, so a ticket there keeps later ones out. Its holder in turn
waits for etcd's older contenders. Tickets do not wait for each other: the key `NAME` decides among Plinth's clients, so
that a waiter that has died delays none of them.
"""

import logging
import os
import socket
import uuid
from typing import Final

from plinth._core.commits import commit_batch
from plinth._core.gateways import Gateways
from plinth._encoding import from_json, quote_key
from plinth._writes import Batch, single_put
from plinth.errors import RefusedError

# A longer name gets no ticket, because that could exceed the limits on keys and URLs.
MAX_NAME_BYTES: Final = 1_000

_log: Final = logging.getLogger("plinth")
_logged_obstacles: Final[set[str]] = set()


class Ticket:
    """One lease's place in the queue of a lock."""

    def __init__(self, gateways: Gateways, name: bytes, lease: str) -> None:
        self._gateways = gateways
        self.name = name
        self._lease = lease
        self.key = name + b"/plinth-lock-" + uuid.uuid4().hex.encode()
        self._label = f"{socket.gethostname()} pid {os.getpid()}"
        self.written = False
        self.lost = False
        """True if the ticket was written but is no longer listed, so that the caller must begin again."""
        self.deferred = False
        """True if the lock seems free, so that one commit writes both its key and the ticket."""
        # A binary name is usually a tuple, and a ticket would be an invalid key among its neighbours.
        is_text = len(name) <= MAX_NAME_BYTES and all(byte >= ord(" ") for byte in name)
        is_enabled = os.environ.get("PLINTH_LOCK_TICKETS") != "0"
        self._may_be_blocked = is_enabled and is_text
        self._obstacle = "its name is binary or too long" if is_enabled and not is_text else None

    def check_exclusion(self) -> None:
        """Warns if the acquired lock has no ticket, once per process and cause. Raises if tickets are required."""
        if self.written or not self._obstacle:
            return
        problem = f"the lock {self.name!r} does not exclude etcd's clients, because {self._obstacle}"
        if os.environ.get("PLINTH_LOCK_TICKETS") == "required":
            raise RefusedError("invalid_request", problem, key=self.name)

        if self._obstacle not in _logged_obstacles:
            _logged_obstacles.add(self._obstacle)
            _log.warning("%s", problem)

    async def find_blocker(self) -> tuple[bytes, int] | None:
        """Joins the queue unless its prefix holds a program's data.

        Returns the key of the last client of etcd that is ahead, with a version at which it existed.
        """
        # The commit with the deferred write has lost a race.
        if self.deferred:
            await self._join()

        while self._may_be_blocked:
            try:
                queue = (await self._gateways.request("GET", f"/v1/leases?lock={quote_key(self.name)}")).json()
            except RefusedError as error:
                if error.code == "method_not_allowed":
                    self._obstacle = "the gateway is older than release 0.3.0"
                    break
                raise
            self._obstacle = "its name is also a folder of other keys" if queue.get("prefix_has_data") else None
            if not self.written and not queue.get("prefix_has_data"):
                if not queue["leases"]:
                    self.deferred = True
                    break
                await self._join()
                continue

            blocker = None
            for contender in queue["leases"]:
                keys = [from_json(key) for key in contender["keys"]]
                if self.key in keys:
                    break
                # One that only waits for ordinary data counts too: it gets the lock once that is deleted.
                if contender["api"] == "etcd":
                    blocker = keys[-1], int(queue["version"])
            else:
                self.lost = self.written
            self._may_be_blocked = blocker is not None or not self.written
            return None if self.lost else blocker
        return None

    def add_to(self, batch: Batch) -> None:
        """Completes the batch that creates the lock's key. Call `confirm` after its commit."""
        if self.deferred:
            batch.put(self.key, self._label, lease=self._lease)
        elif self.written:
            batch.check(self.key, self._label)

    async def confirm(self) -> bool:
        """Returns false if a client of etcd has arrived just before a deferred write."""
        if not self.deferred:
            return True
        self.written, self.deferred = True, False
        return await self.find_blocker() is None and not self.lost

    async def _join(self) -> None:
        await commit_batch(self._gateways, single_put(self.key, self._label, expected=..., lease=self._lease))
        self.written, self.deferred = True, False
