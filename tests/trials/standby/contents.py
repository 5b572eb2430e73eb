"""Reads the keys of either cluster. Listings and counts that accept stale data are still strict at a primary."""

import itertools
import random
from dataclasses import dataclass
from typing import Any, Self

from harness import require
from harness.sites import Site

# A count must end within 5 s, so each covers at most this many of the filled keys.
COUNT_KEYS = 50_000
SAMPLE_RUNS, RUN_KEYS = 100, 100

# Each key's value, versions and change count.
Rows = dict[str, dict[str, Any]]


def filled_key(number: int) -> str:
    """Returns the name that `plinth bench` gives a key."""
    return f"bench/{number:010}"


def read(site: Site, selection: dict[str, str]) -> Rows:
    """Lists a range that nobody changes. `selection` has a `prefix`, or `from` and `to`."""
    rows: Rows = {}
    while True:
        page = site.insist("GET", "/v1/keys", consistency="stale", **selection)
        rows |= {item["key"]: item for item in page["items"]}
        if "cursor" not in page:
            return rows
        selection = selection | {"cursor": page["cursor"]}


def count(site: Site, filled: int) -> int:
    """Counts all keys of a cluster, of which `filled` are from `plinth bench`."""
    bounds = [None, *map(filled_key, range(0, filled, COUNT_KEYS)), None]
    total = 0
    for start, end in itertools.pairwise(bounds):
        selection = {name: key for name, key in (("from", start), ("to", end)) if key}
        total += site.insist("GET", "/v1/keys", consistency="stale", count="true", **selection)["count"]
    return total


def require_equal(subject: str, found: dict[str, Any], expected: dict[str, Any]) -> None:
    keys = sorted(key for key in found.keys() | expected.keys() if found.get(key) != expected.get(key))
    examples = "; ".join(f"{key} is {found.get(key)} instead of {expected.get(key)}" for key in keys[:3])
    require(not keys, f"{len(keys)} keys of {subject} differ: {examples}")


@dataclass(frozen=True)
class Sample:
    """Runs of the filled keys from all over their range, as the first primary has written them."""

    selections: list[dict[str, str]]
    rows: Rows

    @classmethod
    def take(cls, site: Site, filled: int) -> Self:
        starts = random.sample(range(filled), min(SAMPLE_RUNS, filled))
        selections = [{"from": filled_key(start), "to": filled_key(start + RUN_KEYS)} for start in starts]
        rows = read_all(site, selections)

        expected = {filled_key(number) for start in starts for number in range(start, min(start + RUN_KEYS, filled))}
        require(rows.keys() == expected, f"{site.name} has {len(rows)} of the {len(expected)} sampled keys")
        require(all("mod_version" in row for row in rows.values()), f"{site.name} lists keys without their versions")
        return cls(selections, rows)

    def check(self, site: Site) -> None:
        require_equal(f"the sample at {site.name}", read_all(site, self.selections), self.rows)


def read_all(site: Site, selections: list[dict[str, str]]) -> Rows:
    return {key: row for selection in selections for key, row in read(site, selection).items()}
