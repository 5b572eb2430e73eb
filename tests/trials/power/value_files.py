"""A load under which the storages fill value files, move the live values out of them, and remove them."""

import random
import time
from dataclasses import dataclass
from pathlib import Path

import harness

from .cluster import Cluster
from .workload import Mix, Range, loading

# A file stays as long as the history of its values.
HISTORY_MS = 1_000
# About 4 MB/s, so a file of 32 MiB fills in eight seconds. Each gets some ten values that are never replaced.
OVERWRITES = Mix(put=0, equal=20, append=1, clear=0, smallest=20_000, interval=0.2)
REMOVED_WITHIN = 90
POLL_INTERVAL = 0.02
# A cut that is aimed at the creation or removal of a file is at most this many seconds away from it.
AIM = 0.2


@dataclass(frozen=True)
class Turnover:
    """The times at which value files appeared and disappeared. A storage's first move also creates a file."""

    began: float
    created: list[float]
    removed: list[float]  # only of files that this load has filled, whose live values must have been moved

    def choose_period(self, dice: random.Random) -> tuple[float, float]:
        moment = dice.choice(dice.choice([self.created, self.removed]))
        return moment - AIM, moment + AIM

    def removed_before(self, cut: float) -> int:
        return sum(moment < cut for moment in self.removed)


def turn_over(cluster: Cluster, name: str, dice: random.Random) -> tuple[list[Range], Turnover]:
    """Overwrites values until each node has removed a file of them. The history stays short for the cluster's life."""
    cluster.run("config", "set", f"history_ms={HISTORY_MS}")

    turnover = Turnover(time.monotonic(), [], [])
    earlier = set(cluster.value_files())
    known: set[Path] = set()
    nodes: set[str] = set()

    def all_have_removed() -> bool:
        nonlocal known
        files, now = set(cluster.value_files()) - earlier, time.monotonic()
        turnover.created.extend(now for _ in files - known)
        turnover.removed.extend(now for _ in known - files)
        nodes.update(path.relative_to(cluster.directory).parts[0] for path in known - files)
        known = files
        return len(nodes) == cluster.nodes

    with loading(cluster, name, OVERWRITES, dice) as ranges:
        harness.wait_for("every node removes a value file", all_have_removed, REMOVED_WITHIN, POLL_INTERVAL)
        # The file system makes a removal durable only with a later sync.
        time.sleep(1)
    return ranges, turnover
