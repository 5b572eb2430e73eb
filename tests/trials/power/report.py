"""What became of each round, as lines for people and as JSON."""

import json
import statistics
from collections import Counter
from dataclasses import asdict, dataclass, field
from pathlib import Path


@dataclass
class Round:
    """A state that a disk may have had after a power cut, and what a cluster made of it."""

    number: int
    filesystem: str
    cut_during: str  # load, lag, files, repair, reserve, recovery, rebuild, first: the start of a new cluster
    loss: str
    blocks_lost: int
    blocks_written: int
    acknowledged: int = 0  # requests since the last cut
    lagging_log: str | None = None
    missed: int = 0  # of those requests, the ones that were acknowledged while that log was frozen
    lost_node: str | None = None  # whose whole disk is lost too
    removed_files: int | None = None  # value files that were filled, emptied by a move and removed before the cut
    fault: str | None = None  # that the cluster was overcoming at the cut
    healed_s: float | None = None  # how long that took after the start
    ready_s: float | None = None
    keys: int = 0
    complaints: list[str] = field(default_factory=list)
    failure: str | None = None
    details: list[str] = field(default_factory=list)
    kept: str | None = None

    def line(self) -> str:
        disk = f"{self.blocks_lost} of {self.blocks_written} unflushed blocks lost"
        what = f"round {self.number}: {self.filesystem}, cut during {self.cut_during}, {disk}"
        if self.lagging_log:
            what += f", {self.lagging_log} missed {self.missed} requests"
        if self.removed_files is not None:
            what += f", {self.removed_files} value files removed"
        if self.fault:
            what += f", {self.fault}"
        if self.lost_node:
            what += f", the disk of {self.lost_node} is lost"

        ready = "not ready" if self.ready_s is None else f"ready after {self.ready_s:.2f} s"
        if self.healed_s is not None:
            ready += f", healed {self.healed_s:.2f} s later"
        if self.failure:
            details = "".join(f"\n    {detail}" for detail in [*self.details[:8], *self.complaints[:8]])
            return f"{what}: {ready}: FAILED, {self.failure}{details}\n    kept in {self.kept}"
        damaged = f"; damaged: {', '.join(self.complaints)[:300]}" if self.complaints else ""
        return f"{what}: {ready}, {self.acknowledged} acknowledged requests and {self.keys} keys are right{damaged}"


class Report:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.rounds: list[Round] = []

    def add(self, one: Round) -> None:
        self.rounds.append(one)
        with self.path.open("a") as file:
            file.write(json.dumps(asdict(one)) + "\n")
        print(one.line(), flush=True)

    def failures(self) -> int:
        return sum(one.failure is not None for one in self.rounds)

    def summary(self) -> str:
        kinds = ", ".join(f"{count} {kind}" for kind, count in Counter(r.cut_during for r in self.rounds).items())
        times = [one.ready_s for one in self.rounds if one.ready_s is not None]
        ready = f"ready after {statistics.median(times):.2f} s (median), {max(times):.2f} s (worst)" if times else ""
        losses = f"{sum(one.lost_node is not None for one in self.rounds)} with a lost disk"
        return f"{len(self.rounds)} rounds ({kinds}; {losses}), {self.failures()} failed; {ready}"
