"""FoundationDB's tuple encoding: packed tuples sort element by element.

>>> pack(("user", 9)) < pack(("user", 10))
True
>>> unpack(pack(("user", 9)))
('user', 9)
"""

import struct
from dataclasses import dataclass
from typing import Any, Final, TypeAlias
from uuid import UUID

__all__ = ["Element", "Float32", "Versionstamp", "pack", "unpack"]

_NULL: Final = 0x00
_BYTES: Final = 0x01
_TEXT: Final = 0x02
_NESTED: Final = 0x05
_LONG_NEGATIVE: Final = 0x0B
_ZERO: Final = 0x14
_LONG_POSITIVE: Final = 0x1D
_FLOAT: Final = 0x20
_DOUBLE: Final = 0x21
_FALSE: Final = 0x26
_TRUE: Final = 0x27
_UUID: Final = 0x30
_VERSIONSTAMP: Final = 0x33
# A zero byte terminates strings and nested tuples, so one inside them is escaped. No type code is 0xff.
_ESCAPED_NULL: Final = b"\x00\xff"


@dataclass(frozen=True, order=True)
class Float32:
    """A single-precision number. A plain `float` is packed with double precision."""

    value: float

    def __post_init__(self) -> None:
        # Round now, so that the element equals its unpacked copy.
        object.__setattr__(self, "value", struct.unpack(">f", struct.pack(">f", self.value))[0])


@dataclass(frozen=True, order=True)
class Versionstamp:
    """The ten-byte versionstamp of a commit, and a number that orders keys within that commit."""

    commit: bytes
    order: int = 0

    def __post_init__(self) -> None:
        if len(self.commit) != 10 or not 0 <= self.order <= 0xFFFF:
            raise ValueError(f"a versionstamp needs ten bytes and an order from 0 to 65535: {self}")


Element: TypeAlias = bytes | str | int | float | UUID | Float32 | Versionstamp | tuple["Element", ...] | None


def pack(elements: tuple[Element, ...]) -> bytes:
    """Encodes a tuple. Raises `TypeError` for an unsupported element, `ValueError` for an integer over 255 bytes."""
    if not isinstance(elements, tuple):
        raise TypeError(f"pack takes a tuple, not {type(elements).__name__}")
    return b"".join(map(_encode, elements))


def unpack(key: bytes) -> tuple[Any, ...]:
    """Decodes a packed tuple. Raises `ValueError` if the bytes are not one."""
    decoder = _Decoder(key)
    elements = []
    while decoder.offset < len(key):
        elements.append(decoder.element())
    return tuple(elements)


def _encode(element: Element) -> bytes:
    match element:
        case None:
            code, body = _NULL, b""
        case bool():
            code, body = _TRUE if element else _FALSE, b""
        case int():
            code, body = _encode_integer(element)
        case bytes():
            code, body = _BYTES, _terminate(element)
        case str():
            code, body = _TEXT, _terminate(element.encode())
        case float():
            code, body = _DOUBLE, _encode_float(">d", element)
        case Float32():
            code, body = _FLOAT, _encode_float(">f", element.value)
        case UUID():
            code, body = _UUID, element.bytes
        case Versionstamp():
            code, body = _VERSIONSTAMP, element.commit + element.order.to_bytes(2)
        case tuple():
            children = (_ESCAPED_NULL if child is None else _encode(child) for child in element)
            code, body = _NESTED, b"".join(children) + b"\0"
        case _:
            raise TypeError(f"a tuple key cannot contain a {type(element).__name__}")
    return bytes([code]) + body


def _terminate(data: bytes) -> bytes:
    return data.replace(b"\0", _ESCAPED_NULL) + b"\0"


def _invert(data: bytes) -> bytes:
    return bytes(byte ^ 0xFF for byte in data)


def _flip_sign(data: bytes) -> bytes:
    return bytes([data[0] ^ 0x80]) + data[1:]


def _encode_integer(number: int) -> tuple[int, bytes]:
    """The length comes first, so longer numbers sort further from zero. Up to 8, it is part of the type code."""
    length = (number.bit_length() + 7) // 8
    if length > 255:
        raise ValueError(f"an integer in a tuple may have 255 bytes, not {length}")
    body = (bytes([length]) if length > 8 else b"") + abs(number).to_bytes(length)
    distance = min(length, 9)
    return (_ZERO - distance, _invert(body)) if number < 0 else (_ZERO + distance, body)


def _encode_float(layout: str, number: float) -> bytes:
    """IEEE 754 stores sign and magnitude, so negative numbers must be inverted to sort in ascending order."""
    data = struct.pack(layout, number)
    return _invert(data) if data[0] & 0x80 else _flip_sign(data)


class _Decoder:
    def __init__(self, key: bytes) -> None:
        self._key = key
        self.offset = 0

    def element(self) -> Element:
        code = self._take(1)[0]
        if code == _NULL:
            return None
        if code == _BYTES:
            return self._string()
        if code == _TEXT:
            return self._string().decode()
        if code == _NESTED:
            return self._nested()
        if _LONG_NEGATIVE <= code <= _LONG_POSITIVE:
            return self._integer(code)
        if code == _FLOAT:
            return Float32(self._float(">f"))
        if code == _DOUBLE:
            return self._float(">d")
        if code in (_FALSE, _TRUE):
            return code == _TRUE
        if code == _UUID:
            return UUID(bytes=self._take(16))
        if code == _VERSIONSTAMP:
            return Versionstamp(self._take(10), int.from_bytes(self._take(2)))
        raise ValueError(f"not a packed tuple: unknown type code {code:#04x} at offset {self.offset - 1}")

    def _take(self, length: int) -> bytes:
        if self.offset + length > len(self._key):
            raise ValueError("not a packed tuple: the last element is truncated")
        self.offset += length
        return self._key[self.offset - length : self.offset]

    def _skip(self, expected: bytes) -> bool:
        return self._key.startswith(expected, self.offset) and bool(self._take(len(expected)))

    def _string(self) -> bytes:
        parts = []
        while (null := self._key.find(0, self.offset)) >= 0:
            parts.append(self._key[self.offset : null])
            self.offset = null + 1
            if not self._skip(b"\xff"):
                return b"\0".join(parts)
        raise ValueError("not a packed tuple: a string is not terminated")

    def _nested(self) -> Element:
        children: list[Element] = []
        while True:
            if self._skip(_ESCAPED_NULL):
                children.append(None)
            elif self._skip(b"\0"):
                return tuple(children)
            else:
                children.append(self.element())

    def _integer(self, code: int) -> int:
        def unsigned(length: int) -> int:
            data = self._take(length)
            return int.from_bytes(_invert(data) if code < _ZERO else data)

        distance = abs(code - _ZERO)
        magnitude = unsigned(distance if distance <= 8 else unsigned(1))
        return -magnitude if code < _ZERO else magnitude

    def _float(self, layout: str) -> float:
        data = self._take(struct.calcsize(layout))
        return float(struct.unpack(layout, _flip_sign(data) if data[0] & 0x80 else _invert(data))[0])
