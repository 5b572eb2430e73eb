"""The cluster under test, and clients of it.

`PLINTH_TEST_URL` names a gateway of a cluster on this machine that the tests may write to, and
whose processes they may kill.
"""

import asyncio
import functools
import inspect
import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, TypeVar

import httpx
import plinth
import pytest

PATIENCE = 60
T = TypeVar("T")


class Cluster:
    """What the tests ask of a cluster beside its keys."""

    def __init__(self, url: str) -> None:
        self.url = url

    def ask(self, path: str) -> Any:
        return httpx.get(f"{self.url}/v1/{path}", timeout=30).raise_for_status().json()

    def epoch(self) -> int:
        return self.ask("status")["epoch"]

    def gateways(self) -> list[str]:
        return [row["url"] for row in self.ask("processes")["processes"] if row["service"].startswith("gateway-")]

    def gateway(self) -> int:
        """The process behind `url`."""
        return next(row["os_pid"] for row in self.ask("processes")["processes"] if row["url"] == self.url)

    def commit_proxy(self) -> int:
        """A process of the epoch. Others that stand by may be killed unnoticed."""
        return self.ask("layout")["config"]["layout"]["commit_proxies"][0]["up"]["os_pid"]

    def log(self) -> int:
        """A log of the epoch."""
        return self.ask("layout")["config"]["layout"]["logs"][0]["service"]["up"]["os_pid"]

    def storage(self) -> int:
        return next(
            row["os_pid"] for row in self.ask("processes")["processes"] if row["service"].startswith("storage-")
        )


class ExtraCluster:
    """A cluster of one node that a test starts for itself."""

    def __init__(self, executable: Path, directory: Path) -> None:
        self._executable = executable
        self._directory = directory
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"

    def run(self, *arguments: str) -> str:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PLINTH_")}
        environment["PLINTH_URL"] = self.url
        return subprocess.check_output([self._executable, *arguments], cwd=self._directory, env=environment, text=True)

    @contextmanager
    def running(self, *flags: str) -> Iterator[None]:
        self.run("up", "--detach", "--nodes=1", "--one-process", "--no-jaeger", f"--gateway-port={self.port}", *flags)
        try:
            yield
        finally:
            self.run("down")


def eventually(what: str, attempt: Callable[[], T]) -> T:
    """Returns the first result that is true. A cluster that recovers may refuse to answer.

    On a busy machine a listing may take longer than its version is kept, and is begun again.
    """
    deadline = time.monotonic() + PATIENCE
    last: object = None
    while time.monotonic() < deadline:
        try:
            if last := attempt():
                return last
        except (httpx.HTTPError, plinth.AbortedError) as error:
            last = error
        time.sleep(0.05)
    raise AssertionError(f"{what}: {last!r}")


class Synchronized:
    """Makes an object of the asyncio client callable like its blocking counterpart, so one test covers both."""

    def __init__(self, target: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._target = target
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._target, name)
        if not callable(attribute):
            return attribute

        async def call(*args: Any, **kwargs: Any) -> Any:
            result = attribute(*args, **kwargs)
            # Programs need not await a watch, so the tests do not either.
            if inspect.isawaitable(result) and not isinstance(result, plinth.AsyncWatch):
                result = await result
            return self._wrap(result)

        return lambda *args, **kwargs: asyncio.run_coroutine_threadsafe(call(*args, **kwargs), self._loop).result()

    def _wrap(self, result: Any) -> Any:
        if type(result) is tuple:
            return tuple(map(self._wrap, result))
        asynchronous = hasattr(result, "__anext__") or hasattr(result, "__aenter__")
        return Synchronized(result, self._loop) if asynchronous else result

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        try:
            return self.__anext__()
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self) -> Any:
        return self.__aenter__()

    def __exit__(self, *exception: object) -> None:
        self.__aexit__(*exception)


@pytest.fixture(scope="session")
def cluster() -> Cluster:
    url = os.environ.get("PLINTH_TEST_URL")
    if not url:
        pytest.exit("PLINTH_TEST_URL names no cluster that the tests may use", returncode=2)
    return Cluster(url)


@pytest.fixture(scope="module")
def executable(cluster: Cluster) -> Path:
    """The program that the cluster under test runs."""
    return eventually(
        "a running gateway", lambda: (link := Path(f"/proc/{cluster.gateway()}/exe")).exists() and link.readlink()
    )


@pytest.fixture
def database(cluster: Cluster) -> Iterator[plinth.Database]:
    """The blocking client, with no key left of the last test."""
    with plinth.Database(cluster.url, timeout=PATIENCE) as database:
        database.run(lambda transaction: transaction.delete_range(b"", b"\xff"))
        yield database


@pytest.fixture(params=["blocking", "asynchronous"])
def connect(request: pytest.FixtureRequest) -> Iterator[Callable[..., Any]]:
    """Opens clients of either kind, which are called in the same way and closed after the test."""
    with ExitStack() as cleanup:
        loop = cleanup.enter_context(asyncio.Runner()).get_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        cleanup.callback(thread.join)
        cleanup.callback(loop.call_soon_threadsafe, loop.stop)

        def open_client(*urls: str, timeout: float = PATIENCE, **options: Any) -> Any:
            if request.param == "blocking":
                return cleanup.enter_context(plinth.Database(*urls, timeout=timeout, **options))
            return cleanup.enter_context(Synchronized(plinth.AsyncDatabase(*urls, timeout=timeout, **options), loop))

        yield open_client


@pytest.fixture
def db(connect: Callable[..., Any], database: plinth.Database, cluster: Cluster) -> Any:
    """Either client, on an empty database."""
    return connect(cluster.url)


@pytest.fixture
def adb(database: plinth.Database, cluster: Cluster) -> plinth.AsyncDatabase:
    """The asyncio client for an `async def` test, on an empty database."""
    return plinth.AsyncDatabase(cluster.url, timeout=PATIENCE)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Runs an `async def` test in a new event loop, and closes its `adb` there."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters}

    async def run() -> None:
        async with arguments["adb"], asyncio.timeout(PATIENCE):
            await pyfuncitem.obj(**arguments)

    asyncio.run(run())
    return True


@pytest.fixture
def dead_address() -> Iterator[str]:
    """An address that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


def intercept(client: Any, hook: Callable[..., Any]) -> None:
    """Routes a client's requests, except streams, through `await hook(send, request)`."""
    client._io.send = functools.partial(hook, client._io.send)
