"""Fills the disk until writes are refused, and deletes enough keys that they must resume.

Four of every five values are deleted. The others lie between them, so no value file is freed without a move. A file
of another program takes most of the disk, because its allocation costs no time and adds nothing to the trace.
"""

import math
import os
import random
import shutil
import time
from dataclasses import dataclass

import harness

from .cluster import UNANSWERED, Cluster
from .healing import HEALED_WITHIN, LIGHT_LOAD, POLL_INTERVAL, Healing, await_sync
from .workload import LARGEST, PREFIX, Range, State, loading

MIB = 1 << 20
# The smallest disk that three nodes may share. A larger one has a larger reserve, and would need more data.
DISK_BYTES = 2 << 30
# Writes resume once the free space is this many times the reserve.
RESUMING = 1.25
# The deletion frees this much more than writes need, since a restart and the last value files take space too.
MARGIN = 120 * MIB
# The free space for each node when the disk is at its fullest.
LEAST_FREE = 24 * MIB
# The values of one transaction.
DELETED, KEPT = 16, 4
# The logs have returned their space once none has become free for this many seconds.
SETTLED_AFTER = 2


def reserve(cluster: Cluster) -> int:
    return shutil.disk_usage(cluster.directory).total // 10


def free_space(cluster: Cluster) -> int:
    return shutil.disk_usage(cluster.directory).free


def probe(cluster: Cluster, value: str = "probe") -> int:
    """Returns the status of a write."""
    return cluster.request("PUT", "/v1/keys/probe", value)[0]


def has_resumed(cluster: Cluster) -> bool:
    # A new director admits writes until it learns of the full disk, so a write alone shows nothing.
    value = str(time.monotonic())
    if free_space(cluster) <= reserve(cluster) or probe(cluster, value) >= 300:
        return False
    return cluster.request("GET", "/v1/keys/probe")[1].get("value") == value


def delete(cluster: Cluster, doomed: Range) -> None:
    def is_deleted() -> bool:
        doomed.clear(cluster)
        return any(change.acknowledged < math.inf for change in doomed.changes)

    harness.wait_for("a deletion works on the full disk", is_deleted, HEALED_WITHIN, ignoring=UNANSWERED)


@dataclass(frozen=True)
class Shortage(Healing):
    kind = "reserve"

    deleted: str  # the prefix

    def remaining(self, rows: State) -> State:
        return {key: value for key, value in rows.items() if not key.startswith(self.deleted)}

    def await_end(self, cluster: Cluster, rows: State) -> None:
        # The cut may have come before the deletion was acknowledged. Its client would then repeat it.
        if len(self.remaining(rows)) < len(rows):
            delete(cluster, Range(self.deleted))
        harness.wait_for("writes resume", lambda: has_resumed(cluster), HEALED_WITHIN, ignoring=UNANSWERED)


def store_interleaved(cluster: Cluster, doomed: Range, kept: Range, freed: float, dice: random.Random) -> None:
    """Stores values until the doomed ones take `freed` bytes on all nodes together, and waits until files have them."""
    transactions = math.ceil(freed / (cluster.nodes * DELETED * LARGEST))
    for _ in range(transactions):
        rows: State = {}
        for owner in [doomed] * DELETED + [kept] * KEPT:
            key = f"{owner.prefix}{len(owner.before):06}"
            rows[key] = owner.before[key] = dice.randbytes(LARGEST // 2).hex()
        cluster.store(rows)

    def are_in_files() -> bool:
        probe(cluster)
        stored = sum(path.stat().st_size for path in cluster.value_files())
        return stored >= cluster.nodes * transactions * (DELETED + KEPT) * LARGEST

    harness.wait_for("the values are in files", are_in_files, HEALED_WITHIN, ignoring=UNANSWERED)


def take_space(cluster: Cluster, left: int) -> int:
    """Durably extends the other program's file until only `left` bytes are free. Returns the bytes that it took."""
    excess = max(0, free_space(cluster) - left)
    if excess:
        with (cluster.directory.parent / "other-program").open("ab") as file:
            os.posix_fallocate(file.fileno(), file.tell(), excess)
            os.fsync(file.fileno())
    return excess


def fill_until_refused(cluster: Cluster, left: int) -> None:
    """Keeps taking the space that the logs return, so that only the deletion can let writes resume."""
    taken_at = time.monotonic()

    def is_full() -> bool:
        nonlocal taken_at
        if take_space(cluster, left) > 4 * MIB:
            taken_at = time.monotonic()
        return probe(cluster) == 507 and time.monotonic() > taken_at + SETTLED_AFTER

    harness.wait_for("writes are refused", is_full, HEALED_WITHIN, ignoring=UNANSWERED)


def exhaust_space(cluster: Cluster, name: str, dice: random.Random) -> tuple[list[Range], Shortage]:
    """Fills the disk of a new cluster, deletes keys, and waits until writes resume."""
    cluster.await_redundancy()
    just_full = reserve(cluster) * 9 // 10
    left = dice.choice([just_full, reserve(cluster) // 2, cluster.nodes * LEAST_FREE])
    doomed, kept = Range(f"{PREFIX}{name}-deleted/"), Range(f"{PREFIX}{name}-kept/")
    store_interleaved(cluster, doomed, kept, RESUMING * reserve(cluster) - left + MARGIN, dice)

    fill_until_refused(cluster, just_full)
    take_space(cluster, left)
    fault = f"{free_space(cluster) // MIB} MiB free"
    filled = set(cluster.value_files())
    known = filled
    steps: list[float] = []

    def is_freed() -> bool:
        nonlocal known
        files = set(cluster.value_files())
        if files != known:
            steps.append(time.monotonic())
        known = files
        return bool(filled - files) and has_resumed(cluster)

    with loading(cluster, name, LIGHT_LOAD, dice) as ranges:
        began = time.monotonic()
        delete(cluster, doomed)
        expectation = f"value files are removed and writes resume, after a deletion with {fault},"
        harness.wait_for(expectation, is_freed, HEALED_WITHIN, POLL_INTERVAL, UNANSWERED)
        # The file system makes a removal durable only with a later sync.
        await_sync(cluster)
    return [*ranges, doomed, kept], Shortage(fault, began, steps, doomed.prefix)
