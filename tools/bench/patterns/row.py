"""One figure of a pattern, on one system."""

import dataclasses
from collections.abc import Awaitable
from dataclasses import dataclass, field

from harness import CheckError

DEFAULT_TARGET = 1.5


@dataclass
class Row:
    target: float = DEFAULT_TARGET  # the maximum of Plinth's cost, relative to etcd's
    done: float = 0
    failed: int = 0
    first_error: str = ""
    rate: float = 0  # operations per second
    cost: float = 0  # microseconds per operation
    counters: list[float] = field(default_factory=list)  # Plinth's storage reads and commit attempts per operation
    is_cut_short: bool = False  # whether events were still missing when the measurement ended
    note: str = ""

    async def attempt(self, operation: Awaitable[object]) -> None:
        try:
            await operation
            self.done += 1
        except CheckError as error:
            self.fail(str(error))

    def fail(self, error: str, count: int = 1) -> None:
        self.failed += count
        self.first_error = self.first_error or error


# The rows of a pattern, by name and size.
Rows = dict[tuple[str, int], Row]


def in_order(rows: Rows) -> list[tuple[str, int]]:
    """Returns the keys, with all sizes of a name together."""
    names = [name for name, _ in rows]
    return sorted(rows, key=lambda key: (names.index(key[0]), key[1]))


def medians(runs: list[Rows]) -> Rows:
    """Returns each row from the run with its median cost, but with the failures of all runs."""
    result: Rows = {}
    for key in runs[0]:
        rows = sorted((run[key] for run in runs), key=lambda row: row.cost)
        result[key] = dataclasses.replace(
            rows[len(rows) // 2],
            failed=sum(row.failed for row in rows),
            first_error=next((row.first_error for row in rows if row.first_error), ""),
            is_cut_short=any(row.is_cut_short for row in rows),
        )
    return result
