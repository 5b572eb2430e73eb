"""One figure of a pattern, on one system."""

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
