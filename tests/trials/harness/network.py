"""Ports and HTTP requests, by default on loopback. Requests ignore proxy settings, and are never retried."""

import contextlib
import json
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from http.client import HTTPConnection
from typing import Any, Self

LOOPBACK = "127.0.0.1"


class StatusError(OSError):
    """A response does not report success. As in urllib, this is an OSError, like a failed connection."""

    def __init__(self, response: "Response") -> None:
        super().__init__(f"{response.request} returned {response.status}: {response.body[:300]!r}")
        self.status = response.status


@dataclass(frozen=True)
class Response:
    request: str  # the method and the path
    status: int
    body: bytes

    def require_success(self) -> Self:
        if self.status >= 300:
            raise StatusError(self)
        return self

    def json(self) -> Any:
        return json.loads(self.body)


def free_port() -> int:
    """Returns a port that is free now. Nothing reserves it."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def connect(port: int, timeout: float | None, host: str = LOOPBACK) -> HTTPConnection:
    """Returns a connection, which its first request opens."""
    return HTTPConnection(host, port, timeout=timeout)


def exchange(
    connection: HTTPConnection, method: str, path: str, body: str | bytes | None = None, headers: Mapping[str, str] = {}
) -> Response:
    """Sends a request and reads the whole response, whatever its status."""
    connection.request(method, path, body, headers)
    response = connection.getresponse()
    return Response(f"{method} {path}", response.status, response.read())


def request(
    port: int,
    method: str,
    path: str,
    body: str | bytes | None = None,
    headers: Mapping[str, str] = {},
    timeout: float = 10,
    host: str = LOOPBACK,
) -> Response:
    """Makes one exchange on a new connection."""
    with contextlib.closing(connect(port, timeout, host)) as connection:
        return exchange(connection, method, path, body, headers)


def listening_sockets(tables: str) -> dict[int, int]:
    """Returns the port of each listening socket's inode, from the text of /proc/net/tcp and tcp6."""
    rows = map(str.split, tables.splitlines())
    return {int(row[9]): int(row[1].split(":")[1], 16) for row in rows if row[3] == "0A"}
