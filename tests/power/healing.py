"""The common part of the faults that a cluster must overcome by itself, even if its power is cut meanwhile."""

import random
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar

from .cluster import Cluster
from .value_files import AIM
from .workload import Mix, State

# A light load runs meanwhile, so that a cut has recent commits to lose and still meets the cluster's own writes.
LIGHT_LOAD = Mix(smallest=10, interval=0.1)
HEALED_WITHIN = 45
POLL_INTERVAL = 0.05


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
