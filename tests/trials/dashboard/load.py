"""A light load with each kind of request that the dashboard shows."""

import contextlib
import json
import threading
from collections.abc import Iterator

from harness import connect, request

# The load's watches and leases. The numbers differ, so that a panel cannot pass with the wrong one.
HTTP_WATCHES = 3
ETCD_WATCHES = 5
LEASES = 7

# The keys that `send_round` writes, and its kinds of request.
KEYS = 2
KINDS = 7

ETCD_KEY = {"key": "Yg=="}


def send_round(http_port: int, etcd_port: int) -> None:
    """Sends each kind of request once. Some fail during the recovery; one that always fails is found in the metrics."""
    put = ETCD_KEY | {"value": "MQ=="}
    for port, method, path, body in [
        (http_port, "PUT", "/v1/keys/a", 1),
        (http_port, "GET", "/v1/keys/a", None),
        (http_port, "GET", "/v1/keys?prefix=a", None),
        (http_port, "POST", "/v1/transactions", {"mutations": [{"set": {"key": "a", "value": "2"}}]}),
        (etcd_port, "POST", "/v3/kv/put", put),
        (etcd_port, "POST", "/v3/kv/range", ETCD_KEY),
        (etcd_port, "POST", "/v3/kv/txn", {"success": [{"request_put": put}]}),
    ]:
        with contextlib.suppress(OSError):
            request(port, method, path, None if body is None else json.dumps(body))


@contextlib.contextmanager
def sending(http_port: int, etcd_port: int) -> Iterator[None]:
    """Sends requests during a block."""
    stop = threading.Event()

    def send() -> None:
        while not stop.wait(0.1):
            send_round(http_port, etcd_port)

    sender = threading.Thread(target=send)
    sender.start()
    try:
        yield
    finally:
        stop.set()
        sender.join()


@contextlib.contextmanager
def holding(http_port: int, etcd_port: int) -> Iterator[None]:
    """Holds leases and watches during a block. Each watch has a connection of its own."""

    def call_for_leases(method: str) -> None:
        for lease in range(1, LEASES + 1):
            request(etcd_port, "POST", f"/v3/lease/{method}", json.dumps({"ID": lease, "TTL": 3600})).require_success()

    call_for_leases("grant")
    with contextlib.ExitStack() as connections:
        for _ in range(HTTP_WATCHES):
            connection = connections.enter_context(contextlib.closing(connect(http_port, 30)))
            connection.request("GET", "/v1/keys?prefix=w&watch", headers={"Accept": "text/event-stream"})
        for _ in range(ETCD_WATCHES):
            connection = connections.enter_context(contextlib.closing(connect(etcd_port, 30)))
            connection.request("POST", "/v3/watch", json.dumps({"create_request": {"key": "dw=="}}))
        yield
    call_for_leases("revoke")
