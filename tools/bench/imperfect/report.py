"""Writes each row to the report and the results file at once, so that an interrupted run keeps its figures."""

import dataclasses
import json
from pathlib import Path
from typing import TextIO

from harness import CheckError

from .figures import Figures
from .scenarios import Scenario

LEGEND = """\
Times are in milliseconds. A pause is the time between two successful puts, and pauses are those above half a second.
Recoveries are elections for etcd. The return lasts from the end of the fault until every node takes part again. Goodput
is the share of the capacity that completes in time."""
COLUMNS = ["row", "system", "longest pause", "pauses", "recoveries", "pause at return", "healthy put p50", "put p50"]
COLUMNS += ["put p99", "get p99", "renewal gap", "failed", "goodput", "verdict", "notes"]


class Report:
    def __init__(self, file: TextIO, results: Path | None, conditions: str, judges_targets: bool) -> None:
        self._file, self._results, self._judges_targets = file, results, judges_targets
        self._rows: list[dict[str, object]] = []
        self._missed = self._violated = self._stopped = 0
        self._write(f"## Imperfect machines\n\n{conditions}\n\n{LEGEND}\n")
        self._write_cells(COLUMNS)
        self._write_cells(["---"] * len(COLUMNS))

    def add(self, row: str, system: str, outcome: Figures | CheckError, scenario: Scenario) -> None:
        label = {"name": row, "description": scenario.description, "system": system}
        if isinstance(outcome, CheckError):
            self._stopped += 1
            self._write_cells([row, system, *[""] * (len(COLUMNS) - 4), "**stopped**", str(outcome)])
            self._save({**label, "stopped": str(outcome)})
            return

        is_judged = system == "plinth" and self._judges_targets
        missed = scenario.targets.missed_by(outcome) if is_judged else []
        self._missed += bool(missed)
        self._violated += system == "plinth" and bool(outcome.violations)

        problems = "; ".join(outcome.violations + missed)
        times = outcome.put_p99, outcome.get_p99, outcome.renewal_gap
        cells = [
            f"{outcome.pause * 1000:,.0f}",
            str(outcome.pauses),
            str(outcome.recoveries),
            "" if outcome.return_pause is None else f"{outcome.return_pause * 1000:,.0f}",
            *(f"{seconds * 1000:,.1f}" for seconds in (outcome.healthy_put_p50, outcome.put_p50)),
            *(f"{seconds * 1000:,.0f}" for seconds in times),
            f"{outcome.failed} of {outcome.requests}",
            "" if outcome.goodput is None else f"{outcome.goodput:.0%}",
        ]
        if outcome.first_commit is not None:
            cells = [""] * len(cells)

        verdict = f"**{problems}**" if problems else "met" if is_judged else ""
        self._write_cells([row, system, *cells, verdict, "; ".join(outcome.notes)])
        self._save({**label, **dataclasses.asdict(outcome), "missed": missed})

    def finish(self) -> bool:
        """Writes the summary, and returns whether the run has passed."""
        self._write(f"\n- Rows in which Plinth breaks the ledger: {self._violated}")
        if self._judges_targets:
            self._write(f"- Rows in which Plinth misses a target: {self._missed}")
        self._write(f"- Trials that stopped: {self._stopped}")
        return not (self._violated or self._missed or self._stopped)

    def _save(self, row: dict[str, object]) -> None:
        self._rows.append(row)
        if self._results:
            results = json.loads(self._results.read_bytes()) if self._results.exists() else {}
            results["imperfect"] = {"has_default_lengths": self._judges_targets, "rows": self._rows}
            self._results.write_text(json.dumps(results, indent=2) + "\n")

    def _write_cells(self, cells: list[str]) -> None:
        self._write(f"| {' | '.join(cells)} |")

    def _write(self, text: str) -> None:
        print(text, flush=True)
        print(text, file=self._file, flush=True)
