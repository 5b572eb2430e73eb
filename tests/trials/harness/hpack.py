"""As much of HTTP/2's header compression (RFC 7541) as it takes to send a gRPC call and to read its status."""

import functools
import itertools
from collections import deque
from collections.abc import Iterator

FIRST_DYNAMIC_INDEX = 62
# A table of the default size holds at most this many entries.
TABLE_ENTRIES = 128
# The Huffman code is canonical, so the symbols of each length define it. These cover printable ASCII.
SYMBOLS_BY_LENGTH = {
    5: "012aceiost",
    6: " %-./3456789=A_bdfghlmnpru",
    7: ":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    8: "&*,;XZ",
    10: '!"()?',
    11: "'+|",
    12: "#>",
    13: "\0$@[]~",
    14: "^}",
    15: "<`{",
    19: "\\",
}

# A string as it was sent, and whether it has the Huffman code. Few are ever read, so they are expanded on demand.
Literal = tuple[bytes, bool]
Header = tuple[Literal, Literal]
# No header of gRPC's own is in the static table, so its entries need no names.
STATIC: Header = ((b"", False), (b"", False))


@functools.lru_cache
def expand(literal: Literal) -> str:
    data, is_huffman = literal
    if not is_huffman:
        return data.decode()

    # `rank` is the position of the bits read so far among the codes of their length.
    text, rank, length = "", 0, 0
    for bit in "".join(f"{byte:08b}" for byte in data):
        rank, length = 2 * rank + int(bit), length + 1
        symbols = SYMBOLS_BY_LENGTH.get(length, "")
        if rank < len(symbols):
            text, rank, length = text + symbols[rank], 0, 0
        else:
            rank -= len(symbols)
    return text


class Encoder:
    """Encodes a connection's headers. They must be short, and few enough that the server's table never evicts one."""

    def __init__(self) -> None:
        self._table: list[tuple[str, str]] = []

    def encode(self, name: str, value: str) -> bytes:
        if (name, value) in self._table:
            return bytes([0x80 + FIRST_DYNAMIC_INDEX + self._table.index((name, value))])

        self._table.insert(0, (name, value))
        return b"\x40%c%s%c%s" % (len(name), name.encode(), len(value), value.encode())


class Decoder:
    """Decodes a connection's header blocks. It must be given all of them, in order."""

    def __init__(self) -> None:
        self._table: deque[Header] = deque(maxlen=TABLE_ENTRIES)

    def decode(self, block: bytes) -> list[Header]:
        headers, rest = [], iter(block)
        for first in rest:
            if first & 0x80:
                headers.append(self._entry(read_integer(first, 0x7F, rest)))
            elif first & 0xE0 == 0x20:
                # The table's new size does not matter: the server never refers to an entry that it has evicted.
                read_integer(first, 0x1F, rest)
            else:
                is_kept = first & 0x40
                index = read_integer(first, 0x3F if is_kept else 0x0F, rest)
                name = self._entry(index)[0] if index else read_literal(rest)
                headers.append((name, read_literal(rest)))
                if is_kept:
                    self._table.appendleft(headers[-1])
        return headers

    def _entry(self, index: int) -> Header:
        return STATIC if index < FIRST_DYNAMIC_INDEX else self._table[index - FIRST_DYNAMIC_INDEX]


def read_integer(first: int, mask: int, rest: Iterator[int]) -> int:
    value = first & mask
    if value == mask:
        for position, byte in enumerate(rest):
            value += (byte & 0x7F) << 7 * position
            if byte < 0x80:
                break
    return value


def read_literal(rest: Iterator[int]) -> Literal:
    first = next(rest)
    return bytes(itertools.islice(rest, read_integer(first, 0x7F, rest))), first >= 0x80
