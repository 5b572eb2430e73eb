"""Whether what a cluster holds after a power cut is what it may hold.

Every acknowledged commit must survive. A log that lags and one lost disk excuse nothing, even together: the commit
was on two disks of three.
"""

from collections.abc import Iterable, Sequence

from .workload import Range, State


def differences(found: State, allowed: Iterable[State]) -> list[str]:
    """How what was found differs from the state that is nearest to it; nothing if it is one of them."""
    return min((compare(found, state) for state in allowed), key=len)


def compare(found: State, wanted: State) -> list[str]:
    missing = [f"{key} is missing" for key in sorted(wanted.keys() - found.keys())]
    extra = [f"{key} was not there" for key in sorted(found.keys() - wanted.keys())]
    both = sorted(found.keys() & wanted.keys())
    other = [f"{key} is {found[key][:40]!r}, not {wanted[key][:40]!r}" for key in both if found[key] != wanted[key]]
    return missing + extra + other


def split(rows: State, ranges: Sequence[Range]) -> tuple[dict[str, State], list[str]]:
    """The rows of each range, and the keys that are in none."""
    by_range: dict[str, State] = {one.prefix: {} for one in ranges}
    strangers = []
    for key, value in rows.items():
        prefix = key[: key.index("/", key.index("/") + 1) + 1]
        if prefix in by_range:
            by_range[prefix][key] = value
        else:
            strangers.append(key)
    return by_range, strangers


def acknowledged(ranges: Sequence[Range], start: float, end: float) -> int:
    """Returns the number of requests that were sent from `start` on, and acknowledged before `end`."""
    return sum(start <= change.sent and change.acknowledged < end for one in ranges for change in one.changes)


def wrong(rows: State, ranges: Sequence[Range], cut: float) -> list[str]:
    """What is lost or invented after a cut at this time."""
    by_range, strangers = split(rows, ranges)
    found = [f"{key} was never written" for key in strangers]
    for one in ranges:
        found += differences(by_range[one.prefix], one.states(cut))
    return found
