"""Tuple keys."""

import math
from typing import Any
from uuid import UUID

import plinth
import pytest
from plinth.tuples import Float32, Versionstamp, pack, unpack

# In ascending order.
ENCODINGS = [
    (None, "00"),
    (b"", "01 00"),
    (b"\x00\xff", "01 00ff ff 00"),
    ("é", "02 c3a9 00"),
    ("é\0", "02 c3a9 00ff 00"),
    ((), "05 00"),
    ((None,), "05 00ff 00"),
    ((b"", None, (0,)), "05 0100 00ff 051400 00"),
    (-(2**64), "0b f6 fe ffffffffffffffff"),
    (1 - 2**64, "0c 0000000000000000"),
    (-256, "12 feff"),
    (-255, "13 00"),
    (-1, "13 fe"),
    (0, "14"),
    (1, "15 01"),
    (256, "16 0100"),
    (2**64 - 1, "1c ffffffffffffffff"),
    (2**64, "1d 09 01 0000000000000000"),
    (Float32(-2), "20 3fffffff"),
    (Float32(0.1), "20 bdcccccd"),
    (-math.inf, "21 000fffffffffffff"),
    (-0.0, "21 7fffffffffffffff"),
    (0.0, "21 8000000000000000"),
    (1.5, "21 bff8000000000000"),
    (False, "26"),
    (True, "27"),
    (UUID(int=1), "30 00000000000000000000000000000001"),
    (Versionstamp(bytes(range(10)), 258), "33 00010203040506070809 0102"),
]


def test_elements_have_foundationdbs_encoding() -> None:
    for element, encoding in ENCODINGS:
        assert pack((element,)) == bytes.fromhex(encoding)


def test_pairs_round_trip_and_keep_their_order() -> None:
    pairs = [(first, second) for first, _ in ENCODINGS for second, _ in ENCODINGS]
    assert repr([unpack(key) for key in sorted(map(pack, pairs))]) == repr(pairs)


def test_the_long_form_of_an_eight_byte_integer_is_read() -> None:
    assert unpack(b"\x1d\x08" + b"\xff" * 8 + b"\x0b\xf7" + bytes(8)) == (2**64 - 1, 1 - 2**64)


def test_invalid_input_is_rejected() -> None:
    for key in (b"text", b"\x02open", b"\x01\x00\xff", b"\x05\x14", b"\x16\x01", b"\x1d", b"\x21\x00"):
        with pytest.raises(ValueError, match="not a packed tuple"):
            unpack(key)
    with pytest.raises(ValueError, match="255 bytes"):
        pack((256**255,))
    for elements in ("text", ({},)):
        with pytest.raises(TypeError):
            pack(elements)


def test_a_tuple_prefix_matches_whole_elements(db: Any) -> None:
    inside, outside = [("user",), ("user", -1), ("user", 9), ("user", 10, "name")], [("user\0",), ("users", 1)]
    changes = db.watch_prefix(("user",))
    for key in outside + inside:
        db.put(key, "v")
    assert db.get(("user", 9)) == b"v"
    assert [unpack(key) for key, _ in db.list(("user",))] == inside
    assert [unpack(key) for key, _ in db.list(("user",), start=("user", 0), end=("user", 10))] == [("user", 9)]
    assert [unpack(next(changes).key) for _ in inside] == inside
    batch = plinth.Batch()
    batch.delete_prefix(("user",))
    batch.append(("log",), "deleted")
    stamp = Versionstamp(db.commit(batch).versionstamp)
    assert [unpack(key) for key, _ in db.list()] == [("log", stamp), *outside]
