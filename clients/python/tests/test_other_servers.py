"""URLs that lead to another program, or to a gateway behind a proxy."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import httpx
import plinth
import pytest
from conftest import PATIENCE, Cluster

Respond = Callable[[str, str, dict[str, str], bytes], httpx.Response]
Serve = Callable[[Respond], str]


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Starts HTTP servers that call `respond(method, path, headers, body)`, and returns their addresses."""
    with ExitStack() as cleanup:

        def start(respond: Respond) -> str:
            class Handler(BaseHTTPRequestHandler):
                def handle_any(self) -> None:
                    body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                    response = respond(self.command, self.path, dict(self.headers), body)
                    self.send_response_only(response.status_code)
                    for name, value in response.headers.items():
                        self.send_header(name, value)
                    self.end_headers()
                    self.wfile.write(response.content)

                do_GET = do_POST = do_PUT = do_DELETE = handle_any  # noqa: N815

            server = cleanup.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            cleanup.callback(server.shutdown)
            return f"127.0.0.1:{server.server_port}"

        yield start


@pytest.mark.parametrize(
    "response",
    [
        httpx.Response(200, html="<h1>Welcome</h1>"),
        httpx.Response(200, html="<h1>Welcome</h1>", headers={"Served-By": "web-1"}),
        httpx.Response(200, json={"status": "ok"}),
        httpx.Response(200, text="OK"),
        httpx.Response(302, headers={"Location": "/login"}),
        httpx.Response(404, json={"code": 404, "detail": "Not Found"}),
    ],
)
def test_another_program_is_an_error(connect: Callable[..., Any], serve: Serve, response: httpx.Response) -> None:
    address = serve(lambda *_: response)
    db = connect(address)
    for call in (
        lambda: db.get("k"),
        lambda: db.put("k", "v"),
        lambda: list(db.list()),
        lambda: db.lease(10),
        lambda: next(db.watch("k")),
        lambda: next(db.watch_prefix("k", after=1)),
    ):
        with pytest.raises(plinth.RefusedError, match=f"not_a_gateway: the response of {address} "):
            call()


def test_another_program_among_the_gateways_is_skipped(
    connect: Callable[..., Any], serve: Serve, database: plinth.Database, cluster: Cluster
) -> None:
    database.put("k", "v")
    db = connect(serve(lambda *_: httpx.Response(200, html="<h1>Welcome</h1>")), cluster.url)
    db._gateways.current = 0
    assert db.get("k") == b"v"


@pytest.mark.usefixtures("database")
def test_a_proxy_may_strip_plinths_headers(serve: Serve, cluster: Cluster) -> None:
    def forward(method: str, path: str, headers: dict[str, str], body: bytes) -> httpx.Response:
        response = upstream.request(method, cluster.url + path, headers=headers, content=body)
        kept = {name: value for name, value in response.headers.items() if name in {"content-type", "etag"}}
        return httpx.Response(response.status_code, headers=kept, content=response.content)

    with httpx.Client(timeout=PATIENCE) as upstream, plinth.Database(serve(forward), timeout=PATIENCE) as db:
        with db.lease(60) as lease:
            db.put("page", "<h1>Welcome</h1>", lease=lease)
            assert db.get("page") == db.run(lambda tx: tx.get("page")) == b"<h1>Welcome</h1>"
            assert len(list(db.list("page"))) == 1
        assert db.get("page") is None


@pytest.mark.parametrize("status", [502, 503, 504])
def test_watches_locks_and_renewals_continue_after_a_proxys_error(connect: Any, serve: Serve, status: int) -> None:
    lease = {"lease": "0" * 31 + "1", "ttl": "1s", "version": "1"}
    event = 'data: {"changes": [{"key": "k", "value": "v", "version": "2"}], "version": "2"}\n\n'
    attempts: Counter[str] = Counter()
    renewed = threading.Event()

    def fail_twice(method: str, path: str, headers: dict[str, str], _: bytes) -> httpx.Response:
        route = f"{method} {path.partition('?')[0]}"
        attempts[route] += 1
        if attempts[route] <= 2:
            return httpx.Response(status, html="<h1>No upstream</h1>")
        if "text/event-stream" in headers.values():
            return httpx.Response(200, headers={"Content-Type": "text/event-stream"}, content=event)
        if path.startswith("/v1/locks"):
            return httpx.Response(200, json={"token": "7", "owner": "ada"})
        if method == "PUT":
            renewed.set()
        return httpx.Response(200, json=lease)

    db = connect(serve(fail_twice))
    assert next(db.watch_prefix("k", after=1, timeout=PATIENCE)).value == b"v"
    with db.lease(1):
        assert renewed.wait(PATIENCE)
    with db.lock("job", ttl=60) as lock:
        assert lock.token == 7


@pytest.mark.parametrize("gateways", [1, 2])
@pytest.mark.parametrize("data", ['data: {"changes": [], "version": "1", "unavailable": "down"}', ': "down"'])
def test_a_watch_is_not_silent_during_a_long_outage(
    connect: Callable[..., Any], serve: Serve, gateways: int, data: str
) -> None:
    headers = {"Content-Type": "text/event-stream; charset=utf-8"}
    response = httpx.Response(200, headers=headers, content=f"event: unavailable\n{data}\n\n")
    db = connect(*(serve(lambda *_: response) for _ in range(gateways)), timeout=0.3)

    with pytest.raises(plinth.UnavailableError, match="cannot be read"):
        next(db.watch_prefix("k", after=1, timeout=PATIENCE))


def test_only_a_proxy_that_is_passed_gets_requests(
    connect: Any, serve: Serve, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxied = []

    def refuse(_method: str, path: str, *_: object) -> httpx.Response:
        proxied.append(path)
        return httpx.Response(404)

    proxy = f"http://{serve(refuse)}"
    for name in ("http_proxy", "all_proxy"):
        monkeypatch.setenv(name, proxy)
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    assert (connect(cluster.url).get("missing"), proxied) == (None, [])

    with pytest.raises(plinth.RefusedError):
        connect(cluster.url, proxy=proxy).get("missing")
    assert proxied[0].startswith(f"{cluster.url}/v1/keys")


def test_a_redirect_is_not_followed(connect: Any, serve: Serve) -> None:
    received = []

    def record(*request: object) -> httpx.Response:
        received.append(request)
        return httpx.Response(404)

    target = f"http://{serve(record)}"
    with pytest.raises(plinth.PlinthError):
        connect(serve(lambda *_: httpx.Response(307, headers={"Location": target})), timeout=1).put("k", "v")
    assert received == []


def test_a_listing_follows_an_advancing_standby_only_on_request(connect: Any, serve: Serve) -> None:
    def standby(_method: str, path: str, *_: object) -> httpx.Response:
        if "cursor=" in path:
            return httpx.Response(200, json={"version": "2", "items": [{"key": "b", "value": ""}]})
        return httpx.Response(200, json={"version": "1", "items": [{"key": "a", "value": ""}], "cursor": "c"})

    db = connect(serve(standby))
    with pytest.raises(plinth.AbortedError, match="one_version=False"):
        list(db.list(consistency="stale"))
    assert list(db.list(consistency="stale", one_version=False)) == [(b"a", b""), (b"b", b"")]
