"""Conversion of keys and values to and from their forms in URLs and JSON."""

import base64
import math
import re
from collections.abc import Iterable, Mapping
from datetime import timedelta
from fractions import Fraction
from typing import Any, Final, Literal
from urllib.parse import quote

from plinth import tuples

Data = str | bytes
"""Bytes, or text, which is encoded as UTF-8. Reads always return bytes."""

Key = Data | tuple[tuples.Element, ...]

Consistency = Literal["strict", "snapshot", "stale"]

Json = Mapping[str, Any]

Ttl = float | timedelta | str
"""A time to live, as a number of seconds, a `timedelta`, or text such as `30s` or `5m`."""

_TTL_UNITS: Final = {"": 1, "s": 1, "m": 60, "h": 3_600, "d": 86_400}


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes):
        return data
    raise TypeError(f"keys and values are str or bytes, not {type(data).__name__}")


def key_bytes(key: Key) -> bytes:
    return tuples.pack(key) if isinstance(key, tuple) else to_bytes(key)


def key_list(keys: Iterable[Key]) -> list[bytes]:
    if isinstance(keys, str | bytes):
        raise TypeError("expected a list of keys, not a single key")
    return [key_bytes(key) for key in keys]


def prefix_range(prefix: Key) -> tuple[bytes, bytes]:
    """Returns the first key with the prefix, and the first key after all that have it."""
    start = key_bytes(prefix)
    if isinstance(prefix, tuple):
        # A following 0xff would continue the last element: ("a\0",) is not below ("a",).
        return start, start + b"\xff"
    stem = start.rstrip(b"\xff")
    # User keys end before 0xff.
    return start, stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\xff"


def deleted_range(prefix: Key) -> tuple[bytes, bytes]:
    """Returns the range that `delete_prefix` deletes. Raises `ValueError` for an empty prefix."""
    start, end = prefix_range(prefix)
    if not start:
        raise ValueError(r'the prefix is empty; to delete every key, call delete_range(b"", b"\xff")')
    return start, end


def to_json(data: Data) -> Json:
    return {"b64": base64.b64encode(to_bytes(data)).decode()}


def key_json(key: Key) -> Json:
    return to_json(key_bytes(key))


def from_json(data: str | Json) -> bytes:
    return data.encode() if isinstance(data, str) else base64.b64decode(data["b64"])


def optional_bytes(document: Json, field: str = "value") -> bytes | None:
    data = document.get(field)
    return None if data is None else from_json(data)


def quote_key(key: bytes) -> str:
    """Escapes a key for a URL. Dots are escaped too, or the key `..` would be removed from the path."""
    return quote(key, safe="").replace(".", "%2E")


def quote_base64(data: bytes) -> str:
    return quote(base64.b64encode(data), safe="")


def range_query(start: bytes, end: bytes) -> str:
    return f"from={quote_key(start)}&to={quote_key(end)}"


def ttl_seconds(ttl: Ttl) -> int:
    """Rounds up to the whole seconds that the cluster accepts, so that nothing expires early."""
    if isinstance(ttl, str):
        if not (match := re.fullmatch(r"([0-9]+(?:\.[0-9]+)?)([smhd]?)", ttl)):
            raise ValueError(f"a TTL is a number of seconds, or text such as 30s or 5m, not {ttl!r}")
        return math.ceil(Fraction(match[1]) * _TTL_UNITS[match[2]])

    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if not isinstance(seconds, float):
        return seconds
    if not math.isfinite(seconds):
        raise ValueError(f"a TTL must be finite, not {seconds}")
    # Errors of arithmetic must not add a second: 1.1 * 50 is 55.00000000000001.
    return math.ceil(round(seconds, 6))


def to_int(value: bytes | None) -> int:
    """Decodes a counter: a signed little-endian number of eight bytes, or 0 if the key is absent."""
    if value is not None and len(value) != 8:
        raise ValueError(f"the value has {len(value)} bytes, and a counter has 8")
    if value is not None and _is_text(value):
        raise ValueError("the value is text, and not a counter")
    return int.from_bytes(value or b"", "little", signed=True)


def _is_text(value: bytes) -> bool:
    """The cluster's rule: UTF-8 without control characters other than tabs and line ends."""
    try:
        return all(character >= " " or character in "\t\n\r" for character in value.decode())
    except UnicodeDecodeError:
        return False
