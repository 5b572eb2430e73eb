"""Adds the patterns' figures to the results file of `make bench`."""

import json
from pathlib import Path

from .loads import PATTERNS
from .row import Rows, in_order


def summarize(runs: list[Rows], key: tuple[str, int]) -> list[dict[str, object]]:
    rows = (run[key] for run in runs)
    return [{"cost_us": row.cost, "is_valid": not (row.failed or row.is_cut_short)} for row in rows]


class ResultsFile:
    """Saves after each pattern, and keeps the file's other parts. Without a path it saves nothing."""

    def __init__(self, path: Path | None, seconds: float, is_quick: bool) -> None:
        self._path = path
        self._settings = {"seconds": seconds, "is_quick": is_quick}
        self._groups: dict[str, dict[str, object]] = {}

    def add(self, pattern: str, etcd: list[Rows], plinth: list[Rows]) -> None:
        rows = [
            {"name": key[0], "size": key[1], "etcd": summarize(etcd, key), "plinth": summarize(plinth, key)}
            for key in in_order(etcd[0])
        ]
        self._save(pattern, {"rows": rows})

    def add_stopped(self, pattern: str, system: str) -> None:
        self._save(pattern, {"rows": [], "stopped_on": system})

    def _save(self, pattern: str, outcome: dict[str, object]) -> None:
        self._groups[pattern] = {"name": pattern, "description": PATTERNS[pattern].__doc__, **outcome}
        if self._path:
            results = json.loads(self._path.read_bytes()) if self._path.exists() else {}
            is_complete = len(self._groups) == len(PATTERNS)
            results["patterns"] = {**self._settings, "is_complete": is_complete, "groups": list(self._groups.values())}
            self._path.write_text(json.dumps(results, indent=2) + "\n")
