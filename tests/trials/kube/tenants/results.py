"""What the well-behaved tenants notice in each phase, as JSON and as a table. Times are kept in seconds."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

# An operation, or the event of an update, that takes longer has failed. A failure counts with this time.
DEADLINE_SECONDS = 10
TARGET_FACTOR = 3
TARGET_FLOOR_MS = 100
# The latencies that have a target.
KINDS = ("updates", "events", "api_requests")

Figures = dict[str, Any]
# The runs of each system. A run has the figures of each phase.
Systems = dict[str, list[dict[str, Figures]]]


@dataclass
class Tally:
    updates: list[float] = field(default_factory=list)
    events: list[float] = field(default_factory=list)  # from the start of the update
    api_requests: list[float] = field(default_factory=list)
    lateness: list[float] = field(default_factory=list)  # of the load generator's timer
    errors: Counter[str] = field(default_factory=Counter)
    lost_watches: Counter[str] = field(default_factory=Counter)  # also counts missing and misplaced events
    processor_seconds: float = 0  # of the load generator

    def add_faults(self, other: "Tally", source: str) -> None:
        self.errors.update({f"{source}: {cause}": count for cause, count in other.errors.items()})
        self.lost_watches.update({f"{source}: {cause}": count for cause, count in other.lost_watches.items()})


@dataclass
class Row:
    tally: Tally = field(default_factory=Tally)
    seconds: float = 0  # of the measurement
    is_lease_kept: bool | None = None
    facts: Figures = field(default_factory=dict)  # about the tenants that the phase acts on
    failure: str | None = None  # why the phase did not run as planned

    def harm(self) -> list[str]:
        """Describes what the well-behaved tenants have suffered, apart from delays."""
        faults = self.tally.errors + self.tally.lost_watches
        lease = ["the controller manager lost its lease"] if self.is_lease_kept is False else []
        return [f"{count} times: {cause}" for cause, count in faults.most_common()] + lease

    def figures(self, quiet: "Row") -> Figures:
        latencies = {kind: distribution(getattr(self.tally, kind)) for kind in KINDS}
        for kind, latency in latencies.items():
            usual = distribution(getattr(quiet.tally, kind))
            if latency and usual and self is not quiet:
                latency["target_ms"] = round(max(TARGET_FACTOR * usual["p99_ms"], TARGET_FLOOR_MS), 1)
                latency["is_met"] = latency["p99_ms"] <= latency["target_ms"]

        cores = round(self.tally.processor_seconds / self.seconds, 2) if self.seconds else None
        return latencies | {
            "seconds": round(self.seconds, 1),
            "errors": dict(self.tally.errors),
            "lost_watches": dict(self.tally.lost_watches),
            "is_lease_kept": self.is_lease_kept,
            "generator": {"cores": cores, "lateness": distribution(self.tally.lateness)},
            "facts": self.facts,
            "failure": self.failure,
        }


def distribution(seconds: list[float]) -> Figures:
    """Returns nothing if there are no samples."""
    if not seconds:
        return {}
    ordered = sorted(seconds)
    ranks = {"p50_ms": len(ordered) // 2, "p99_ms": len(ordered) * 99 // 100, "max_ms": -1}
    return {"count": len(ordered)} | {name: round(ordered[rank] * 1000, 1) for name, rank in ranks.items()}


def table(systems: Systems) -> str:
    """Formats the figures of each run's phases in Markdown."""
    header = ["system", "run", "phase", "errors", "lost watches", "lease", *(kind.replace("_", " ") for kind in KINDS)]
    header += ["p99 target", "generator's lateness"]
    rows = [
        [system, str(number), name, *cells(phase)]
        for system, runs in systems.items()
        for number, phases in enumerate(runs, 1)
        for name, phase in phases.items()
    ]
    lines = [f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows)]
    return "\n".join([*lines, "", "Times are p50 / p99 / maximum, in ms.", ""])


def cells(phase: Figures) -> list[str]:
    def times(latency: Figures) -> str:
        return "{p50_ms:g} / {p99_ms:g} / {max_ms:g}".format(**latency) if latency else ""

    missed = [kind.replace("_", " ") for kind in KINDS if phase[kind].get("is_met") is False]
    if phase["failure"]:
        verdict = "the phase failed"
    elif missed:
        verdict = f"missed: {', '.join(missed)}"
    else:
        verdict = "met" if "is_met" in phase["updates"] else ""

    return [
        str(sum(phase["errors"].values())),
        str(sum(phase["lost_watches"].values())),
        {True: "kept", False: "lost", None: ""}[phase["is_lease_kept"]],
        *(times(phase[kind]) for kind in KINDS),
        verdict,
        times(phase["generator"]["lateness"]),
    ]
