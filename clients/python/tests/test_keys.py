"""Single keys, ranges, conditions, batches and watches, by the blocking and asynchronous client."""

import pickle
import threading
import time
import uuid
from datetime import timedelta
from typing import Any

import httpx
import plinth
import pytest
from conftest import PATIENCE, eventually
from plinth.tuples import Versionstamp, unpack


def test_text_stands_for_its_utf8_and_values_are_read_as_bytes(db: Any) -> None:
    db.put("greeting", "grüß dich")
    assert db.get(b"greeting") == "grüß dich".encode()
    db.put(b"\x00\xfe", b"\xff\x00")
    assert db.get(b"\x00\xfe") == b"\xff\x00"
    assert db.get("missing") is None
    with pytest.raises(TypeError, match="not int"):
        db.put("number", 1)


@pytest.mark.parametrize("key", ["", ".", "..", "a/../b", "a b+%2F?#", "a/watch", b"\x00\n\xfe"])
def test_any_bytes_are_a_key(db: Any, key: str | bytes) -> None:
    raw = key.encode() if isinstance(key, str) else key
    db.put(key, "here")
    assert db.get(key) == b"here"
    assert list(db.list(key)) == [(raw, b"here")]
    assert next(db.watch(key)) == b"here"
    db.delete(key)
    assert db.get(key) is None


def test_commits_are_ordered(db: Any) -> None:
    first, second = db.put("a", "1"), db.put("a", "2")
    assert first.version <= second.version
    assert first.versionstamp < second.versionstamp


def test_a_write_may_expect_a_value(db: Any) -> None:
    db.put("owner", "ada", expected=None)
    with pytest.raises(plinth.CheckFailedError) as refused:
        db.put("owner", "bert", expected=None)
    assert (refused.value.outcome, refused.value.key) == ("not_committed", b"owner")
    with pytest.raises(plinth.CheckFailedError) as refused:
        db.put(b"\xfe", "", expected="ada")
    assert pickle.loads(pickle.dumps(refused.value)).key == b"\xfe"
    db.put("owner", "bert", expected="ada")
    with pytest.raises(plinth.CheckFailedError):
        db.delete("owner", expected="ada")
    assert db.get("owner") == b"bert"
    db.delete("owner", expected="bert")
    assert db.get("owner") is None


def test_a_write_may_expect_that_nobody_has_written_since(db: Any) -> None:
    first = db.put("versioned", "a")
    assert db.get_versioned("versioned") == (b"a", first.version)
    db.put("versioned", "b", version=first.version)
    db.put("versioned", "a")
    with pytest.raises(plinth.CheckFailedError):
        db.delete("versioned", version=first.version)
    _, version = db.get_versioned("versioned")
    db.delete("versioned", version=version)
    assert db.get_versioned("versioned") is None
    db.put("versioned", "new", version=0)


def test_a_counter_is_added_to(db: Any) -> None:
    assert db.get_int("visits") == 0
    db.add("visits", 5)
    db.add("visits", -7)
    assert db.get_int("visits") == -2
    db.put("visits", "50")
    with pytest.raises(ValueError, match="a counter has 8"):
        db.get_int("visits")


def test_a_named_write_takes_effect_once(db: Any) -> None:
    name = uuid.uuid4().hex
    first = db.add("visits", 1, idempotency_key=name)
    assert db.add("visits", 1, idempotency_key=name) == first
    assert db.get_int("visits") == 1
    with pytest.raises(plinth.RefusedError) as refused:
        db.add("visits", 2, idempotency_key=name)
    assert refused.value.code == "idempotency_mismatch"


def test_a_range_is_listed_over_many_pages(db: Any) -> None:
    batch = plinth.Batch()
    expected = [(f"n/{number:04}".encode(), str(number).encode()) for number in range(1200)]
    for key, value in expected:
        batch.put(key, value)
    batch.put("m", "before")
    batch.put("n0", "behind")
    db.commit(batch)

    def rows(*args: Any, **kwargs: Any) -> list[tuple[bytes, bytes]]:
        return eventually("a listing", lambda: list(db.list(*args, **kwargs)))

    assert rows("n/") == expected
    assert rows("n/", reverse=True) == expected[::-1]
    assert rows("n/", limit=1001) == expected[:1001]
    assert list(db.list("n/", limit=0)) == []
    assert rows("n/", start="n/1198") == expected[1198:]
    assert rows(start="n/0001", end="n/0003") == expected[1:3]
    assert len(rows()) == 1202


def test_keys_are_read_at_an_older_version(db: Any) -> None:
    db.put("past/a", "1")
    version = db.read_version()
    db.put("past/a", "2")
    db.put("past/b", "3")
    assert [db.get(key, at=version) for key in ("past/a", "past/b")] == [b"1", None]
    assert list(db.list("past/", at=version)) == [(b"past/a", b"1")]


def test_a_range_is_read_at_one_version(db: Any) -> None:
    batch = plinth.Batch()
    for number in range(1500):
        batch.put(f"n/{number:04}", "old")

    def values() -> set[bytes]:
        db.commit(batch)
        rows = db.list("n/")
        next(rows)
        db.put("n/1499", "new")
        return {value for _, value in rows}

    assert eventually("a listing", values) == {b"old"}


@pytest.mark.parametrize("reverse", [False, True])
def test_a_range_outlives_its_version_if_it_may(database: plinth.Database, reverse: bool) -> None:
    batch = plinth.Batch()
    keys = [f"n/{number:04}".encode() for number in range(1500)]
    for key in keys:
        batch.put(key, "")
    database.commit(batch)
    pinned = database.list("n/", reverse=reverse)
    free = database.list("n/", reverse=reverse, one_version=False)
    next(pinned)
    found = [next(free)[0]]
    # A deletion beyond the documented limits ends older reads of its ranges, which here lie in the second page.
    version, large = database.read_version(), "n/0100/" if reverse else "n/1400/"
    clear = plinth.Batch()
    for number in range(8_200):
        clear.delete_prefix(f"{large}{number:04}/")
    database.commit(clear)

    def is_expired() -> bool:
        try:
            list(database.list(large, at=version))
        except plinth.AbortedError:
            return True
        return False

    eventually("expiry", is_expired)

    # No retry can bring the version back, so the error must not wait for the timeout.
    began = time.monotonic()
    assert is_expired()
    with pytest.raises(plinth.AbortedError):
        database.get(f"{large}8199/a", at=version)
    assert time.monotonic() - began < PATIENCE / 2

    with pytest.raises(plinth.AbortedError, match="transaction_too_old"):
        list(pinned)
    found += [key for key, _ in free]
    assert found == (keys[::-1] if reverse else keys)


def test_a_batch_is_committed_as_a_whole(db: Any) -> None:
    batch = plinth.Batch()
    batch.check("owner", None)
    batch.put("owner", "ada")
    batch.add("count", 1)
    batch.atomic("max", "highest", 7)
    batch.append("queue/", "job")
    commit = db.commit(batch)
    assert list(db.list("queue/")) == [(b"queue/" + commit.versionstamp, b"job")]
    with pytest.raises(plinth.CheckFailedError):
        db.commit(batch)
    assert (db.get_int("count"), db.get_int("highest")) == (1, 7)
    clearing = plinth.Batch()
    clearing.delete_prefix("queue/")
    clearing.delete_range("count", "counu")
    db.commit(clearing)
    assert [key for key, _ in db.list()] == [b"highest", b"owner"]


@pytest.mark.parametrize("prefix", ["queue/", ("queue",)])
def test_appends_all_arrive_in_order(db: Any, database: plinth.Database, prefix: Any) -> None:
    jobs = [f"job {number}".encode() for number in range(304)]
    batch = plinth.Batch()
    batch.append(prefix, jobs[0])
    batch = pickle.loads(pickle.dumps(batch))
    for job in jobs[1:300]:
        batch.append(prefix, job)
    db.commit(batch)

    def append_around_a_read(tx: plinth.Transaction) -> None:
        tx.append(prefix, jobs[300])
        tx.get("other")
        tx.append(prefix, jobs[301])

    database.run(append_around_a_read)
    for job in jobs[302:]:
        database.run(plinth.Transaction.append, prefix, job)
    assert [value for _, value in db.list(prefix)] == jobs


def test_a_database_appends_once_for_an_idempotency_key(db: Any) -> None:
    idempotency_key = uuid.uuid4().hex
    first = db.append("log/", "first", idempotency_key=idempotency_key)
    db.append("log/", "first", idempotency_key=idempotency_key)
    second = db.append("log/", "second")
    assert list(db.list()) == [(b"log/" + first.versionstamp, b"first"), (b"log/" + second.versionstamp, b"second")]


def test_the_first_append_to_each_prefix_has_the_key_of_earlier_releases(database: plinth.Database) -> None:
    batch = plinth.Batch()
    for prefix in ("a/", ("t",), "b/", b"a/", ("t",)):
        batch.append(prefix, "")
    stamp = database.commit(batch).versionstamp
    assert [key for key, _ in database.list(start="a")] == [b"a/" + stamp, b"a/" + stamp + b"\0\1", b"b/" + stamp]
    assert [unpack(key)[1] for key, _ in database.list(("t",))] == [Versionstamp(stamp, 0), Versionstamp(stamp, 1)]


def test_an_append_beyond_the_last_order_is_refused() -> None:
    batch = plinth.Batch()
    for _ in range(65_536):
        batch.append("queue/", "")
    with pytest.raises(ValueError, match="65,536 values"):
        batch.append("queue/", "")


def test_a_request_that_can_never_succeed_is_refused(db: Any) -> None:
    with pytest.raises(plinth.RefusedError) as refused:
        db.put("k", b"x" * ((3 << 19) + 1))
    assert refused.value.code == "limit_exceeded"
    assert refused.value.facts
    with pytest.raises(plinth.RefusedError, match="system_key"):
        db.get(b"\xff/x")


def test_a_watch_tells_the_value_and_then_each_new_one(db: Any, cluster: Any) -> None:
    # Line separators of Unicode do not end an event.
    values = ["one", "two\u2028\x85", b"\xff" * 90_000, None]
    seen = []
    with plinth.Database(cluster.url, timeout=PATIENCE) as other:
        for value in db.watch("k"):
            seen.append(value)
            if len(seen) > len(values):
                break
            following = values[len(seen) - 1]
            if following is None:
                other.delete("k")
            else:
                other.put("k", following)
    assert seen == [None, b"one", "two\u2028\x85".encode(), b"\xff" * 90_000, None]


def test_a_watch_ends_with_its_time(db: Any, cluster: Any) -> None:
    with plinth.Database(cluster.url, timeout=PATIENCE) as other:
        change = threading.Timer(0.5, other.put, ("k", "v"))
        change.start()
        begun = time.monotonic()
        assert list(db.watch("k", timeout=2)) == [None, b"v"]
        assert time.monotonic() - begun >= 1.9
        change.join()


def test_a_prefix_is_followed_change_by_change(db: Any, cluster: Any) -> None:
    first = db.put("jobs/1", "a")
    db.put("other", "x")
    db.delete("jobs/1")
    batch = plinth.Batch()
    batch.put("jobs/2", "b")
    batch.put("jobs/3", "c")
    last = db.commit(batch)
    seen = []
    for change in db.watch_prefix("jobs/", after=first.version - 1):
        seen.append(change)
        if len(seen) == 4:
            break
    assert [(change.key, change.value) for change in seen] == [
        (b"jobs/1", b"a"),
        (b"jobs/1", None),
        (b"jobs/2", b"b"),
        (b"jobs/3", b"c"),
    ]
    assert (seen[0].version, seen[3].version) == (first.version, last.version)
    assert list(db.watch_prefix("jobs/", after=last.version, timeout=0.3)) == []


def test_a_key_with_a_ttl_goes_after_its_time(db: Any) -> None:
    began = time.monotonic()
    db.put("session", "ada", ttl=2)
    db.put("kept", "ada", ttl=2)
    db.put("kept", "ada")
    eventually("the end of the lease", lambda: db.get("session") is None)
    assert time.monotonic() - began >= 2
    assert db.get("kept") == b"ada"


def test_a_ttl_is_rounded_up_to_seconds(db: Any, cluster: Any) -> None:
    ttls = {"a": 60, "b": 60.0, "c": 60.2, "d": 1.1 * 50, "e": timedelta(days=2, milliseconds=1)}
    for key, ttl in ttls.items():
        db.put(f"ttl/{key}", "", ttl=ttl)
    leases = httpx.get(f"{cluster.url}/v1/keys?prefix=ttl/&leases=true", timeout=PATIENCE).json()["leases"]
    assert [lease["ttl"] for lease in leases] == ["60s", "60s", "61s", "55s", "172801s"]
    with db.lease(timedelta(minutes=1)) as lease, db.lock("lock", ttl=59.5) as lock:
        assert (lease.ttl, lock.held) == (60, True)
    assert db.lease(0.2, keep_alive=False).ttl == 1
    for ttl in (0, -0.5, timedelta()):
        with pytest.raises(plinth.RefusedError, match="from 1s to 366d"):
            db.put("k", "", ttl=ttl)
    with pytest.raises(ValueError, match="finite"):
        db.put("k", "", ttl=float("inf"))


def test_a_prefix_or_range_is_deleted_in_one_call(db: Any) -> None:
    for key in ("a", "a/", "a/1", "a0", "b", "c", ("t", 1), ("t\0",)):
        db.put(key, "")
    db.delete_prefix("a/")
    db.delete_prefix(("t",))
    db.delete_range("b", "c")
    assert [key for key, _ in db.list()] == [plinth.tuples.pack(("t\0",)), b"a", b"a0", b"c"]


def test_an_empty_prefix_deletes_nothing(db: Any) -> None:
    db.put("a", "1")
    for delete_prefix in (db.delete_prefix, plinth.Batch().delete_prefix):
        for prefix in ("", b"", ()):
            with pytest.raises(ValueError, match="delete_range"):
                delete_prefix(prefix)
    assert db.get("a") == b"1"

    db.delete_range(b"", b"\xff")
    assert db.get("a") is None


def test_bounds_narrow_a_prefix(db: Any, database: plinth.Database) -> None:
    for key in ("account/1", "user/1", "user/2", "zone/1"):
        db.put(key, "")
    first, second = (b"user/1", b""), (b"user/2", b"")
    for bounds, expected in [
        ({"start": "5"}, [first, second]),
        ({"end": "zz", "reverse": True}, [second, first]),
        ({"start": "user/2", "end": "zz"}, [second]),
        ({"end": "user/2"}, [first]),
        ({"start": "z"}, []),
        ({"end": "b"}, []),
    ]:
        assert list(db.list("user/", **bounds)) == expected
        assert database.run(lambda tx, **bounds: list(tx.list("user/", **bounds)), **bounds) == expected


def test_get_many_returns_values_in_order(db: Any) -> None:
    db.put("a", "")
    db.put(b"\xfe", b"\xff")
    assert db.get_many(iter([b"\xfe", "missing", "a", "a"])) == [b"\xff", None, b"", b""]
    assert db.get_many([]) == []
    with pytest.raises(TypeError, match="single key"):
        db.get_many("abc")


@pytest.mark.parametrize(("count", "size"), [(10_001, 1), (170, 100_000), (11, 3 << 19)])
def test_get_many_exceeds_the_limits_of_one_request(database: plinth.Database, count: int, size: int) -> None:
    database.put("k", b"x" * size)
    assert database.get_many(["k"] * count + ["missing"]) == [b"x" * size] * count + [None]


def test_entries_and_changes_have_the_fields_of_their_keys(db: plinth.Database) -> None:
    created = db.put("fields/a", "1").version
    with db.watch_prefix("fields/", after=created) as changes:
        changed = db.put("fields/a", "22").version
        change = next(changes)
    fields = plinth.KeyFields(mod_version=changed, create_version=created, change_count=2)
    assert (tuple(change), change.fields) == ((changed, b"fields/a", b"22", None), fields)
    assert db.get_entry("fields/a") == (b"fields/a", b"22", 2, fields)
    assert db.get_entry("fields/a", at=created) == (b"fields/a", b"1", 1, (created, created, 1, None))
    assert db.get_entry("fields/b") is None

    db.put("fields/b", "", ttl=60)
    first, second = db.list_entries("fields/")
    assert first == db.get_entry("fields/a")
    assert second.fields.lease_hash is not None
    without_values = [entry._replace(value=None) for entry in (second, first)]
    assert list(db.list_entries("fields/", keys_only=True, reverse=True)) == without_values
    assert (db.count("fields/"), db.count("fields/", at=changed), db.count("fields/", start="z")) == (2, 1, 0)
