"""Overwrites a fixed set of values at random, and shows where each storage's use of its disk settles.

A *turnover* writes as many bytes as are live. The history is short, so all further space is garbage or overhead. The
use rises and falls as value files are filled and removed, so the trial compares means: it fails if a storage takes
clearly more space in the last third of the turnovers than in the third before.

Run it in a network namespace of its own, as `make test-space` does.
"""

import argparse
import contextlib
import hashlib
import itertools
import json
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from absence.load import Load
from harness import CheckError, Cluster, Nodes, require

SMALLEST, LARGEST = 1_000, 10_000
HISTORY_MS = 1_000
# The pace is fixed, because the garbage that waits for its removal depends on it.
BYTES_PER_SECOND = 5_000_000
VALUES_PER_TRANSACTION = 100
CHECKED_VALUES = 500
# A storage still grows if it keeps more than this share of the bytes that are written.
TOLERATED_GROWTH = 0.1
# With less data, one value file of 32 MiB more or less would look like growth.
LEAST_MEGABYTES = 100
LEAST_TURNOVERS = 9


def growth(means: Sequence[float]) -> float:
    """Returns the growth per turnover at the end, given each turnover's mean use in multiples of the live data.

    >>> growth([1.5, 2.5, 3.0, 2.5, 2.0, 3.0, 2.0, 3.0, 2.5])
    0.0
    >>> growth([1.5, 2.0, 2.5, 2.75, 3.0, 3.25, 3.5, 3.75, 4.0])
    0.25
    """
    third = len(means) // 3
    return (fmean(means[-third:]) - fmean(means[-2 * third : -third])) / third


def allocated_bytes(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_blocks * 512
    return total


class Trial:
    def __init__(self, nodes: Nodes, megabytes: int) -> None:
        self.nodes, self.load = nodes, Load(nodes.cluster)
        # A key keeps the size of its value, so the live data is constant.
        count = megabytes * 2_000_000 // (SMALLEST + LARGEST)
        self.sizes = {f"space/{number:08}": random.randint(SMALLEST, LARGEST) for number in range(count)}
        self.keys = list(self.sizes)
        self.live = sum(len(key) + size for key, size in self.sizes.items())

    def write(self, keys: Sequence[str]) -> int:
        """Gives the keys new values in one transaction, at the fixed pace. Returns the bytes written."""
        began = time.monotonic()
        rows = {key: random.randbytes(self.sizes[key]).hex()[: self.sizes[key]] for key in keys}
        mutations = [{"set": {"key": key, "value": value}} for key, value in rows.items()]
        self.load.insist("POST", "/v1/transactions", json.dumps({"mutations": mutations}))
        self.load.digests |= {key: hashlib.sha256(value.encode()).digest() for key, value in rows.items()}

        written = sum(len(key) + len(value) for key, value in rows.items())
        time.sleep(max(0, began + written / BYTES_PER_SECOND - time.monotonic()))
        return written

    def use(self, node: int) -> float:
        """Returns the space that a node's storage takes, in multiples of the live data."""
        return sum(map(allocated_bytes, self.nodes.disk(node).glob("data/storage-*/"))) / self.live

    def turn_over(self) -> dict[str, list[float]]:
        """Writes one turnover. Returns each node's use after every transaction."""
        samples: dict[str, list[float]] = {name: [] for name in self.nodes.names}
        written = 0
        while written < self.live:
            written += self.write(random.sample(self.keys, VALUES_PER_TRANSACTION))
            for node, name in enumerate(self.nodes.names):
                samples[name].append(self.use(node))
        return samples

    def run(self, turnovers: int) -> None:
        self.nodes.cluster.run("config", "set", f"history_ms={HISTORY_MS}")
        for first in range(0, len(self.keys), VALUES_PER_TRANSACTION):
            self.write(self.keys[first : first + VALUES_PER_TRANSACTION])
        print(f"{len(self.keys)} keys hold {self.live / 1e6:.0f} MB. Each storage's use in multiples of that:")
        print("turnover", *(f"{name + ': end  mean  peak':>25}" for name in self.nodes.names))

        means: dict[str, list[float]] = {name: [] for name in self.nodes.names}
        for turnover in range(1, turnovers + 1):
            samples = self.turn_over()
            for name, uses in samples.items():
                means[name].append(fmean(uses))
            columns = (f"{uses[-1]:13.2f} {fmean(uses):5.2f} {max(uses):5.2f}" for uses in samples.values())
            print(f"{turnover:8}", *columns)

        for name, series in means.items():
            level = fmean(series[-(turnovers // 3) :])
            print(f"{name} ends at {level:.2f} times the live data, and changes by {growth(series):+.2f} per turnover")
            require(level >= 1, f"the storage of {name} is too small to hold a copy")
        growing = [name for name, series in means.items() if growth(series) > TOLERATED_GROWTH]
        require(not growing, f"the use of space still grows on {', '.join(growing)}")

        # Space that was freed wrongly would look like success. The keys are alike, so any of them are a fair sample.
        self.load.digests = dict(itertools.islice(self.load.digests.items(), CHECKED_VALUES))
        self.load.check()
        self.nodes.cluster.run("check")


def main() -> None:
    parser = argparse.ArgumentParser("space", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("plinth", type=Path, help="the executable")
    parser.add_argument("--megabytes", type=int, default=LEAST_MEGABYTES, help="the size of the live data")
    parser.add_argument("--turnovers", type=int, default=LEAST_TURNOVERS)
    arguments = parser.parse_args()
    if arguments.megabytes < LEAST_MEGABYTES or arguments.turnovers < LEAST_TURNOVERS:
        parser.error(f"a verdict needs at least {LEAST_MEGABYTES} megabytes and {LEAST_TURNOVERS} turnovers")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))

    directory = Path(tempfile.mkdtemp(prefix="plinth-space-"))
    nodes = Nodes(Cluster(arguments.plinth.resolve(), directory / "cluster"), "--memory=512MiB")
    for node in range(nodes.cluster.nodes):
        nodes.disk(node).mkdir()

    try:
        with nodes.up():
            Trial(nodes, arguments.megabytes).run(arguments.turnovers)
    except (CheckError, OSError) as error:
        sys.exit(f"FAIL: {error}\nThe nodes' logs and data are in {directory}.")
    shutil.rmtree(directory)
    print("PASS")


if __name__ == "__main__":
    main()
