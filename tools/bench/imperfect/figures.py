"""The result of one row on one system, and the targets that it is compared with."""

import itertools
import math
from collections.abc import Iterable
from dataclasses import dataclass, field

DEADLINE_SECONDS = 5
# A shorter time without a successful put does not count as one more pause.
PAUSE_SECONDS = 0.5


@dataclass
class Figures:
    """Times are in seconds. A failed request counts with its deadline."""

    pause: float = 0
    pauses: int = 0
    put_p50: float = 0
    healthy_put_p50: float = 0  # before the fault
    put_p99: float = 0
    get_p99: float = 0
    renewal_gap: float = 0
    requests: int = 0
    failed: int = 0
    recoveries: int = 0  # elections, for etcd
    return_pause: float | None = None  # the longest pause from the repair on; None if the cluster is not whole in time
    goodput: float | None = None  # the share of the capacity that completes in time under overload
    lock_gap: float | None = None  # the longest time between two uses of a free lock, if the row takes one
    first_commit: float | None = None  # since the nodes' start; a row that measures this has no other times
    epochs: int | None = None  # until the first commit
    violations: list[str] = field(default_factory=list)  # of the ledger
    notes: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Targets:
    pause: float = math.inf
    pauses: float = math.inf
    recoveries: float = math.inf
    slowdown: float = math.inf  # of the median put, as a factor
    return_pause: float = math.inf
    renewal_gap: float = math.inf
    lock_gap: float = math.inf
    first_commit: float = math.inf
    goodput: float = 0

    @property
    def awaits_return(self) -> bool:
        return self.return_pause < math.inf

    def missed_by(self, figures: Figures) -> list[str]:
        is_slow = figures.healthy_put_p50 > 0 and figures.put_p50 / figures.healthy_put_p50 > self.slowdown
        checks = {
            f"pause above {self.pause:g} s": figures.pause > self.pause,
            f"pauses above {self.pauses:g}": figures.pauses > self.pauses,
            f"recoveries above {self.recoveries:g}": figures.recoveries > self.recoveries,
            f"put p50 above {self.slowdown:g} times the healthy one": is_slow,
            "no return": self.awaits_return and figures.return_pause is None,
            f"pause at the return above {self.return_pause:g} s": (figures.return_pause or 0) > self.return_pause,
            f"renewal gap above {self.renewal_gap:g} s": figures.renewal_gap > self.renewal_gap,
            f"lock gap above {self.lock_gap:g} s": (figures.lock_gap or 0) > self.lock_gap,
            f"first commit after {self.first_commit:g} s": (figures.first_commit or 0) > self.first_commit,
            f"goodput below {self.goodput:.0%}": (figures.goodput or 0) < self.goodput,
        }
        return [target for target, is_missed in checks.items() if is_missed]


def percentile(latencies: Iterable[float], share: float) -> float:
    ordered = sorted(latencies) or [DEADLINE_SECONDS]
    return ordered[int(len(ordered) * share)]


def gaps(successes: Iterable[float], began: float, ended: float, stopped: float) -> list[float]:
    """Returns the times without a success that begin during a fault. The last one lasts at most until `stopped`."""
    moments = [began, *sorted(at for at in successes if at > began), stopped]
    return [later - earlier for earlier, later in itertools.pairwise(moments) if earlier < ended]
