"""Compares the rows of the two systems with their targets, in Markdown."""

import statistics
from collections.abc import Iterable
from typing import TextIO

from .row import Rows, in_order

MEAN_TARGET = 1
LEGEND = """\
The cost of an operation is the CPU time of all servers in µs, less what they use when idle. The ratio is Plinth's cost
divided by etcd's. Pairs are etcd's figure and then Plinth's. Growth is the cost relative to the row with a tenth of the
size. Reads and commits are Plinth's storage reads and commit attempts per operation."""
COLUMNS = ["row", "N", "ratio", "target", "cost", "per second", "growth", "failed", "reads", "commits", "notes"]


def figure(number: float) -> str:
    return f"{number:,.{0 if number >= 100 else 1 if number >= 10 else 2}f}"


def pair(numbers: Iterable[float]) -> str:
    return " / ".join(map(figure, numbers))


class Report:
    """Prints and saves each pattern's table at once, so that an interrupted run keeps its figures."""

    def __init__(self, file: TextIO, conditions: str) -> None:
        self._file = file
        self._ratios: list[float] = []
        self._missed_rows = self._failed_on_etcd = self._failed_on_plinth = self._stopped_patterns = 0
        self._write(f"## Skewed loads\n\n{conditions}\n\n{LEGEND}")

    def begin_pattern(self, name: str, description: str | None) -> None:
        self._write(f"\n### {name}\n\n{description}\n")

    def add_error(self, system: str, error: Exception) -> None:
        self._stopped_patterns += 1
        self._write(f"**Stopped on {system}:** `{error!r}`")

    def add_table(self, etcd: Rows, plinth: Rows) -> None:
        self._write(f"| {' | '.join(COLUMNS)} |\n{'|---' * len(COLUMNS)}|")
        for name, size in in_order(etcd):
            self._add_row(name, size, etcd, plinth)

    def finish(self, has_all_patterns: bool, is_quick: bool) -> bool:
        """Writes the summary, and returns whether the run has passed. A quick run is too short to judge costs."""
        self._write("\n### Summary\n")
        is_costly = self._missed_rows > 0
        if self._ratios:
            mean = statistics.geometric_mean(self._ratios)
            is_costly |= has_all_patterns and mean > MEAN_TARGET
            self._write(f"- Geometric mean of the ratios: {mean:.2f}; the target for all patterns is {MEAN_TARGET}")

        self._write(f"- Rows that miss their target: {self._missed_rows} of {len(self._ratios)}")
        self._write(f"- Failed requests: {self._failed_on_plinth} on Plinth, {self._failed_on_etcd} on etcd")
        self._write(f"- Patterns that stopped: {self._stopped_patterns}")
        return not (self._failed_on_plinth or self._stopped_patterns or (is_costly and not is_quick))

    def _add_row(self, name: str, size: int, etcd: Rows, plinth: Rows) -> None:
        theirs, ours = etcd[name, size], plinth[name, size]
        ratio = ours.cost / theirs.cost
        is_missed = ratio > ours.target or ours.failed > 0 or ours.is_cut_short
        self._ratios.append(ratio)
        self._missed_rows += is_missed
        self._failed_on_etcd += theirs.failed
        self._failed_on_plinth += ours.failed

        smaller = name, size // 10
        systems = ("etcd", theirs), ("Plinth", ours)
        cells = [
            name,
            f"{size:,}",
            figure(ratio),
            f"**{ours.target:g}, missed**" if is_missed else f"{ours.target:g}",
            pair([theirs.cost, ours.cost]),
            pair([theirs.rate, ours.rate]) if theirs.rate else "",
            pair(rows[name, size].cost / rows[smaller].cost for rows in (etcd, plinth) if smaller in rows),
            f"{theirs.failed} / {ours.failed}",
            *([figure(count) for count in ours.counters] or ["", ""]),
            "; ".join(f"{system}: {text}" for system, row in systems for text in (row.note, row.first_error) if text),
        ]
        self._write(f"| {' | '.join(cells)} |")

    def _write(self, text: str) -> None:
        print(text, flush=True)
        print(text, file=self._file, flush=True)
