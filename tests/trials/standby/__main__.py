"""Runs a primary and its standby, of three nodes each and with default settings, beside an S3 server.

1. Fills the primary, and starts its backup and the standby.
2. Measures the standby's lag at a third of the primary's maximum rate of puts.
3. Switches to the standby and back, beside writers that keep a ledger.
4. Kills the primary, promotes the standby by force, and lets the former primary follow it.

A broken guarantee fails the trial. A missed target of speed is only printed, because it depends on the machine.
"""

import argparse
import contextlib
import json
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from harness import CheckError, require, s3, wait_for
from harness.sites import Site, Sites

from . import contents, ledger, refusals
from .contents import Sample
from .lag import Lag

VALUE_BYTES = 100
MAXIMUM_RATE_SECONDS = 5
# The targets, in seconds.
LAG_TARGET, PAUSE_TARGET, PROMOTION_TARGET = 5, 15, 10


def against(seconds: float, target: float) -> str:
    return f"{seconds:.1f} s (target: under {target} s{'' if seconds < target else ', MISSED'})"


def report(figure: str) -> None:
    print(f"   {figure}")


class Trial:
    def __init__(self, sites: Sites, keys: int) -> None:
        self.sites, self.keys = sites, keys
        self.ledger = ledger.Ledger(sites)

    def bench(self, *flags: str) -> Any:
        shape = f"--keys={self.keys}", f"--value-size={VALUE_BYTES}", "--get=0", "--put=1"
        return json.loads(self.sites.primary.run("bench", "--json", "--overwrite", *shape, *flags))

    def load(self) -> None:
        print("1. load")
        report(f"filled {self.keys} keys of {VALUE_BYTES} bytes in {self.bench('--fill-only')['seconds']:.1f} s")

        began = time.monotonic()
        self.sites.start_backup()
        report(f"the backup had its snapshot after {time.monotonic() - began:.1f} s")

        began = time.monotonic()
        self.sites.start_standby()
        report(f"the standby started and loaded in {time.monotonic() - began:.1f} s")

        self.sites.await_standby()
        self.check_roles()

    def measure_lag(self, seconds: float) -> None:
        print("2. lag")
        maximum = self.bench(f"--duration={MAXIMUM_RATE_SECONDS}")["per_second"]
        began = time.monotonic()
        self.sites.await_standby()
        report(f"at most {maximum:.0f} puts a second; the standby had them {time.monotonic() - began:.1f} s later")

        lag = Lag(self.sites)
        with lag.measuring():
            load = self.bench(f"--rate={maximum / 3}", f"--duration={seconds}")
        report(f"{load['per_second']:.0f} puts a second for {seconds:g} s, and {load['failed']} failures")

        for name, samples in ("behind_ms", lag.reported), ("from a write to a stale read of it", lag.observed()):
            report(f"{name}: median {statistics.median(samples):.1f} s, maximum {against(max(samples), LAG_TARGET)}")

    def switch(self, sample: Sample) -> None:
        print(f"3. planned switch from {self.sites.primary.name} to {self.sites.standby.name}")
        with self.ledger.writing():
            began = time.monotonic()
            self.sites.promote()
            promoted = time.monotonic()
            self.sites.await_standby()
            followed = time.monotonic()

        report(f"`plinth promote` took {promoted - began:.1f} s")
        report(f"writes paused for {against(self.ledger.pause_at(began, self.sites.primary), PAUSE_TARGET)}")
        report(f"{self.sites.standby.name} followed again {followed - promoted:.1f} s after the promotion")
        self.check_both(sample)

    def force(self, sample: Sample) -> list[ledger.Write]:
        """Returns the acknowledged writes that are lost."""
        former, successor = self.sites.primary, self.sites.standby
        print(f"4. forced promotion of {successor.name}, after kill -9 of {former.name}")
        with self.ledger.writing():
            former.kill()
            began = time.monotonic()
            output = self.sites.promote("--force")
            seconds = time.monotonic() - began

        for line in output.splitlines():
            report(f"> {line}")
        report(f"`plinth promote --force` took {against(seconds, PROMOTION_TARGET)}")
        report(f"writes paused for {self.ledger.pause_at(began, successor):.1f} s")

        # The promotion may still find segments after the command's report, and then loses less.
        reported = [int(version) for version in re.findall(r"\(version (\d+)\)", output)]
        kept = successor.promoted_at()
        require(reported, "`plinth promote --force` has not reported after which version commits may be lost")
        require(max(reported) <= kept, f"the command has reported version {max(reported)}, but kept only {kept}")

        # The survivors are a consistent prefix if they are exactly the writes up to that version.
        lost = self.ledger.remove_after(kept, former)
        self.check(successor, sample)
        span = max(it.acknowledged_at for it in lost) - min(it.acknowledged_at for it in lost) if lost else 0
        report(f"lost {len(lost)} acknowledged writes of {span:.1f} s: all after version {kept}, and none before it")
        return lost

    def bring_back(self, sample: Sample, lost: list[ledger.Write]) -> None:
        former = self.sites.standby
        with self.ledger.writing():
            responses, seconds = refusals.restart_replaced(former)
            report(f"{former.name} restarted, refused all {responses} writes, and was a standby after {seconds:.1f} s")

            # The operator can save the lost writes until the demotion.
            expected, stored = ledger.expected(lost), ledger.stored(former)
            contents.require_equal(f"the lost writes at {former.name}", {k: stored.get(k) for k in expected}, expected)

            began = time.monotonic()
            former.run("demote")
            self.sites.await_standby()
            report(f"{former.name} followed {time.monotonic() - began:.1f} s after `plinth demote`")

        former.await_ready()
        self.check_both(sample)

    def check_roles(self) -> None:
        self.sites.await_attachment()
        wait_for(f"/primary passes at {self.sites.primary.name}", self.sites.primary.is_primary)
        refusals.check_standby(self.sites.standby)

    def check(self, site: Site, sample: Sample) -> int:
        """Compares a cluster with the ledger and the sample, and returns its number of keys."""
        self.ledger.check(site)
        sample.check(site)

        # The other two keys are the ledger's counter and the marker.
        found, expected = contents.count(site, self.keys), self.keys + len(self.ledger.writes) + 2
        require(found == expected, f"{site.name} has {found} keys instead of {expected}")
        return found

    def check_both(self, sample: Sample) -> None:
        self.check(self.sites.primary, sample)
        self.sites.await_standby()
        keys = self.check(self.sites.standby, sample)
        self.check_roles()

        writes, sampled = len(self.ledger.writes), len(sample.rows)
        report(f"both have {keys} keys, with the versions of all {writes} writes and of {sampled} sampled keys")

    def run(self, seconds: float) -> None:
        self.load()
        self.measure_lag(seconds)

        sample = Sample.take(self.sites.primary, self.keys)
        for _ in range(2):
            self.switch(sample)

        lost = self.force(sample)
        self.bring_back(sample, lost)


def main() -> None:
    parser = argparse.ArgumentParser("standby", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("plinth", type=Path, help="the executable")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--seconds", type=float, default=30, help="how long the lag is measured")
    parser.add_argument("--s3", type=Path, default=s3.PROGRAMS, help="the directory with minio or s3s-fs")
    parser.add_argument("--keep", type=Path, help="a new directory that keeps the data and the logs afterwards")
    arguments = parser.parse_args()
    if arguments.keys < 1 or arguments.seconds < 1:
        parser.error("--keys and --seconds must be at least 1")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))

    began = time.monotonic()
    try:
        if arguments.keep:
            arguments.keep.mkdir(parents=True)
        with contextlib.nullcontext(arguments.keep) if arguments.keep else tempfile.TemporaryDirectory() as directory:
            sites = Sites(arguments.plinth, arguments.s3, Path(directory).resolve())
            with sites.up():
                Trial(sites, arguments.keys).run(arguments.seconds)
    except (CheckError, OSError, subprocess.TimeoutExpired) as error:
        sys.exit(f"FAIL: {error}")
    print(f"PASS in {time.monotonic() - began:.0f} s")


if __name__ == "__main__":
    main()
