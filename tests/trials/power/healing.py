"""The common part of the faults that a cluster must overcome by itself, even if its power is cut meanwhile."""

import contextlib
import random
import time
import uuid
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar

import harness

from .cluster import Cluster
from .value_files import AIM
from .workload import Mix, State

# A light load runs meanwhile, so that a cut has recent commits to lose and still meets the cluster's own writes.
LIGHT_LOAD = Mix(smallest=10, interval=0.1)
HEALED_WITHIN = 45
POLL_INTERVAL = 0.05


def await_flush(cluster: Cluster) -> None:
    """Stores a new value, and waits until a value file on every node has it."""
    value = uuid.uuid4().hex * 32
    # A file's time comes from a coarser clock. The older files are many, and need not be read.
    since = time.time() - 1
    cluster.store({"flushed": value})

    def is_everywhere() -> bool:
        nodes = set()
        for path in cluster.value_files():
            with contextlib.suppress(FileNotFoundError):
                if path.stat().st_mtime >= since and value.encode() in path.read_bytes():
                    nodes.add(path.relative_to(cluster.directory).parts[0])
        return len(nodes) == cluster.nodes

    harness.wait_for("every storage flushes", is_everywhere, HEALED_WITHIN, POLL_INTERVAL)


def await_sync(cluster: Cluster) -> None:
    """Waits until every storage has synced its earlier work. A flush has ended once the next one has begun."""
    await_flush(cluster)
    await_flush(cluster)


@dataclass(frozen=True)
class Healing(ABC):
    """The part of a recording in which the cluster overcomes a fault. It ends the recording."""

    kind: ClassVar[str]

    fault: str  # for the report
    began: float
    steps: list[float]  # the times at which the files showed progress

    def choose_period(self, dice: random.Random) -> tuple[float, float]:
        moment = dice.choice(self.steps)
        return moment - AIM, moment + AIM

    def remaining(self, rows: State) -> State:
        """Returns the rows that must be there after `await_end`."""
        return rows

    @abstractmethod
    def await_end(self, cluster: Cluster, rows: State) -> None:
        """Waits until a cluster that has these rows after a cut has overcome the fault. Raises `CheckError` if not."""
