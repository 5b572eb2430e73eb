"""Paged range reads."""

from typing import Final
from urllib.parse import quote

from plinth._core.entries import parse_entry
from plinth._core.gateways import Gateways
from plinth._encoding import Consistency, Json, Key, from_json, key_bytes, prefix_range, range_query
from plinth._results import Entry, Item
from plinth.errors import AbortedError

PAGE_KEYS: Final = 1000


def parse_items(items: list[Json]) -> list[Item]:
    return [(from_json(item["key"]), from_json(item["value"])) for item in items]


class Listing:
    """A position among the keys that have a prefix and lie between `start` and `end`."""

    def __init__(
        self,
        prefix: Key,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        one_version: bool = True,
        at: int | None = None,
        keys_only: bool = False,
        consistency: Consistency = "strict",
    ) -> None:
        lowest, highest = prefix_range(prefix)
        self._start = lowest if start is None else max(lowest, key_bytes(start))
        self._end = highest if end is None else key_bytes(end)
        self.done = limit == 0
        # An empty prefix has no upper bound, so an administrator's `end` may lie among the system keys.
        if lowest.rstrip(b"\xff"):
            self._end = min(self._end, highest)
            self.done |= self._start >= self._end
        self._remaining = limit
        self._reverse = reverse
        self._one_version = one_version or at is not None
        self._at = "" if at is None else f"&at={int(at)}"
        self._form = "&keys_only=true" if keys_only else ""
        # A cursor does not carry the consistency, so every page repeats it. A standby refuses a page without it.
        self._consistency = "" if consistency == "strict" else f"&consistency={consistency}"
        self._cursor: str | None = None
        self.version = 0
        """The read version of the latest page."""

    def bounds(self) -> tuple[bytes, bytes]:
        """Returns the range that has not been read yet."""
        return self._start, self._end

    def read_at(self, version: int | None) -> None:
        """Continues at a version of the history, or with None as an ordinary listing."""
        at = "" if version is None else f"&at={version}"
        if at != self._at:
            self._at, self._cursor = at, None

    def covered(self, before: tuple[bytes, bytes]) -> tuple[bytes, bytes]:
        """Returns the range that the latest page has covered, given the `bounds` before it."""
        if self.done and self._remaining != 0:
            return before
        return (self._end, before[1]) if self._reverse else (before[0], self._start)

    def path(self) -> str:
        """Returns the path of the next page, relative to the API's root or to a transaction."""
        limit = PAGE_KEYS if self._remaining is None else min(self._remaining, PAGE_KEYS)
        options = f"{self._form}{self._consistency}"
        if self._cursor:
            return f"/keys?cursor={quote(self._cursor, safe='')}&limit={limit}{options}"
        order = str(self._reverse).lower()
        return f"/keys?{range_query(self._start, self._end)}&limit={limit}&reverse={order}{self._at}{options}"

    async def count(self, gateways: Gateways) -> int:
        """Returns the number of keys from the position on."""
        if self.done:
            return 0
        path = f"/v1/keys?{range_query(self._start, self._end)}&count=true{self._at}{self._consistency}"
        return int((await gateways.request("GET", path, pinned=bool(self._at))).json()["count"])

    async def next_page(self, gateways: Gateways) -> list[Item]:
        """Reads the next page outside a transaction."""
        return parse_items(await self._next(gateways))

    async def next_entries(self, gateways: Gateways) -> list[Entry]:
        """Reads the next page outside a transaction, with the keys' fields."""
        return [parse_entry(item) for item in await self._next(gateways)]

    async def _next(self, gateways: Gateways) -> list[Json]:
        pinned = self._cursor is not None or bool(self._at)
        try:
            page = (await gateways.request("GET", "/v1" + self.path(), pinned=pinned)).json()
        except AbortedError:
            if self._one_version or not pinned:
                raise
            # The version has expired. Continue after the last key at a new one.
            self._cursor = None
            return []

        # A standby keeps no history, and continues a cursor at its newest state.
        if self._one_version and self._cursor is not None and int(page["version"]) != self.version:
            detail = "the standby has advanced during the listing; list fewer keys, or pass one_version=False"
            raise AbortedError("transaction_too_old", detail)
        return self.advance(page)

    def advance(self, page: Json) -> list[Json]:
        """Moves past a page and returns its items."""
        items: list[Json] = page["keys" if self._form else "items"]
        if items and self._reverse:
            self._end = from_json(items[-1]["key"])
        elif items:
            self._start = from_json(items[-1]["key"]) + b"\0"
        if self._remaining is not None:
            self._remaining -= len(items)
        self.version = int(page["version"])
        self._cursor = page.get("cursor")
        self.done = self._cursor is None or self._remaining == 0
        return items
