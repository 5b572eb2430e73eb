"""What a transaction has read and written, and which of its keys caused a conflict.

The cluster reports a conflict without its key. The client finds the key by repeating the transaction's reads and
comparing versions. That happens after the commit, so it may also name a key that was written a moment later.
"""

import time
from contextlib import suppress
from typing import Final

from plinth._core.gateways import Gateways
from plinth._encoding import Json, from_json, to_json
from plinth.errors import PlinthError

# The most keys, and the most ranges, that are read again. Together they fit into one request.
_REMEMBERED_READS: Final = 5_000
# How long the search may delay the error.
_SEARCH_SECONDS: Final = 1.0
_NAMED_KEYS: Final = 3


class WriteSet:
    """The keys that a transaction has written, or whose versionstamps it may fill in."""

    def __init__(self) -> None:
        self._keys: set[bytes] = set()
        self._ranges: set[tuple[bytes, bytes]] = set()

    def add(self, mutation: Json) -> None:
        [(name, arguments)] = mutation.items()
        if name == "clear_range":
            self._ranges.add((from_json(arguments["from"]), from_json(arguments["to"])))
        elif name == "set_versionstamped_key":
            # No versionstamp begins with 0xff.
            head = from_json(arguments["key"])[: arguments["offset"]]
            self._ranges.add((head, head + b"\xff"))
        else:
            self._keys.add(from_json(arguments["key"]))

    def contains(self, key: bytes) -> bool:
        return key in self._keys or any(low <= key < high for low, high in self._ranges)

    def overlaps(self, start: bytes, end: bytes) -> bool:
        in_ranges = any(low < end and start < high for low, high in self._ranges)
        return in_ranges or any(start <= key < end for key in self._keys)


def _mod_version(item: Json) -> int | None:
    """Returns 0 for an absent key, and None if the transaction has written the key."""
    if item.get("value") is None:
        return 0
    return int(item["mod_version"]) if "mod_version" in item else None


class ReadSet:
    """The reads that can make a transaction conflict."""

    def __init__(self, written: WriteSet) -> None:
        self._written = written
        # Each key's `mod_version` when it was first read, or None if that is unknown.
        self._keys: dict[bytes, int | None] = {}
        # Start, end and read version.
        self._ranges: list[tuple[bytes, bytes, int]] = []

    def add_key(self, item: Json) -> None:
        if len(self._keys) < _REMEMBERED_READS:
            key, version = from_json(item["key"]), _mod_version(item)
            # A key that the transaction has deleted may still exist for everyone else.
            self._keys.setdefault(key, None if version == 0 and self._written.contains(key) else version)

    def add_range(self, start: bytes, end: bytes, version: int, items: list[Json]) -> None:
        if len(self._ranges) < _REMEMBERED_READS:
            self._ranges.append((start, end, version))
        # Reading the range again reveals new keys, but not deleted ones.
        for item in items:
            self.add_key(item)

    async def explain(self, gateways: Gateways, conflict: PlinthError) -> None:
        """Names the changed keys in a conflict error. If it finds none, it names the reads."""
        changed: list[bytes] = []
        with suppress(PlinthError):
            changed = await self._changed_keys(gateways)
        if changed:
            conflict.key = changed[0]
            conflict.detail = f"a concurrent transaction wrote {_first_few([*map(repr, changed)])}, which this one read"
        else:
            reads = [f"{start!r} to {end!r}" for start, end, _ in self._ranges] + [*map(repr, self._keys)]
            conflict.detail += f": {_first_few(reads)}" if reads else ""
        conflict.args = (f"{conflict.code}: {conflict.detail}",)

    async def _changed_keys(self, gateways: Gateways) -> list[bytes]:
        keys = [key for key, version in self._keys.items() if version is not None]
        reads = [{"key": to_json(key)} for key in keys]
        reads += [{"from": to_json(start), "to": to_json(end)} for start, end, _ in self._ranges]
        deadline = time.monotonic() + _SEARCH_SECONDS
        response = await gateways.request("POST", "/v1/transactions", json={"reads": reads}, deadline=deadline)
        results = response.json().get("reads", [])
        changed = {key for key, item in zip(keys, results, strict=False) if _mod_version(item) != self._keys[key]}
        for (_, _, version), page in zip(self._ranges, results[len(keys) :], strict=True):
            changed.update(from_json(item["key"]) for item in page["items"] if (_mod_version(item) or 0) > version)
        return sorted(changed)


def _first_few(names: list[str]) -> str:
    others = len(names) - _NAMED_KEYS
    return ", ".join(names[:_NAMED_KEYS]) + (f" and {others} more" if others > 0 else "")
