"""A log that falls behind before a power cut, and the disk that may be lost with that cut."""

import random
from collections.abc import Sequence
from dataclasses import dataclass

from .check import acknowledged
from .workload import Range

# The share of the rounds with a lagging log in which a node also loses its disk.
LOST_DISKS = 0.5
# The loss of a node that has the missed commits leaves only one copy of them, so it is chosen this many times as often.
CURRENT_NODE_WEIGHT = 4


@dataclass(frozen=True)
class Lag:
    """The time during which a log was frozen. It catches up afterwards."""

    log: str  # such as log-1@node-2
    frozen: float
    resumed: float

    def missed(self, ranges: Sequence[Range], cut: float) -> int:
        """Returns the number of requests that the other two logs have committed alone before a cut."""
        return acknowledged(ranges, self.frozen, min(self.resumed, cut))

    def choose_lost_node(self, nodes: Sequence[str], dice: random.Random) -> str | None:
        if dice.random() >= LOST_DISKS:
            return None
        weights = [1 if self.log.endswith(f"@{node}") else CURRENT_NODE_WEIGHT for node in nodes]
        return dice.choices(nodes, weights)[0]
