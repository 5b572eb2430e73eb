"""Databases and transactions that are shared by tasks, threads and processes."""

import asyncio
import multiprocessing
import pickle
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from typing import Any

import httpx
import plinth
import pytest
from conftest import PATIENCE, intercept


@pytest.mark.parametrize("changed", ["a", "b", "range/1"])
async def test_gathered_reads_belong_to_one_transaction(adb: plinth.AsyncDatabase, changed: str) -> None:
    attempts = 0

    async def body(tx: plinth.AsyncTransaction) -> None:
        nonlocal attempts
        attempts += 1
        tx.add("before", 1)
        await asyncio.gather(tx.get("a"), anext(tx.list("range/"), None), tx.get("b"))
        if attempts == 1:
            await adb.put(changed, "conflict")
        tx.add("after", 1)

    await adb.run(body)
    assert attempts >= 2
    assert (await adb.get_int("before"), await adb.get_int("after")) == (1, 1)


async def test_gathered_reads_see_earlier_writes_and_share_requests(adb: plinth.AsyncDatabase) -> None:
    requests = []

    async def record(send: Any, request: Any) -> Any:
        requests.append(request)
        return await send(request)

    async def write_and_read(tx: plinth.AsyncTransaction, number: int) -> int:
        tx.add(("n", number), number)
        return await tx.get_int(("n", number))

    intercept(adb, record)
    assert await adb.run(lambda tx: asyncio.gather(*(write_and_read(tx, n) for n in range(300)))) == list(range(300))
    assert len(requests) < 30


def test_threads_share_a_transaction(database: plinth.Database) -> None:
    def write_and_read(tx: plinth.Transaction, number: int) -> int:
        tx.add("total", 1)
        tx.add(("n", number), number)
        return tx.get_int(("n", number))

    with ThreadPoolExecutor(8) as threads:
        assert database.run(lambda tx: list(threads.map(write_and_read, [tx] * 40, range(40)))) == list(range(40))
    assert database.get_int("total") == 40


@pytest.mark.parametrize("delivered", [False, True])
@pytest.mark.parametrize("stage", ["mutations", "reads"])
async def test_a_cancelled_read_neither_loses_nor_repeats_writes(
    adb: plinth.AsyncDatabase, stage: str, delivered: bool
) -> None:
    stalled = asyncio.Event()

    async def stall_once(send: Any, request: Any) -> Any:
        if stage in (request.json or {}) and not stalled.is_set():
            if delivered:
                await send(request)
            stalled.set()
            await asyncio.Future()
        return await send(request)

    async def body(tx: plinth.AsyncTransaction) -> int:
        tx.add("n", 1)
        cancelled, other = asyncio.create_task(tx.get("a")), asyncio.create_task(tx.get_int("n"))
        await stalled.wait()
        cancelled.cancel()
        return await other

    intercept(adb, stall_once)
    assert await adb.run(body) == 1
    assert await adb.get_int("n") == 1


async def test_a_commit_waits_for_writes_that_another_task_is_sending(adb: plinth.AsyncDatabase) -> None:
    reads = []

    async def body(tx: plinth.AsyncTransaction) -> None:
        tx.put("k", "first")
        tx.add("n", 1)
        reads.append(asyncio.create_task(tx.get("a")))
        await asyncio.sleep(0)
        tx.put("k", "second")

    await adb.run(body)
    await asyncio.wait(reads)
    assert (await adb.get("k"), await adb.get_int("n")) == (b"second", 1)


async def test_a_failure_in_a_task_group_is_retried(adb: plinth.AsyncDatabase) -> None:
    failures = [httpx.ReadError("reset")]

    async def fail_once(send: Any, request: Any) -> Any:
        return failures.pop() if failures and "reads" in (request.json or {}) else await send(request)

    async def body(tx: plinth.AsyncTransaction) -> None:
        tx.add("n", 1)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(tx.get("a"))
            tasks.create_task(tx.get("b"))

    intercept(adb, fail_once)
    await adb.run(body)
    assert (failures, await adb.get_int("n")) == ([], 1)


async def test_a_batch_that_grows_during_its_commit_is_retried_unchanged(adb: plinth.AsyncDatabase) -> None:
    batch = plinth.Batch()
    batch.add("n", 1)
    failures = [httpx.ReadError("reset")]

    async def lose_response(send: Any, request: Any) -> Any:
        response = await send(request)
        batch.add("n", 10)
        return failures.pop() if failures else response

    intercept(adb, lose_response)
    await adb.commit(batch)
    assert await adb.get_int("n") == 1


async def test_many_tasks_share_few_connections(adb: plinth.AsyncDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plinth._io.tasks.REQUESTS_IN_FLIGHT", 4)

    async def body(tx: plinth.AsyncTransaction) -> None:
        await tx.get("a")
        tx.add("n", 1)

    await asyncio.gather(*(adb.run(body) if number % 2 else adb.add("n", 1) for number in range(40)))
    assert await adb.get_int("n") == 40
    assert len(adb._io._pool().clients) == 4


def test_event_loops_share_a_database(adb: plinth.AsyncDatabase) -> None:
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda _: asyncio.run(adb.add("n", 1)), range(9)))
    assert asyncio.run(adb.get_int("n")) == 9


def echo(database: plinth.Database, name: str) -> None:
    database.put(name, name)
    for _ in range(20):
        assert database.get(name) == name.encode()


def test_forked_processes_leave_their_parents_connections_alone(database: plinth.Database) -> None:
    changes = database.watch_prefix("watched", timeout=PATIENCE)
    database.put("watched", "1")
    assert next(changes).value == b"1"
    database.put("watched", "2")

    def child(name: str) -> None:
        echo(database, name)
        assert next(changes).value == b"2"
        database.close()

    children = [multiprocessing.get_context("fork").Process(target=child, args=(name,)) for name in "abc"]
    for process in children:
        process.start()
    echo(database, "parent")
    for process in children:
        process.join()
        assert process.exitcode == 0
    assert next(changes).value == b"2"


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_databases_and_errors_pass_through_a_process_pool(database: plinth.Database, method: str) -> None:
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
        pool.submit(database.put, "k", "v").result()
        with pytest.raises(plinth.CheckFailedError) as failed:
            pool.submit(database.put, "k", "w", expected=None).result()
        assert (failed.value.code, failed.value.facts["check"]) == ("check_failed", "0")
        assert pool.submit(database.get, "k").result() == b"v"


def test_a_transaction_stays_in_its_process(database: plinth.Database) -> None:
    def child(tx: plinth.Transaction) -> None:
        with pytest.raises(RuntimeError, match="forked"):
            tx.put("k", "lost")

    def body(tx: plinth.Transaction) -> int | None:
        with pytest.raises(TypeError, match="another process"):
            pickle.dumps(tx)
        process = multiprocessing.get_context("fork").Process(target=child, args=(tx,))
        process.start()
        process.join()
        return process.exitcode

    assert database.run(body) == 0
