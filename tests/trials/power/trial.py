"""Records a cluster that starts and is written to, and starts it again on what the disk may have kept of it."""

import http.client
import random
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from harness import CheckError, require

from . import check
from .cluster import Cluster, UnreadableError
from .disk import SIZE, Disk
from .healing import Healing
from .lag import Lag
from .repair import Repair, damage_values
from .report import Report, Round
from .reserve import DISK_BYTES, Shortage, exhaust_space
from .trace import Loss, Trace
from .value_files import Turnover, turn_over
from .workload import END, PREFIX, Range, State, load

FLUSH_MICROSECONDS = [0, 500, 2_000, 5_000]
# The faults that a new cluster must overcome by itself, and the share of the recordings that have one.
FAULTS = {Repair.kind: damage_values, Shortage.kind: exhaust_space}
HEALINGS = 0.2
# How many of the others begin with the first start of a cluster.
NEW_DISKS = 0.25
# The share of the other recordings in which a node has lost its storage, which is rebuilt under the load.
REBUILDS = 0.4
# The share of the recordings without a rebuild in which value files are filled, emptied and removed.
TURNOVERS = 0.25
# The shares of the rounds that cut the power under load, and of those that do so while a log lags.
LOAD_CUTS = 0.75
LAG_CUTS = 0.6
# The share of the cuts in a turnover or a healing that are close to a repair, or to a value file's creation or removal.
AIMED_CUTS = 0.7
# Of what earlier recordings have written so many ranges stay.
KEPT_RANGES = 10
# Of so many failures the disk is kept.
KEPT_FAILURES = 5
# The file beside a kept disk that names the node to wipe before the start.
LOST_NODE = "lost-node"


@dataclass(frozen=True)
class Options:
    executable: Path
    work: Path
    filesystem: str
    seed: int
    rounds: int
    seconds: float  # how long clients write before a cut, about
    states: int  # how many states of the disk are tried of one recording
    limit: float  # seconds, after which no round begins
    only: str | None  # the phase in which every cut is
    filler_mb: int  # megabytes of small rows that the first cluster stores beforehand


@dataclass(frozen=True)
class Recording:
    """A cluster that has started, and was written to until all ended at once."""

    trace: Trace
    ranges: list[Range]
    start: str  # recovery, or first
    began: float
    ready: float
    ended: float
    rebuild: tuple[float, float] | None = None  # the start and the end of the copy to a new storage
    lag: Lag | None = None  # it ends the recording
    turnover: Turnover | None = None  # it takes the place of the usual load
    healing: Healing | None = None  # likewise

    def phase(self, kind: str) -> tuple[float, float]:
        if self.rebuild and kind == "rebuild":
            return self.rebuild
        if self.lag and kind == "lag":
            return self.lag.frozen, self.ended
        if self.turnover and kind == "files":
            return self.turnover.began, self.ended
        if self.healing and kind == self.healing.kind:
            return self.healing.began, self.ended
        if kind == "load":
            return self.ready, self.lag.frozen if self.lag else self.ended
        return self.began, self.ready


class Trial:
    def __init__(self, options: Options) -> None:
        self.options, self.work = options, options.work
        self.dice = random.Random(options.seed)
        self.disk = Disk(self.work, options.filesystem)
        self.cluster = Cluster(options.executable, self.disk.mount / "data", self.work / "up.log")
        self.report = Report(self.work / "rounds.jsonl")
        self.ranges: list[Range] | None = None  # what the disk has, if a cluster is there

    def run(self) -> None:
        if self.options.filler_mb:
            self.fill()

        end = time.monotonic() + self.options.limit
        while len(self.report.rounds) < self.options.rounds and time.monotonic() < end:
            try:
                fault = self.choose_fault()
                recording = self.record_healing(fault) if fault else self.record()
            except (CheckError, UnreadableError) as error:
                raise RuntimeError(f"before any cut: {error}; logs are in {self.keep_logs('recording')}") from error

            left = min(self.options.states, self.options.rounds - len(self.report.rounds))
            for number in range(left):
                if time.monotonic() >= end:
                    break
                # No other recording could use the full disk.
                self.round(recording, goes_on=number == left - 1 and fault != Shortage.kind)
            recording.trace.close()

    def fill(self) -> None:
        """Founds a cluster with enough rows that a rebuild ingests table files. Only the replica check reads them."""
        self.disk.format()
        self.disk.on(self.work / "recorded", 0)
        if self.cluster.start() is None:
            raise RuntimeError("a new cluster does not become ready")

        keys = f"--keys={self.options.filler_mb * 500}"
        self.cluster.run("bench", "--fill-only", "--connections=2", "--value-size=2000", keys)
        self.off()
        self.ranges = []

    def flush_time(self) -> int:
        return self.dice.choice(FLUSH_MICROSECONDS)

    def choose_fault(self) -> str | None:
        only = self.options.only
        if only:
            return only if only in FAULTS else None
        return self.dice.choice(list(FAULTS)) if self.dice.random() < HEALINGS else None

    def record_healing(self, fault: str) -> Recording:
        """Starts a new cluster, and has it overcome one of the `FAULTS`."""
        self.ranges = None
        self.disk.format(DISK_BYTES if fault == Shortage.kind else SIZE)
        trace = self.work / "recorded"
        self.disk.on(trace, self.flush_time())
        began = time.monotonic()
        require(self.cluster.start() is not None, "a new cluster does not become ready")
        ready = time.monotonic()

        ranges, healing = FAULTS[fault](self.cluster, f"{len(self.report.rounds):04}", self.dice)
        ended = time.monotonic()
        self.off()
        return Recording(Trace(trace), ranges, "first", began, ready, ended, healing=healing)

    def record(self) -> Recording:
        """Starts the cluster where the last round has left it, or a new one, and has it written to."""
        only = self.options.only
        is_new = self.ranges is None or only == "first" or (only != "rebuild" and self.dice.random() < NEW_DISKS)
        if is_new:
            self.disk.format()
        ranges = [] if is_new or self.ranges is None else self.ranges
        trace = self.work / "recorded"
        self.disk.on(trace, self.flush_time())
        rebuilds = not is_new and (only == "rebuild" if only else self.dice.random() < REBUILDS)
        if rebuilds:
            self.cluster.wipe_storage()
        turns_over = not rebuilds and (only == "files" if only else self.dice.random() < TURNOVERS)

        with ThreadPoolExecutor(1) as observer:
            began = time.monotonic()
            timing = observer.submit(self.cluster.time_rebuild) if rebuilds else None
            if self.cluster.start() is None:
                said = self.cluster.log.read_text().splitlines()[-1:]
                raise RuntimeError(f"a cluster that has lost no commit does not become ready: {' '.join(said)}")
            ready = time.monotonic()

            for old in ranges[:-KEPT_RANGES]:
                old.clear(self.cluster)
            name = f"{len(self.report.rounds):04}"
            turnover = None
            if turns_over:
                written, turnover = turn_over(self.cluster, name, self.dice)
            else:
                written = load(self.cluster, name, self.options.seconds * self.dice.uniform(0.5, 1.5), self.dice)
            ranges = ranges + written
            rebuild = timing.result() if timing else None

        lag = self.record_lag(name, ranges) if not (rebuilds or turnover) and only in (None, "lag") else None
        ended = time.monotonic()
        self.off()

        # It is what it was written last until a round goes on from another state.
        self.ranges = None
        start = "first" if is_new else "recovery"
        return Recording(Trace(trace), ranges, start, began, ready, ended, rebuild, lag, turnover)

    def record_lag(self, name: str, ranges: list[Range]) -> Lag:
        """Has clients write while one log is frozen, and then while it catches up. Adds their ranges."""
        # An earlier cut may have left a repair unfinished. The loss of a disk would then be a second failure.
        log = self.dice.choice(self.cluster.await_redundancy())

        with self.cluster.frozen(log):
            frozen = time.monotonic()
            ranges += load(self.cluster, f"{name}-lag", self.options.seconds / 2, self.dice)
            lag = Lag(log, frozen, time.monotonic())
        ranges += load(self.cluster, f"{name}-catch-up", self.options.seconds / 6, self.dice)

        require(lag.missed(ranges, lag.resumed), f"nothing was acknowledged while {log} was frozen")
        return lag

    def off(self) -> None:
        self.cluster.kill()
        self.disk.off()

    def choose_phase(self, recording: Recording) -> str:
        only = self.options.only
        if recording.rebuild:
            return "rebuild"
        if recording.turnover:
            return "files"
        if recording.healing:
            return recording.healing.kind
        if only:
            return only if only in ("load", "lag") else recording.start
        if self.dice.random() >= LOAD_CUTS:
            return recording.start
        return "lag" if self.dice.random() < LAG_CUTS else "load"

    def round(self, recording: Recording, goes_on: bool) -> None:
        """Starts the cluster on a state that the disk may have been left in. The next recording goes on from there, or
        else the disk is put back."""
        trace, kind = recording.trace, self.choose_phase(recording)
        moments = trace.moments(*recording.phase(kind))
        target = recording.turnover or recording.healing
        if target and self.dice.random() < AIMED_CUTS:
            start, end = target.choose_period(self.dice)
            moments = trace.moments(max(start, target.began), end) or moments
        # Much is lost only where much was not flushed, which is rare.
        moment = max(self.dice.choices(moments, k=self.dice.choice([1, 4])), key=trace.since_flush)
        cut, loss = trace.cut_time(moment), Loss.choose(self.dice)
        state, lost, written = trace.cut(moment, loss, self.dice)
        one = Round(len(self.report.rounds) + 1, self.options.filesystem, kind, loss.kind, lost, written)
        one.acknowledged = check.acknowledged(recording.ranges, recording.began, cut)
        if recording.turnover:
            one.removed_files = recording.turnover.removed_before(cut)
        if recording.healing:
            one.fault = recording.healing.fault
        if recording.lag and kind == "lag":
            one.lagging_log, one.missed = recording.lag.log, recording.lag.missed(recording.ranges, cut)
            one.lost_node = recording.lag.choose_lost_node(self.cluster.names, self.dice)

        before = self.disk.patch(trace, state)
        found = self.start(one, recording, cut)
        if goes_on and found is not None:
            self.ranges = [Range(prefix, rows) for prefix, rows in found.items() if rows]
        else:
            after = Trace(self.work / "trace")
            self.disk.patch(after, after.beginning())
            after.close()
            if one.failure:
                self.keep(one)
            self.disk.write(before)
        self.report.add(one)

    def start(self, one: Round, recording: Recording, cut: float) -> dict[str, State] | None:
        """Starts the cluster and looks at all that it holds. Answers that, if it is right."""
        ranges = recording.ranges
        self.disk.on(self.work / "trace", self.flush_time())
        try:
            if one.lost_node:
                self.cluster.wipe_node(one.lost_node)
            one.ready_s = self.cluster.start()
            if one.ready_s is None:
                one.failure, one.details = "it does not become ready", self.cluster.log.read_text().splitlines()[-3:]
                return None
            rows = self.cluster.rows(PREFIX, END)
            one.keys, one.details = len(rows), check.wrong(rows, ranges, cut)
            if one.details:
                one.failure = f"{len(one.details)} keys are lost or invented"
                return None
            if recording.healing:
                began = time.monotonic()
                recording.healing.await_end(self.cluster, rows)
                one.healed_s = time.monotonic() - began
                require(self.cluster.rows(PREFIX, END) == recording.healing.remaining(rows), "healing changed a key")

            compares = one.cut_during in ("rebuild", "files", Shortage.kind) or one.lost_node
            if compares and (failure := self.cluster.verify_replicas()):
                one.failure = failure
                return None
            # Near the reserve, moves may stop writes again for a moment. Their resumption has been checked above.
            serves = one.cut_during == Shortage.kind or self.serves(one)
            return check.split(rows, ranges)[0] if serves else None
        except CheckError as error:
            one.failure = str(error)
            return None
        except (OSError, http.client.HTTPException, UnreadableError) as error:
            one.failure = f"it is ready and does not answer: {error!r}"
            return None
        finally:
            one.complaints = self.cluster.complaints()
            if one.failure:
                kept = self.keep_logs(str(one.number))
                if one.lost_node:
                    (kept / LOST_NODE).write_text(one.lost_node)
                one.kept = str(kept)
            self.off()

    def serves(self, one: Round) -> bool:
        """Whether a write works, and a read after it."""
        value = f"round {one.number}"
        written = self.cluster.request("PUT", "/v1/keys/after", value)
        read = self.cluster.request("GET", "/v1/keys/after")
        if written[0] >= 300 or read[1].get("value") != value:
            one.failure = f"a write or a read does not work: {written}, {read}"
        return one.failure is None

    def keep_logs(self, name: str) -> Path:
        kept = self.work / "kept" / f"{self.options.filesystem}-{self.options.seed}-{name}"
        shutil.rmtree(kept, ignore_errors=True)
        kept.mkdir(parents=True)
        shutil.copy(self.cluster.log, kept)
        for path in self.cluster.directory.glob("node-*/*.log"):
            shutil.copy(path, kept / f"{path.parent.name}-{path.name}")
        return kept

    def keep(self, one: Round) -> None:
        """Keeps the disk as it was before the start that failed."""
        if one.kept and self.report.failures() < KEPT_FAILURES:
            self.disk.copy(Path(one.kept) / "disk.img")

    def again(self, kept: Path) -> float | None:
        """Starts the cluster on a disk that was kept, and leaves it running."""
        self.disk.restore(kept / "disk.img")
        self.disk.on(self.work / "trace", 0)
        if (kept / LOST_NODE).exists():
            self.cluster.wipe_node((kept / LOST_NODE).read_text())
        return self.cluster.start()
