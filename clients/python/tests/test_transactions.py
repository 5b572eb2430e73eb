"""Functions that are run until they are committed."""

import asyncio
import threading
from collections.abc import Iterator

import httpx
import plinth
import pytest
from conftest import PATIENCE, Cluster


def test_a_transaction_sees_its_own_changes_and_nobody_else_does(database: plinth.Database) -> None:
    def change(transaction: plinth.Transaction) -> list[tuple[bytes, bytes]]:
        transaction.put("a", "1")
        transaction.add("n", 2)
        assert transaction.get("a") == b"1"
        assert transaction.get_int("n") == 2
        assert database.get("a") is None
        transaction.delete("n")
        return list(transaction.list())

    assert database.run(change) == [(b"a", b"1")]
    assert list(database.list()) == [(b"a", b"1")]


def test_more_changes_than_a_request_takes_are_one_transaction(
    database: plinth.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("plinth._core.transaction.REQUEST_OPERATIONS", 2)

    def fill(transaction: plinth.Transaction) -> None:
        for number in range(5):
            transaction.put(str(number), "")

    database.run(fill)
    assert len(list(database.list())) == 5


def test_a_conflict_runs_the_function_again(database: plinth.Database, cluster: Cluster) -> None:
    """Two clients add to a number by reading and writing it. The first one is late."""
    database.put("n", "1")
    read: list[bytes | None] = []

    with plinth.Database(cluster.url, timeout=PATIENCE) as other:

        def double(transaction: plinth.Transaction) -> int:
            value = transaction.get("n")
            read.append(value)
            if len(read) == 1:
                other.put("n", "10")
            result = 2 * int(value or b"0")
            transaction.put("n", str(result))
            return result

        assert database.run(double) == 20
    assert read == [b"1", b"10"]
    assert database.get("n") == b"20"


def test_an_exception_gives_the_transaction_up(database: plinth.Database) -> None:
    def fail(transaction: plinth.Transaction) -> None:
        transaction.put("a", "1")
        transaction.get("a")
        raise LookupError("no such account")

    with pytest.raises(LookupError):
        database.run(fail)
    assert database.get("a") is None


def test_a_failure_that_is_caught_is_not_committed(database: plinth.Database) -> None:
    def careless(transaction: plinth.Transaction) -> None:
        transaction.put("a", b"x" * ((3 << 19) + 1))
        with pytest.raises(plinth.RefusedError):
            transaction.get("a")
        transaction.put("b", "1")

    with pytest.raises(plinth.RefusedError, match="limit_exceeded"):
        database.run(careless)
    assert list(database.list()) == []


def test_a_transactional_function_has_a_transaction_or_joins_one(database: plinth.Database) -> None:
    @database.transactional
    def append(transaction: plinth.Transaction, text: str, *, times: int = 1) -> bytes:
        """Appends."""
        value = (transaction.get("text") or b"") + text.encode() * times
        transaction.put("text", value)
        return value

    @database.transactional
    def both(transaction: plinth.Transaction) -> None:
        append(transaction, "b")
        append(transaction, "c", times=2)
        assert database.get("text") == b"a"

    assert append("a") == b"a"
    both()
    assert database.get("text") == b"abcc"
    assert append.__doc__ == "Appends."


def test_a_function_must_have_run_when_it_returns(database: plinth.Database) -> None:
    def generate(transaction: plinth.Transaction) -> Iterator[None]:
        transaction.put("a", "1")
        yield

    async def coroutine(transaction: plinth.Transaction) -> None:
        transaction.put("a", "1")

    for function in (generate, coroutine):
        with pytest.raises(TypeError, match="must not return"):
            database.run(function)


def test_a_transaction_that_is_over_takes_no_change(database: plinth.Database) -> None:
    kept = database.run(lambda transaction: transaction)
    with pytest.raises(RuntimeError, match="over"):
        kept.put("a", "1")
    with pytest.raises(RuntimeError, match="over"):
        kept.get("a")


def test_asynchronous_transactions_do_not_lose_updates(cluster: Cluster) -> None:
    async def work() -> int:
        async with plinth.AsyncDatabase(cluster.url, timeout=PATIENCE) as database:
            await database.delete("n")

            @database.transactional
            async def increment(transaction: plinth.AsyncTransaction, by: int) -> None:
                value = int(await transaction.get("n") or b"0")
                transaction.put("n", str(value + by))

            @database.transactional
            async def twice(transaction: plinth.AsyncTransaction) -> None:
                await increment(transaction, 1)
                await increment(transaction, 1)
                assert [item async for item in transaction.list("n")]

            await asyncio.gather(*(increment(1) for _ in range(10)), twice())
            return int(await database.get("n") or b"0")

    assert asyncio.run(work()) == 12


class Losing(httpx.HTTPTransport):
    """Loses the answer to each first request for a commit, after the cluster has carried it out."""

    def __init__(self) -> None:
        super().__init__()
        self.lost = 0
        self._lock = threading.Lock()
        self._seen: set[bytes] = set()

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        response = super().handle_request(request)
        with self._lock:
            if b"idempotency_id" not in request.content or request.content in self._seen:
                return response
            self._seen.add(request.content)
            self.lost += 1
        response.read()
        raise httpx.ReadError("the connection was reset")


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("reads", [False, True])
def test_a_commit_whose_answer_is_lost_takes_effect_once(cluster: Cluster, reads: bool) -> None:
    with plinth.Database(cluster.url, timeout=PATIENCE) as database:
        losing = Losing()
        database._io._client_options["transport"] = losing
        runs = 0

        def count(transaction: plinth.Transaction) -> None:
            nonlocal runs
            runs += 1
            if reads:
                transaction.get("other")
            transaction.add("n", 1)

        database.run(count)
        database.add("n", 1)
        assert losing.lost == 2
        assert (database.get_int("n"), runs) == (2, 1)


def test_a_cluster_that_is_gone_is_unavailable(dead_address: str) -> None:
    with plinth.Database(dead_address, timeout=0.3) as database:
        with pytest.raises(plinth.UnavailableError) as refused:
            database.put("a", "1")
        assert refused.value.outcome == "not_committed"
        with pytest.raises(plinth.UnavailableError):
            database.run(lambda transaction: transaction.get("a"))
        with pytest.raises(plinth.UnavailableError):
            next(database.watch("a"))


def test_gateways_are_named_in_several_ways(
    monkeypatch: pytest.MonkeyPatch, cluster: Cluster, dead_address: str
) -> None:
    monkeypatch.setenv("PLINTH_URL", f"{dead_address}, {cluster.url}/")
    with plinth.Database() as database:
        database.put("a", "1")
    with plinth.Database(cluster.url.removeprefix("http://"), dead_address) as database:
        assert database.get("a") == b"1"
    with pytest.raises(ValueError, match="not the URL of a gateway"):
        plinth.Database("ftp://localhost")


def test_a_gateway_that_is_cut_off_is_left_for_another() -> None:
    asked: list[str] = []

    def answer(request: httpx.Request) -> httpx.Response:
        asked.append(request.url.host)
        if request.url.host == "working":
            return httpx.Response(200, content=b"1", headers={"Plinth-Version": "1"})
        problem = {"code": "not_ready", "detail": "no epoch", "retryable": True, "outcome": "not_committed"}
        return httpx.Response(503, json=problem)

    with plinth.Database("cut-off", "working") as database:
        database._io._client_options["transport"] = httpx.MockTransport(answer)
        database._gateways.current = 0
        assert [database.get("a"), database.get("a")] == [b"1", b"1"]
    assert asked == ["cut-off", "working", "working"]


@pytest.mark.parametrize(("lost_responses", "outcome"), [(0, "not_committed"), (1, "unknown")])
def test_a_quota_says_nothing_about_an_attempt_whose_response_was_lost(lost_responses: int, outcome: str) -> None:
    requests: list[httpx.Request] = []

    def answer(request: httpx.Request) -> httpx.Response:
        requests.append(request)
        if len(requests) <= lost_responses:
            raise httpx.ReadTimeout("no response")
        problem = {"code": "limit_exceeded", "detail": "full", "retryable": False, "outcome": "not_committed"}
        return httpx.Response(413, json=problem | {"retry": "never", "facts": {"quota": "storage_bytes"}})

    with plinth.Database("first", "second") as database:
        database._io._client_options["transport"] = httpx.MockTransport(answer)
        with pytest.raises(plinth.RefusedError) as refused:
            database.put("a", "1")
    assert (len(requests), refused.value.outcome) == (lost_responses + 1, outcome)


def test_methods_can_be_transactional(database: plinth.Database) -> None:
    class Counter:
        key = "n"

        @database.transactional
        def add(self, tx: plinth.Transaction, amount: int) -> int:
            tx.add(self.key, amount)
            return tx.get_int(self.key)

        @database.transactional
        def add_and_fail(self, tx: plinth.Transaction) -> None:
            raise LookupError(self.add(tx, 10))

        @classmethod
        @database.transactional
        def read(cls, tx: plinth.Transaction) -> int:
            return tx.get_int(cls.key)

        @staticmethod
        @database.transactional
        def read_key(tx: plinth.Transaction, key: str) -> int:
            return tx.get_int(key)

    assert Counter().add(amount=1) == 1
    assert Counter.add(Counter(), 2) == 3
    with pytest.raises(LookupError, match="13"):
        Counter().add_and_fail()
    assert Counter.read() == Counter().read_key("n") == 3


def test_stop_iteration_reaches_the_caller(database: plinth.Database) -> None:
    with pytest.raises(StopIteration):
        database.run(lambda tx: next(tx.list("empty/")))
