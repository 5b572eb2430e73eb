"""Flips single bytes of live values on every replica, and has a read or `plinth check` start their repair.

No replica stays intact, so none can be rebuilt as a whole. Every key keeps one or two good copies.
"""

import contextlib
import os
import random
import re
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import harness
from harness.background import beside

from .cluster import VALUE_FILES, Cluster
from .healing import HEALED_WITHIN, LIGHT_LOAD, POLL_INTERVAL, Healing, await_sync
from .workload import PREFIX, Range, State, loading

KEYS = 200
DAMAGED_KEYS = 12
PADDING = 2_000
# Value files are not compressed, so an intact value can be found without knowing their format.
INTACT = re.compile(rb"<(\d{4})>v{%d}" % PADDING)

# A node, and the number of a value.
Copy = tuple[str, int]


def value(number: int) -> str:
    return f"<{number:04}>" + "v" * PADDING


def choose_damage(nodes: Sequence[str], dice: random.Random) -> set[Copy]:
    """Chooses copies on every node, but never all copies of one value."""
    damage: set[Copy] = set()
    for turn, number in enumerate(dice.sample(range(KEYS), DAMAGED_KEYS)):
        damage |= {(nodes[(turn + step) % len(nodes)], number) for step in range(dice.randrange(1, len(nodes)))}
    return damage


def find_intact(directory: Path) -> Iterator[tuple[Copy, Path, int]]:
    """Yields each intact copy in a cluster's value files, with its file and the offset at which it ends."""
    for path in directory.glob(VALUE_FILES):
        node = path.relative_to(directory).parts[0]
        with contextlib.suppress(FileNotFoundError):
            for record in INTACT.finditer(path.read_bytes()):
                yield (node, int(record[1])), path, record.end()


def missing(directory: Path, copies: Iterable[Copy]) -> set[Copy]:
    """Returns the copies that no value file has intact."""
    return set(copies) - {copy for copy, _, _ in find_intact(directory)}


def flip_bytes(directory: Path, damage: set[Copy], dice: random.Random) -> None:
    """Durably changes one byte of each copy."""
    for copy, path, end in find_intact(directory):
        if copy in damage:
            with path.open("r+b", buffering=0) as file:
                file.seek(end - dice.randint(1, PADDING))
                file.write(b"#")
                os.fsync(file.fileno())


@dataclass(frozen=True)
class Repair(Healing):
    kind = "repair"

    damage: set[Copy]

    def await_end(self, cluster: Cluster, rows: State) -> None:
        def is_repaired() -> bool:
            return cluster.attempt("check").returncode == 0 and not missing(cluster.directory, self.damage)

        harness.wait_for("every damaged value is repaired", is_repaired, HEALED_WITHIN, 0.5)


def damage_values(cluster: Cluster, name: str, dice: random.Random) -> tuple[list[Range], Repair]:
    """Stores values in a new cluster, damages some, and waits until all are repaired."""
    cluster.await_redundancy()
    prefix = f"{PREFIX}{name}-damaged/"
    stored = {f"{prefix}{number:04}": value(number) for number in range(KEYS)}
    cluster.store(stored)

    damage = choose_damage(cluster.names, dice)
    starts_by_read = dice.random() < 0.5
    left = damage
    steps: list[float] = []

    def provoke(ending: threading.Event) -> None:
        # A storage serves recent values from memory at first, so one attempt may meet no damage.
        # A read reaches only one replica, so the check takes over after the first repair.
        while not ending.wait(0.3):
            if starts_by_read and not steps:
                rows = cluster.rows(prefix, f"{prefix[:-1]}0")
                harness.require(rows == stored, "a list of keys with damaged copies is wrong")
            else:
                cluster.attempt("check")

    def all_are_repaired() -> bool:
        nonlocal left
        raise_errors()
        still_missing = missing(cluster.directory, left)
        if still_missing != left:
            steps.append(time.monotonic())
        left = still_missing
        return not left

    with loading(cluster, name, LIGHT_LOAD, dice) as ranges:
        harness.wait_for("the values are in files", lambda: not missing(cluster.directory, damage), HEALED_WITHIN)
        flip_bytes(cluster.directory, damage, dice)
        began = time.monotonic()

        fault = f"{len(damage)} damaged records, found by {'a read' if starts_by_read else 'the check'}"
        with beside(provoke) as raise_errors:
            harness.wait_for(f"the cluster repairs {fault},", all_are_repaired, HEALED_WITHIN, POLL_INTERVAL)
        # The rows that point to the new records become durable after the records.
        await_sync(cluster)
    return [*ranges, Range(prefix, stored)], Repair(fault, began, steps, damage)
