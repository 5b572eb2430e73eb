"""Leases and locks."""

import asyncio
import multiprocessing
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import httpx
import plinth
import pytest
from conftest import PATIENCE, Cluster, eventually, intercept


def test_an_update_keeps_the_lease(db: Any) -> None:
    with db.lease(60) as lease:
        db.put("worker", "idle", lease=lease)
        db.put("worker", "busy", keep_lease=True)
        assert db.get("worker") == b"busy"
    assert db.get("worker") is None
    with pytest.raises(plinth.RefusedError, match="key_not_found"):
        db.put("worker", "idle", keep_lease=True)


def test_keys_share_a_lease(db: Any, database: plinth.Database) -> None:
    with db.lease(60) as lease:
        db.put("a", "1", lease=lease)
        database.run(lambda tx: tx.put("b", tx.get("a"), lease=lease.id))
        lease.renew()
        assert db.get_many(["a", "b"]) == [b"1", b"1"]
        assert not lease.wait_lost(0)
    assert not lease.alive
    assert list(db.list()) == []
    lease.revoke()
    with pytest.raises(plinth.RefusedError, match="not_found"):
        lease.renew()
    with pytest.raises(plinth.RefusedError, match="not_found"):
        db.put("a", "1", lease=lease)


def test_keep_alive_outlasts_the_ttl_and_a_frozen_gateway(
    connect: Any, database: plinth.Database, cluster: Cluster
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        db = connect(cluster.url, f"127.0.0.1:{frozen.getsockname()[1]}")
        db._gateways.current = 0

        async def freeze_after_grant(send: Any, request: Any) -> Any:
            if request.url.endswith("/leases"):
                db._gateways.current = 1
            return await send(request)

        intercept(db, freeze_after_grant)
        renewed, unrenewed = db.lease(4), database.lease(4, keep_alive=False)
        database.put("renewed", "", lease=renewed)
        database.put("unrenewed", "", lease=unrenewed)
        eventually("expiry", lambda: database.get("unrenewed") is None)
        assert (renewed.alive, unrenewed.alive) == (True, False)
        assert database.get("renewed") == b""
        db.close()
        assert not renewed.alive


def test_a_lock_is_exclusive_and_its_tokens_increase(db: Any) -> None:
    tokens = []

    def increment(_: int) -> None:
        with db.lock("locks/1") as lock:
            tokens.append(lock.token)
            db.put("n", str(int(db.get("n") or 0) + 1))

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(increment, range(8)))
    assert list(db.list()) == [(b"n", b"8")]
    assert tokens == sorted(set(tokens))


def test_a_lock_times_out_and_is_released_after_an_exception(db: Any) -> None:
    with pytest.raises(LookupError), db.lock("lock") as lock:
        for timeout in (0, 0.1):
            with pytest.raises(plinth.LockTimeoutError):
                db.lock("lock", timeout=timeout)
        assert lock.held
        raise LookupError
    assert not lock.held
    with db.lock("lock", timeout=0):
        lock.release()


def test_a_lock_lists_its_holder_and_a_waiter_replaces_a_deleted_ticket(
    db: Any, database: plinth.Database, cluster: Cluster
) -> None:
    def queue() -> Any:
        return cluster.ask("leases?lock=job")["leases"]

    with ThreadPoolExecutor(1) as threads:
        with database.lock("job"):
            waiter = threads.submit(db.lock, "job")
            eventually("the waiter", lambda: [it["lock"]["holds"] for it in queue()] == [True, False])
            assert all(it["lock"]["label"].startswith(socket.gethostname()) for it in queue())
            database.delete(queue()[1]["keys"][0])
        with waiter.result():
            assert [len(it["keys"]) for it in queue()] == [2]
    assert list(db.list()) == []


def test_a_lock_ignores_nested_locks(db: Any) -> None:
    with db.lock("job/1"), db.lock("job", timeout=0) as outer:
        assert outer.held


def test_a_lock_that_cannot_exclude_etcds_clients_is_refused(db: Any) -> None:
    db.put("job/state", "1")
    for name in ("job", ("job", 1), "n" * 2_000):
        with pytest.raises(plinth.RefusedError, match="PLINTH_LOCK_TICKETS=0"):
            db.lock(name)
    assert list(db.list()) == [(b"job/state", b"1")]


@pytest.mark.parametrize("setting", ["", "off"])
def test_an_unknown_setting_of_tickets_is_refused(db: Any, monkeypatch: pytest.MonkeyPatch, setting: str) -> None:
    monkeypatch.setenv("PLINTH_LOCK_TICKETS", setting)
    with pytest.raises(ValueError, match="PLINTH_LOCK_TICKETS"):
        db.lock("job")


def test_tickets_can_be_switched_off(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PLINTH_LOCK_TICKETS", "0")
    with db.lock("job") as lock:
        assert list(db.list()) == [(b"job", lock.owner)]


def test_a_disconnected_holder_knows_before_its_successor_starts(db: Any, database: plinth.Database) -> None:
    reconnected = threading.Event()

    async def partition(send: Any, request: Any) -> Any:
        return await send(request) if reconnected.is_set() else httpx.ConnectError("unreachable")

    former = db.lock("lock", ttl=1)
    intercept(db, partition)
    with database.lock("lock") as successor:
        assert not former.held
        assert successor.token > former.token
        reconnected.set()
        with pytest.raises(plinth.LockLostError):
            former.release()
        database.run(lambda tx: tx.check_lock(successor))


def test_a_holder_notices_that_its_key_was_deleted(db: Any) -> None:
    with pytest.raises(plinth.LockLostError), db.lock("lock", ttl=1) as lock:
        db.delete("lock")
        assert lock.wait_lost(PATIENCE)


def test_a_holder_notices_that_its_ticket_was_deleted(db: Any) -> None:
    with pytest.raises(LookupError), db.lock("lock", ttl=3) as lock:
        db.delete_prefix("lock/")
        assert lock.wait_lost(PATIENCE)
        raise LookupError  # by now the key may or may not have expired


def test_a_waiter_survives_a_missed_release_and_the_end_of_its_lease(
    db: Any, database: plinth.Database, cluster: Cluster
) -> None:
    holder, leases = database.lock("lock"), []

    async def interfere(send: Any, request: Any) -> Any:
        if "/v1/locks" in request.url and len(leases) == 1:
            httpx.delete(f"{cluster.url}/v1/leases/{leases[0]}").raise_for_status()
            holder.release()
        response = await send(request)
        if request.url.endswith("/leases"):
            leases.append(response.json()["lease"])
        return response

    intercept(db, interfere)
    with db.lock("lock") as lock:
        assert lock.held
    assert len(leases) == 2


def test_any_key_can_name_a_lock_without_tickets(
    db: Any, database: plinth.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PLINTH_LOCK_TICKETS", "0")
    for name in ["", ".", "..", "a/../b", "/a//", b"\xfe", b"\x00\xff", "n" * 9_900]:
        with db.lock(name, timeout=0) as lock:
            assert database.get(name) == lock.owner
            with pytest.raises(plinth.LockTimeoutError):
                database.lock(name, timeout=0)
    assert list(db.list()) == []


def test_a_server_without_locks_is_an_error(db: Any) -> None:
    async def without_the_route(send: Any, request: Any) -> Any:
        return await send(replace(request, url=request.url.replace("/v1/locks", "/v1/unknown")))

    intercept(db, without_the_route)
    with pytest.raises(plinth.RefusedError, match="not_found"):
        db.lock("lock")


def test_a_ttl_and_a_list_of_urls_may_be_text(cluster: Cluster) -> None:
    with plinth.Database(f"{cluster.url},{cluster.url}") as db:
        with db.lease("2m") as lease:
            assert lease.ttl == 120
        with pytest.raises(ValueError, match="such as 30s"):
            db.lease("soon")


async def test_a_transaction_does_not_commit_after_its_lock_is_lost(adb: plinth.AsyncDatabase) -> None:
    async def body(tx: plinth.AsyncTransaction) -> None:
        await tx.check_lock(lock)
        await lock.release()
        tx.put("k", "unprotected")

    async with adb.lock("lock") as lock:
        with pytest.raises(plinth.LockLostError):
            await adb.run(body)
    assert await adb.get("k") is None


async def test_a_cancelled_acquisition_leaves_the_lock_free(adb: plinth.AsyncDatabase) -> None:
    async def cancel_after_commit(send: Any, request: Any) -> Any:
        response = await send(request)
        if "/v1/locks" in request.url:
            acquiring.cancel()
            await asyncio.Future()
        return response

    intercept(adb, cancel_after_commit)
    acquiring = asyncio.create_task(adb.lock("lock", ttl=600))
    with pytest.raises(asyncio.CancelledError):
        await acquiring
    assert await adb.get("lock") is None


def test_a_forked_child_does_not_release_its_parents_lock(database: plinth.Database) -> None:
    with database.lock("lock") as lock:
        child = multiprocessing.get_context("fork").Process(target=lock.__exit__, args=(None, None, None))
        child.start()
        child.join()
        assert (child.exitcode, database.get("lock")) == (0, lock.owner)
