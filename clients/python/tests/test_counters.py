"""Arithmetic and appends give the right result, or raise an error."""

import uuid
from typing import Any

import plinth
import pytest


def test_text_of_eight_bytes_is_no_counter(db: Any) -> None:
    db.put("stock", "10000000")
    with pytest.raises(plinth.RefusedError, match="not a counter"):
        db.add("stock", 1)
    with pytest.raises(ValueError, match="is text"):
        db.get_int("stock")
    assert db.get("stock") == b"10000000"


def test_a_number_in_quotes_is_refused(db: Any) -> None:
    batch = plinth.Batch()
    with pytest.raises(TypeError, match="pass an int"):
        batch.atomic("min", "stock", "50")

    # The first byte of this counter is the character "2".
    db.add("stock", 50)
    batch.compare("stock", ">=", "100")
    with pytest.raises(plinth.CheckFailedError):
        db.commit(batch)


def test_min_and_max_are_signed(db: Any) -> None:
    batch = plinth.Batch()
    for degrees in (5, -1, 3):
        batch.atomic("min", "lowest", degrees)
        batch.atomic("max", "highest", degrees)
    db.commit(batch)
    assert (db.get_int("lowest"), db.get_int("highest")) == (-1, 5)


def test_an_append_that_does_not_fit_is_refused(db: Any) -> None:
    db.put("journal", "x" * 99_999)
    batch = plinth.Batch()
    batch.atomic("append_if_fits", "journal", "entry")
    with pytest.raises(plinth.RefusedError, match="does not fit"):
        db.commit(batch)


def test_an_addition_returns_its_sum_also_when_it_is_repeated(db: Any) -> None:
    name = uuid.uuid4().hex
    assert db.add_and_get("tickets", 2, idempotency_key=name) == 2
    assert db.add_and_get("tickets", -5) == -3
    assert db.add_and_get("tickets", 2, idempotency_key=name) == 2
    assert db.get_int("tickets") == -3
