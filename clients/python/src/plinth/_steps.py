"""What is asked of gateways, apart from how a client waits for the answers.

The functions that return `Steps` are generators. They yield requests to send and seconds to pause,
are given the reply to each request, and return what came of it. The blocking client and the
asynchronous one carry out the same steps.
"""

import json
import os
import random
import ssl
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from types import EllipsisType
from typing import Any, Final, Generic, Literal, TypeVar
from urllib.parse import quote, urlsplit

import httpx

from plinth._writes import (
    Batch,
    Change,
    Commit,
    Data,
    Json,
    Versioned,
    Writes,
    from_json,
    prefix_end,
    to_base64,
    to_bytes,
)
from plinth.errors import (
    AbortedError,
    PlinthError,
    RefusedError,
    UnavailableError,
    from_response,
    from_transport,
)

T = TypeVar("T")

Consistency = Literal["strict", "snapshot", "stale"]
Item = tuple[bytes, bytes]
Items = list[Item]

DEFAULT_URL: Final = "http://localhost:4000"
CONNECT_SECONDS: Final = 3.0
# A gateway answers within its own deadline of a few seconds. One that takes longer is frozen.
ANSWER_SECONDS: Final = 10.0
# A stream of events says every 10 s that it is alive.
SILENCE_SECONDS: Final = 25.0
FIRST_PAUSE: Final = 0.01
LONGEST_PAUSE: Final = 1.0
PAGE_KEYS: Final = 1000
# The longest a version can be as a number.
_VERSION_DIGITS: Final = 20
# The most mutations that a request may have.
REQUEST_MUTATIONS: Final = 10_000


@dataclass(frozen=True)
class Request:
    """A request to one gateway."""

    method: str
    url: str
    timeout: httpx.Timeout
    json: Json | None = None
    headers: Mapping[str, str] | None = None


Reply = httpx.Response | httpx.TransportError
Steps = Generator[Request | float, Reply | None, T]


def proof(token: str | None) -> dict[str, str]:
    """Returns the headers that tell whose requests they are."""
    return {"authorization": f"Bearer {token.strip()}"} if token else {}


def trusted(ca: str | None) -> ssl.SSLContext | bool:
    """Returns the authorities that a client trusts: those in a file, or the system's."""
    return ssl.create_default_context(cafile=ca) if ca else True


def gateway_urls(urls: Sequence[str]) -> list[str]:
    """Completes the URLs of gateways; without any, takes those that `PLINTH_URL` names."""
    named = urls or os.environ.get("PLINTH_URL", "").replace(",", " ").split() or [DEFAULT_URL]
    complete = [(url if "://" in url else f"http://{url}").rstrip("/") for url in named]
    for url in complete:
        parts = urlsplit(url)
        if parts.scheme not in {"http", "https"} or not parts.hostname:
            raise ValueError(f"not the URL of a gateway: {url}")
    return complete


def quote_key(key: Data) -> str:
    """Escapes a key for a URL. Dots too: a key `..` would lead out of the path."""
    return quote(to_bytes(key), safe="").replace(".", "%2E")


def key_query(key: Data) -> str:
    """Names a key in a query, where an empty one has its place too."""
    return f"/keys?key_b64={quote(to_base64(key), safe='')}"


class Patience:
    """Paces attempts until a deadline: pauses grow, and are random lest clients stay in step."""

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self._longest = FIRST_PAUSE

    def pause(self, error: PlinthError) -> float:
        """Returns how long to pause after an error. Raises it where time is over by then."""
        pause = error.retry_after + random.uniform(0, self._longest)
        self._longest = min(2 * self._longest, LONGEST_PAUSE)
        if time.monotonic() + pause >= self.deadline:
            raise error
        return pause


class Gateways:
    """The gateways of a cluster. Requests go to one of them until it fails."""

    def __init__(self, urls: Sequence[str], seconds: float) -> None:
        self.urls = urls
        self.seconds = seconds
        # Any of them, so that clients spread.
        self.current = random.randrange(len(urls))

    def deadline(self) -> float:
        """Returns when a call that begins now must have ended."""
        return time.monotonic() + self.seconds

    def url(self, path: str) -> str:
        """Returns where to ask now."""
        return self.urls[self.current] + path

    def error(self, reply: Reply | None, asked: int) -> PlinthError:
        """Tells why a request failed. Turns to the next gateway where the one asked can't serve."""
        assert reply is not None, "a request has no reply"
        error = from_response(reply) if isinstance(reply, httpx.Response) else from_transport(reply)
        # Another thread may have turned already.
        if isinstance(error, UnavailableError) and self.current == asked:
            self.current = (asked + 1) % len(self.urls)
        return error

    def ask(
        self,
        method: str,
        path: str,
        deadline: float,
        *,
        json: Json | None = None,
        raw: bool = False,
        repeat: bool = True,
        pinned: bool = False,
    ) -> Steps[httpx.Response]:
        """Asks until there is an answer that another attempt would not change.

        A request is pinned where it belongs to a transaction or a version that others began: once
        that is over, no attempt can succeed.
        """
        patience = Patience(deadline)
        headers = {"Accept": "application/octet-stream" if raw else "application/json"}
        unknown = False
        while True:
            left = max(deadline - time.monotonic(), 0.001)
            timeout = httpx.Timeout(min(ANSWER_SECONDS, left), connect=min(CONNECT_SECONDS, left))
            asked = self.current
            reply = yield Request(method, self.url(path), timeout, json, headers)
            if isinstance(reply, httpx.Response) and reply.is_success:
                return reply
            error = self.error(reply, asked)
            if isinstance(error, RefusedError) or (pinned and isinstance(error, AbortedError)):
                raise error
            # An earlier attempt may have taken effect, whatever became of the last one.
            unknown = unknown or error.outcome == "unknown"
            if unknown:
                error.outcome = "unknown"
            if not repeat:
                raise error
            yield patience.pause(error)

    def get(self, key: Data, consistency: Consistency) -> Steps[bytes | None]:
        """Reads a key."""
        path = f"/v1{key_query(key)}&consistency={consistency}"
        return (yield from value_of(self.ask("GET", path, self.deadline(), raw=True)))

    def get_versioned(self, key: Data) -> Steps[Versioned | None]:
        """Reads a key with the version of its last change."""
        answer = yield from found(self.ask("GET", f"/v1{key_query(key)}", self.deadline(), raw=True))
        if answer is None:
            return None
        tag = answer.headers["etag"].strip('"')
        # A tag of before versions were kept is a hash.
        return Versioned(answer.content, int(tag) if len(tag) <= _VERSION_DIGITS else 0)

    def commit(self, batch: Batch, idempotency_key: str | None = None) -> Steps[Commit]:
        """Commits a batch, which may be committed again."""
        json = {"checks": batch._checks, "mutations": batch._mutations}
        name = idempotency_key or new_name()
        return (yield from self.commit_at("/v1/transactions", json, name, self.deadline()))

    def commit_at(self, path: str, json: Json, name: str, deadline: float, *, pinned: bool = False) -> Steps[Commit]:
        """Commits under a name: however often it is asked for, it takes effect once."""
        json = {**json, "idempotency_id": name}
        answer = (yield from self.ask("POST", path, deadline, json=json, pinned=pinned)).json()
        stamp = answer.get("versionstamp")
        return Commit(int(answer["version"]), bytes.fromhex(stamp) if stamp else None)


def new_name() -> str:
    """Names a commit as no other is named."""
    return uuid.uuid4().hex


def value_of(asking: Steps[httpx.Response]) -> Steps[bytes | None]:
    """Reads the answer about a key: its value, or None where there is no such key."""
    answer = yield from found(asking)
    return None if answer is None else answer.content


def found(asking: Steps[httpx.Response]) -> Steps[httpx.Response | None]:
    """Waits for the answer about a key, which is None where there is no such key."""
    try:
        return (yield from asking)
    except RefusedError as error:
        if error.code == "key_not_found":
            return None
        raise


def one_write(
    change: Literal["put", "delete", "add"],
    key: Data,
    *arguments: Data | int | None,
    expected: Data | EllipsisType | None = ...,
    version: int | None = None,
) -> Batch:
    """Makes a batch of one change, with a check of the same key where a value or a version is expected."""
    batch = Batch()
    if not isinstance(expected, EllipsisType):
        batch.check(key, expected)
    if version is not None:
        batch.check_version(key, version)
    getattr(batch, change)(key, *arguments)
    return batch


class Listing:
    """Reads a range page by page."""

    def __init__(
        self,
        prefix: Data,
        *,
        start: Data | None,
        end: Data | None,
        limit: int | None,
        reverse: bool,
        one_version: bool = True,
    ) -> None:
        stem = to_bytes(prefix)
        self._start = stem if start is None else to_bytes(start)
        self._end = prefix_end(stem) if end is None else to_bytes(end)
        self._left = limit
        self._reverse = reverse
        self._one_version = one_version
        self._cursor: str | None = None
        self.over = limit == 0

    def _path(self) -> str:
        limit = PAGE_KEYS if self._left is None else min(self._left, PAGE_KEYS)
        if self._cursor:
            return f"/keys?cursor={quote(self._cursor, safe='')}&limit={limit}"
        ends = f"from={quote_key(self._start)}&to={quote_key(self._end)}"
        return f"/keys?{ends}&limit={limit}&reverse={str(self._reverse).lower()}"

    def page(self, gateways: Gateways) -> Steps[Items]:
        """Reads the next page, at the version of the first one."""
        pinned = self._cursor is not None
        try:
            asking = gateways.ask("GET", "/v1" + self._path(), gateways.deadline(), pinned=pinned)
            return self.take((yield from asking))
        except AbortedError:
            if self._one_version or not pinned:
                raise
            # The version is too old. The range goes on behind the last key, at a new one.
            self._cursor = None
            return []

    def take(self, answer: httpx.Response) -> Items:
        """Reads a page's items, and notes where the next page begins."""
        page = answer.json()
        items = [(from_json(item["key"]), from_json(item["value"])) for item in page["items"]]
        if items and self._reverse:
            self._end = items[-1][0]
        elif items:
            self._start = items[-1][0] + b"\0"
        if self._left is not None:
            self._left -= len(items)
        self._cursor = page.get("cursor")
        self.over = self._cursor is None or self._left == 0
        return items


class InteractiveTransaction(Writes):
    """A transaction that a gateway keeps. Changes go there before the next read, or at the end."""

    def __init__(self, gateways: Gateways, deadline: float) -> None:
        super().__init__()
        self._gateways = gateways
        self._deadline = deadline
        self._id: str | None = None
        self._failure: PlinthError | None = None
        self._committing = False

    def _ask(self, method: str, path: str, *, json: Json | None = None, raw: bool = False) -> Steps[httpx.Response]:
        """Asks once: changes of a transaction that are sent twice are made twice."""
        if self._closed:
            raise RuntimeError("the transaction is over")
        if self._failure:
            raise self._failure
        try:
            if self._id is None:
                begin = "/v1/transactions/begin"
                begun = yield from self._gateways.ask("POST", begin, self._deadline)
                self._id = begun.json()["transaction"]
            place = f"/v1/transactions/{self._id}{path}"
            asking = self._gateways.ask(method, place, self._deadline, json=json, raw=raw, repeat=False, pinned=True)
            return (yield from asking)
        except PlinthError as error:
            # A caller who catches the error must not commit what is left of the transaction.
            if error.code != "key_not_found":
                self._failure = error
            raise

    def _flush(self) -> Steps[None]:
        while self._mutations:
            some = self._mutations[:REQUEST_MUTATIONS]
            del self._mutations[:REQUEST_MUTATIONS]
            yield from self._ask("POST", "/operations", json={"mutations": some})

    def _get(self, key: Data) -> Steps[bytes | None]:
        yield from self._flush()
        return (yield from value_of(self._ask("GET", key_query(key), raw=True)))

    def _page(self, listing: Listing) -> Steps[Items]:
        yield from self._flush()
        return listing.take((yield from self._ask("GET", listing._path())))

    def _commit(self) -> Steps[None]:
        """Commits. One that has read nothing needs a single request."""
        if self._failure:
            raise self._failure
        if self._id is None and len(self._mutations) <= REQUEST_MUTATIONS:
            path, json = "/v1/transactions", {"mutations": self._mutations}
        else:
            yield from self._flush()
            path, json = f"/v1/transactions/{self._id}/commit", {}
        self._closed = self._committing = True
        if self._id or self._mutations:
            yield from self._gateways.commit_at(path, json, new_name(), self._deadline, pinned=self._id is not None)

    def _cancel(self) -> Steps[None]:
        """Frees the transaction's place at its gateway, which else keeps it for 5 s."""
        self._closed = True
        if self._id and not self._committing:
            path = f"/v1/transactions/{self._id}"
            with suppress(PlinthError):
                yield from self._gateways.ask("DELETE", path, time.monotonic() + 1, repeat=False)

    def _pause(self, error: PlinthError, patience: Patience) -> float:
        """Returns how long to pause before another attempt, or raises the error."""
        self._closed = True
        if not self._committing:
            error.outcome = "not_committed"
        elif error.outcome == "unknown":
            # It was asked for until time was over, and may have been committed.
            raise error
        return patience.pause(error)


class Events(ABC, Generic[T]):
    """Reads events, over as many streams as it takes."""

    def __init__(self, gateways: Gateways, seconds: float | None) -> None:
        self._gateways = gateways
        self._until = None if seconds is None else time.monotonic() + seconds
        self._patience: Patience | None = None
        self._silence = SILENCE_SECONDS
        self._rest = b""
        self._asked = 0

    @abstractmethod
    def _path(self) -> str:
        """Returns what a new stream is asked for."""

    @abstractmethod
    def _told(self, data: Any) -> Iterator[T]:
        """Reads an event."""

    def _left(self) -> float:
        return SILENCE_SECONDS if self._until is None else self._until - time.monotonic()

    def request(self) -> Request | None:
        """Returns what to ask for now, or None once the time is over."""
        self._silence = min(SILENCE_SECONDS, self._left())
        if self._silence <= 0:
            return None
        self._rest = b""
        self._asked = self._gateways.current
        timeout = httpx.Timeout(self._silence, connect=min(CONNECT_SECONDS, self._silence))
        headers = {"Accept": "text/event-stream"}
        return Request("GET", self._gateways.url(self._path()), timeout, headers=headers)

    def take(self, chunk: bytes) -> Iterator[T]:
        """Reads a part of a stream, and tells what is new."""
        self._patience = None
        *lines, self._rest = (self._rest + chunk).split(b"\n")
        for line in lines:
            if line.startswith(b"data:"):
                yield from self._told(json.loads(line.removeprefix(b"data:")))

    def late(self) -> bool:
        """Whether the stream would be waited for too long: its timeout was set when it began."""
        return self._until is not None and self._silence > self._left() + 0.1

    def pause(self, reply: Reply | None) -> float:
        """Returns how long to pause after a stream. Raises what another attempt won't change."""
        if self._left() <= 0:
            return 0
        if reply is None:
            # Streams end with their epoch.
            return FIRST_PAUSE
        error = self._gateways.error(reply, self._asked)
        if isinstance(error, RefusedError | AbortedError):
            raise error
        self._patience = self._patience or Patience(self._gateways.deadline())
        return self._patience.pause(error)


class Watch(Events[bytes | None]):
    """Follows the value of a key."""

    def __init__(self, gateways: Gateways, key: Data, seconds: float | None) -> None:
        super().__init__(gateways, seconds)
        self._key = quote_key(key)
        self._last: bytes | EllipsisType | None = ...

    def _path(self) -> str:
        return f"/v1/keys/{self._key}/watch"

    def _told(self, data: Any) -> Iterator[bytes | None]:
        # A new stream begins with the value as it is, which may have been told already.
        value = None if data.get("value") is None else from_json(data["value"])
        if value != self._last:
            self._last = value
            yield value


class PrefixWatch(Events[Change]):
    """Follows the keys that begin with a prefix, from a version on."""

    def __init__(self, gateways: Gateways, prefix: Data, after: int | None, seconds: float | None) -> None:
        super().__init__(gateways, seconds)
        self._prefix = to_bytes(prefix)
        self._after = after

    def _path(self) -> str:
        after = "" if self._after is None else f"&after={self._after}"
        return f"/v1/keys?watch&from={quote_key(self._prefix)}&to={quote_key(prefix_end(self._prefix))}{after}"

    def _told(self, data: Any) -> Iterator[Change]:
        if "code" in data:
            raise AbortedError(data["code"], data["detail"])
        for change in data["changes"]:
            value, end = change.get("value"), change.get("to")
            yield Change(
                int(change["version"]),
                from_json(change["key"]),
                None if value is None else from_json(value),
                None if end is None else from_json(end),
            )
        self._after = int(data["version"])
