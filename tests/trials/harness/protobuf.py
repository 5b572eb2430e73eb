"""Protobuf without a schema, for messages whose fields are integers or have a length."""

from collections import defaultdict
from typing import Any

HAS_LENGTH = 2


def varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def encode(*fields: tuple[int, int | bytes | None]) -> bytes:
    """Encodes pairs of a field's number and its value. None is left out."""
    parts: list[bytes] = []
    for tag, value in fields:
        if isinstance(value, int):
            parts += varint(tag << 3), varint(value)
        elif value is not None:
            parts += varint(tag << 3 | HAS_LENGTH), varint(len(value)), value
    return b"".join(parts)


def decode(message: bytes) -> defaultdict[int, list[Any]]:
    """Returns the values of each field, as integers or bytes. The fields' numbers must be below 16."""
    fields: defaultdict[int, list[Any]] = defaultdict(list)
    at = 0
    while at < len(message):
        head, value, shift = message[at], 0, 0
        while True:
            at += 1
            value |= (message[at] & 0x7F) << shift
            shift += 7
            if message[at] < 0x80:
                break
        at += 1

        if head & 7 == HAS_LENGTH:
            fields[head >> 3].append(message[at : at + value])
            at += value
        else:
            fields[head >> 3].append(value)
    return fields


def content(message: bytes, *path: int) -> bytes:
    """Follows field numbers through nested messages, and returns the bytes at the end. An absent field is empty."""
    for tag in path:
        message = next(iter(decode(message)[tag]), b"")
    return message


def integer(message: bytes, *path: int) -> int:
    """Like `content`, for an integer. An absent field is 0."""
    return next(iter(decode(content(message, *path[:-1]))[path[-1]]), 0)
