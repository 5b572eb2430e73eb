"""Starting, cancelling and closing watches."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from itertools import takewhile
from typing import Any

import httpx
import plinth
import pytest
from conftest import PATIENCE, Cluster, eventually, intercept


def test_a_watch_starts_when_it_is_created(db: Any) -> None:
    db.put("k", "old")
    changes, values = db.watch_prefix("k", timeout=PATIENCE), db.watch("k", timeout=PATIENCE)
    db.put("k", "new")
    assert next(changes).value == b"new"
    assert [next(values), next(values)] == [b"old", b"new"]


def test_an_entered_watch_sees_the_writes_of_other_clients(db: Any, database: plinth.Database) -> None:
    with db.watch_prefix("k", timeout=PATIENCE) as changes:
        database.put("k", "v")
        assert next(changes).value == b"v"
    assert list(changes) == []


async def test_a_commit_does_not_overtake_the_start_of_a_watch(adb: plinth.AsyncDatabase) -> None:
    proceed = asyncio.Event()

    async def delay_start(send: Any, request: Any) -> Any:
        if request.url.endswith("/read_version"):
            await proceed.wait()
        return await send(request)

    intercept(adb, delay_start)
    changes = adb.watch_prefix("k")
    with pytest.raises(plinth.UnavailableError, match="watch to start"):
        await adb.with_timeout(0.05).put("k", "early")
    proceed.set()
    await adb.put("k", "v")
    assert (await anext(changes)).value == b"v"


def test_an_asynchronous_watch_starts_without_an_event_loop(
    adb: plinth.AsyncDatabase, database: plinth.Database
) -> None:
    changes = adb.watch_prefix("k", timeout=PATIENCE)
    database.put("k", "v")

    async def first() -> plinth.Change:
        async with adb:
            return await anext(changes)

    assert asyncio.run(first()).value == b"v"


async def test_a_watch_survives_a_cancelled_wait(adb: plinth.AsyncDatabase) -> None:
    async with aclosing(adb.watch_prefix("k")) as changes:
        for value in (b"1", b"2"):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(changes), 0.001)
            await adb.put("k", value)
            assert (await anext(changes)).value == value
    assert await anext(changes, None) is None


@pytest.mark.parametrize("closed", ["watch", "database"])
def test_closing_wakes_a_waiting_consumer(db: Any, closed: str) -> None:
    changes, seen = db.watch_prefix("k"), []
    with ThreadPoolExecutor() as threads:
        consumer = threads.submit(seen.extend, changes)
        db.put("k", "v")
        eventually("the first change", lambda: seen)
        (changes if closed == "watch" else db).close()
        # After 10 s, the gateway's progress event would wake the consumer anyway.
        consumer.result(timeout=8)
    assert len(seen) == 1


@pytest.mark.parametrize("expires", [False, True])
def test_list_and_watch_leaves_no_gap_and_no_overlap(
    db: Any, database: plinth.Database, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, expires: bool
) -> None:
    monkeypatch.setattr("plinth._core.listing.PAGE_KEYS", 2)
    database.run(lambda tx: [tx.put(f"k/{number}", "old") for number in range(1, 6)])
    before = dict(database.list("k/"))
    batch = plinth.Batch()
    batch.put("k/0", "new")
    batch.delete_range("k/2", "k/4")
    batch.put("k/5", "new")
    after = {b"k/0": b"new", b"k/1": b"old", b"k/4": b"old", b"k/5": b"new"}
    pending = [batch]

    async def write_between_pages(send: Any, request: Any) -> Any:
        if "cursor=" in request.url and pending:
            version = database.commit(pending.pop()).version
            eventually(
                "the empty batch that follows a commit", lambda: int(cluster.ask("read_version")["version"]) > version
            )
            if expires:
                return httpx.Response(409, json={"code": "transaction_too_old", "detail": "expired"})
        return await send(request)

    intercept(db, write_between_pages)
    items, changes = db.list_and_watch("k/", timeout=PATIENCE)
    assert list(items.items()) == list((after if expires else before).items())
    database.put("k/end", "")
    missed = list(takewhile(lambda change: change.key != b"k/end", changes))
    assert bool(missed) != expires
    for change in missed:
        change.apply_to(items)
    assert items == after


def test_a_range_deletion_stays_within_the_watched_prefix(db: Any, database: plinth.Database) -> None:
    database.run(lambda tx: [tx.put(f"{prefix}/{number}", "") for prefix in "abc" for number in range(500)])
    items, changes = db.list_and_watch("b/", timeout=PATIENCE)
    assert len(items) == 500
    database.run(lambda tx: tx.delete_range(b"", b"\xff"))
    while items:
        change = next(changes)
        assert b"b/" <= change.key <= (change.end or change.key) <= b"b0"
        change.apply_to(items)


def test_a_watch_reports_only_the_result_of_a_transaction(db: Any, database: plinth.Database) -> None:
    database.put("k/a", "old")
    batch = plinth.Batch()
    batch.delete("k/a")
    batch.put("k/a", "draft")
    batch.put("k/a", "new")
    batch.put("k/b", "draft")
    batch.delete("k/b")
    with db.watch_prefix("k/", timeout=PATIENCE) as changes:
        database.commit(batch)
        database.put("k/end", "")
        seen = takewhile(lambda change: change.key != b"k/end", changes)
        assert [(change.key, change.value) for change in seen] == [(b"k/a", b"new")]
