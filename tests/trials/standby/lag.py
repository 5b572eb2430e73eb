"""Measures a standby's lag in two ways: as it reports it, and as a client observes it."""

import bisect
import contextlib
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass

from harness import require, wait_for
from harness.background import beside
from harness.sites import MARKER, TIMEOUT_SECONDS, Sites

# Neither period divides the interval between uploads, so the samples fall on all its phases.
WRITE_SECONDS, REPORT_SECONDS = 0.23, 0.47
READ_SECONDS = 0.1


@dataclass(frozen=True)
class Read:
    """A stale read of the probe's key at the standby."""

    at: float
    version: int  # of the primary's state that the standby claims to have
    mod_version: int


class Lag:
    """Overwrites one key at the primary, and polls it at the standby, which must have the key already."""

    def __init__(self, sites: Sites) -> None:
        self.reported: list[float] = []  # `behind_ms`, in seconds
        self._sites = sites
        self._writes: list[tuple[float, int]] = []  # the time of the acknowledgement, and the version
        self._reads: list[Read] = []

    @contextlib.contextmanager
    def measuring(self) -> Iterator[None]:
        """Takes samples during a block, and then waits until the standby shows the last write."""
        with beside(self._read) as raise_errors:
            with beside(self._write, self._ask):
                yield

            def shows_last_write() -> bool:
                raise_errors()
                return bool(self._reads) and self._reads[-1].mod_version >= self._writes[-1][1]

            wait_for("the standby shows the last write", shows_last_write, TIMEOUT_SECONDS)
        self._check_reads()

    def observed(self) -> list[float]:
        """Returns the time from each write's acknowledgement until a read showed it or a later one."""
        shown = [read.mod_version for read in self._reads]
        return [max(0, self._reads[bisect.bisect_left(shown, version)].at - at) for at, version in self._writes]

    def _write(self, ending: threading.Event) -> None:
        while not ending.wait(WRITE_SECONDS):
            version = self._sites.primary.put(MARKER, str(len(self._writes)))
            self._writes.append((time.monotonic(), version))

    def _ask(self, ending: threading.Event) -> None:
        while not ending.wait(REPORT_SECONDS):
            self.reported.append(self._sites.standby.standby()["behind_ms"] / 1000)

    def _read(self, ending: threading.Event) -> None:
        while not ending.wait(READ_SECONDS):
            row = self._sites.standby.insist("GET", f"/v1/keys/{MARKER}", consistency="stale")
            self._reads.append(Read(time.monotonic(), int(row["version"]), int(row["mod_version"])))

    def _check_reads(self) -> None:
        """Checks that the standby never went back, and that each read had the state of the version that it named."""
        previous = 0
        for read in self._reads:
            require(read.version >= previous, f"the standby has gone back from version {previous}: {read}")
            require(read.mod_version <= read.version, f"the standby has shown a write above its version: {read}")
            missed = [version for _, version in self._writes if read.mod_version < version <= read.version]
            require(not missed, f"the standby has not shown the writes {missed}: {read}")
            previous = read.version
