"""Writers that use whichever cluster accepts their writes, and record each acknowledgement."""

import base64
import contextlib
import functools
import itertools
import json
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from harness import connect, exchange, require, wait_for
from harness.background import beside
from harness.sites import NO_RESPONSE, Site, Sites

from . import contents

WRITERS = 4
PREFIX = "ledger/"
# Every write also adds 1 to this key, which shows a write that was applied twice or in part.
COUNTER = "writes"
# The pause after each request. It keeps Python's share of the processors small, and limits the precision of a pause.
PAUSE_SECONDS = 0.05
REQUEST_SECONDS = 2
# A write fails if no cluster has accepted it for this long.
OUTAGE_SECONDS = 120


@dataclass(frozen=True)
class Write:
    key: str
    version: int
    site: str  # the name of the cluster that has acknowledged it
    acknowledged_at: float


class Writer:
    """Keeps to one gateway until that fails, and then tries the two clusters in turn."""

    def __init__(self, sites: Sites, number: int) -> None:
        both = sites.primary, sites.standby
        gateways = [(site.name, site.gateway_ports[node]) for node in range(sites.primary.nodes) for site in both]
        self._gateways = itertools.islice(itertools.cycle(gateways), number * len(both), None)
        self._site, port = next(self._gateways)
        self._connection = connect(port, REQUEST_SECONDS)

    def write(self, key: str) -> Write:
        """Repeats a transaction until it is acknowledged. Its idempotency key must hold in both clusters."""
        mutations = [{"set": {"key": key, "value": key}}, {"add": {"key": COUNTER, "operand": 1}}]
        body = json.dumps({"mutations": mutations, "idempotency_id": key})

        deadline = time.monotonic() + OUTAGE_SECONDS
        while True:
            try:
                response = exchange(self._connection, "POST", "/v1/transactions", body)
            except NO_RESPONSE as error:
                failure = repr(error)
            else:
                document = response.json()
                if response.status < 300:
                    return Write(key, int(document["version"]), self._site, time.monotonic())
                failure = str(document)
                require(document["retryable"], f"{self._site} has refused {key} for good: {failure}")
            require(time.monotonic() < deadline, f"no cluster accepts {key}; the last error is {failure}")

            self.close()
            self._site, port = next(self._gateways)
            self._connection = connect(port, REQUEST_SECONDS)
            time.sleep(PAUSE_SECONDS)

    def close(self) -> None:
        self._connection.close()


class Ledger:
    """The acknowledged writes that the primary must have."""

    def __init__(self, sites: Sites) -> None:
        self.writes: list[Write] = []
        self._sites = sites
        self._numbers = [itertools.count() for _ in range(WRITERS)]
        self._lock = threading.Lock()
        # The highest version that any cluster has acknowledged, even for a write that was lost afterwards.
        self._newest = 0

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Runs the writers from before a block until after it. No write has an unknown outcome then."""
        with beside(*(functools.partial(self._run, number) for number in range(WRITERS))) as raise_errors:
            self._advance(raise_errors)
            yield
            self._advance(raise_errors)

    def _run(self, number: int, ending: threading.Event) -> None:
        with contextlib.closing(Writer(self._sites, number)) as writer:
            while not ending.wait(PAUSE_SECONDS):
                earlier = self._newest
                write = writer.write(f"{PREFIX}{number}/{next(self._numbers[number]):08}")
                require(write.version > earlier, f"versions have gone back: {write} began after version {earlier}")

                with self._lock:
                    self._newest = max(self._newest, write.version)
                    self.writes.append(write)

    def _advance(self, raise_errors: Callable[[], None], writes: int = 200) -> None:
        goal = len(self.writes) + writes

        def has_advanced() -> bool:
            raise_errors()
            return len(self.writes) >= goal

        wait_for("the writers continue", has_advanced, 2 * OUTAGE_SECONDS)

    def pause_at(self, began: float, successor: Site) -> float:
        """Returns the longest time without an acknowledgement, from `began` until the successor's first one."""
        times = sorted(write.acknowledged_at for write in self.writes)
        resumed = [it.acknowledged_at for it in self.writes if it.site == successor.name and it.acknowledged_at > began]
        require(resumed, f"{successor.name} has acknowledged no write since its promotion")

        first = min(resumed)
        return max(after - before for before, after in itertools.pairwise(times) if began < after <= first)

    def remove_after(self, version: int, replaced: Site) -> list[Write]:
        """Removes and returns the writes that a forced promotion at `version` has lost. The writers must be stopped."""
        lost = [write for write in self.writes if write.site == replaced.name and write.version > version]
        removed = set(lost)
        self.writes = [write for write in self.writes if write not in removed]
        return lost

    def check(self, site: Site) -> None:
        """Checks that a cluster has exactly these writes, each once and at its version. The writers must be stopped."""
        contents.require_equal(f"the ledger at {site.name}", stored(site), expected(self.writes))

        value = contents.read(site, {"prefix": COUNTER})[COUNTER]["value"]
        count = int.from_bytes(value.encode() if isinstance(value, str) else base64.b64decode(value["b64"]), "little")
        require(count == len(self.writes), f"{site.name} has counted {len(self.writes)} writes as {count}")


def stored(site: Site) -> dict[str, tuple[str, int]]:
    """Returns the value and the version of each of the ledger's keys in a cluster."""
    return {
        key: (row["value"], int(row["mod_version"])) for key, row in contents.read(site, {"prefix": PREFIX}).items()
    }


def expected(writes: list[Write]) -> dict[str, tuple[str, int]]:
    return {write.key: (write.key, write.version) for write in writes}
