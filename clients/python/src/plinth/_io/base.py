"""The interface between client logic and I/O.

Client logic is a set of coroutines that await only an `IO`. `AsyncIO` suspends them as usual. `BlockingIO`
blocks instead, so the same coroutines run to completion in one step, without an event loop.
"""

import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any, Final, Protocol, Self

import httpx

from plinth._encoding import Json
from plinth._settings import Settings
from plinth.errors import UnavailableError

CONNECT_SECONDS: Final = 3.0

# httpx lets some TLS errors through without wrapping them.
NETWORK_ERRORS: Final = (httpx.TransportError, ssl.SSLError)
Reply = httpx.Response | httpx.TransportError | ssl.SSLError


class UnsentError(UnavailableError):
    """The time ran out before a request was sent, so nothing is known about the cluster."""


@dataclass(frozen=True)
class Request:
    """A request to one gateway."""

    method: str
    url: str
    accept: str
    timeout: float
    json: Json | None = None

    def arguments(self) -> dict[str, Any]:
        """Returns the keyword arguments for httpx."""
        return {
            "method": self.method,
            "url": self.url,
            "headers": {"Accept": self.accept},
            "json": self.json,
            "timeout": httpx.Timeout(self.timeout, connect=min(CONNECT_SECONDS, self.timeout)),
        }


class Resource(Protocol):
    async def close(self) -> None: ...


class Stream(Protocol):
    """A streamed response. The first read sends the request."""

    async def read(self) -> bytes | Reply | None:
        """Returns the next chunk, the reply if the request failed, or None at the end."""

    async def close(self) -> None:
        """Closes the connection, and interrupts a read in another thread or task."""


class Event(Protocol):
    def set(self) -> None: ...

    def is_set(self) -> bool: ...

    async def wait(self, seconds: float) -> None:
        """Returns when the event is set or the time has passed."""


class IO(ABC):
    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._client_options: dict[str, Any] = {
            "headers": settings.headers(),
            "auth": settings.token_file,
            "verify": settings.tls_context(),
            # HTTP_PROXY is meant for other traffic, and its proxy would see every token and value.
            "trust_env": False,
            "proxy": settings.proxy,
        }
        self._closed = False

    def __reduce__(self) -> tuple[type[Self], tuple[Settings]]:
        return type(self), (self.settings,)

    def _check_open(self) -> None:
        if self._closed:
            raise RuntimeError("the database is closed")

    @abstractmethod
    async def send(self, request: Request) -> Reply: ...

    @abstractmethod
    def stream(self, request: Request) -> Stream: ...

    @abstractmethod
    def permit(self, deadline: float, *, urgent: bool) -> AbstractAsyncContextManager[None]:
        """Counts a request as in flight. Unless it is urgent, first waits for room, at most until the deadline."""

    @abstractmethod
    async def watches_started(self, deadline: float) -> None:
        """Waits until all watches created so far have a position. Raises `UnavailableError` at the deadline."""

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    def mutex(self) -> AbstractAsyncContextManager[None]: ...

    @abstractmethod
    def event(self) -> Event: ...

    @abstractmethod
    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> object:
        """Runs `work` in the background, without keeping the program from exiting."""

    @abstractmethod
    def adopt(self, resource: Resource) -> None:
        """Closes the resource along with the database, unless it has been garbage collected by then."""

    @abstractmethod
    async def close(self) -> None: ...
