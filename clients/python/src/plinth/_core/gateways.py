"""Requests with retries and failover between gateways."""

import copy
import random
import time
from contextlib import nullcontext
from typing import Final, Self

import httpx

from plinth._encoding import Json
from plinth._io.base import IO, Reply, Request, UnsentError
from plinth.errors import (
    AbortedError,
    CertificateError,
    PlinthError,
    RefusedError,
    UnavailableError,
    from_response,
    from_transport,
    is_gateway_success,
)

# A gateway responds within its own deadline of a few seconds. One that takes longer is frozen.
RESPONSE_SECONDS: Final = 10.0
# How long after its deadline a transaction may still send requests, and the least time for their responses.
GRACE_SECONDS: Final = 1.0
FIRST_PAUSE: Final = 0.01
LONGEST_PAUSE: Final = 1.0
# These refusals precede the lookup of the idempotency key, so they prove nothing about an earlier attempt.
_EARLY_REFUSALS: Final = frozenset({"invalid_certificate", "unauthenticated", "forbidden"})


class Backoff:
    """Exponential backoff with jitter, up to a deadline."""

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self._longest = FIRST_PAUSE

    def pause(self, error: PlinthError) -> float:
        """Returns the seconds to wait before a retry, or raises the error if that would pass the deadline."""
        pause = error.retry_after + random.uniform(0, self._longest)
        self._longest = min(2 * self._longest, LONGEST_PAUSE)
        if time.monotonic() + pause >= self.deadline:
            raise error
        return pause


class Gateways:
    """The gateways of a cluster. Requests go to one of them until it fails."""

    def __init__(self, io: IO, timeout: float) -> None:
        self.io = io
        self.urls = io.settings.urls
        self.timeout = timeout
        # A random start spreads clients over the gateways.
        self.current = random.randrange(len(self.urls))

    def with_timeout(self, seconds: float) -> Self:
        other = copy.copy(self)
        other.timeout = seconds
        return other

    def deadline(self) -> float:
        """Returns the deadline of a call that begins now."""
        return time.monotonic() + self.timeout

    def record_failure(self, reply: Reply, gateway: int, untrusted: set[int], *, is_read: bool) -> PlinthError:
        """Classifies a failure, and fails over if another gateway may succeed.

        `untrusted` collects the URLs that this call has rejected, for their certificates or because another program
        serves them. The rejection is final once it covers all of them: one expired certificate or outdated address
        must not make the whole cluster unusable.
        """
        error = from_response(reply) if isinstance(reply, httpx.Response) else from_transport(reply)
        if isinstance(error, CertificateError):
            untrusted.add(gateway)
            kind = CertificateError if len(untrusted) == len(self.urls) else UnavailableError
            error = kind(error.code, f"{self.urls[gateway]}: {error.detail}")
        elif isinstance(error, UnavailableError) and not isinstance(reply, httpx.Response):
            # The whole URL may contain a proxy's password.
            address = httpx.URL(self.urls[gateway]).netloc.decode()
            error = UnavailableError(error.code, f"no response from {address}: {error.detail}", outcome=error.outcome)
        elif error.code == "not_a_gateway" and _is_other_program(reply):
            untrusted.add(gateway)
            if len(untrusted) < len(self.urls):
                error = UnavailableError(error.code, error.detail, outcome=error.outcome)
        if is_read:
            error.outcome = "not_committed"
        if isinstance(error, UnavailableError):
            self.fail_over(gateway)
        return error

    def fail_over(self, gateway: int) -> None:
        """Moves on from a gateway, unless another thread has done so already."""
        if self.current == gateway:
            self.current = (gateway + 1) % len(self.urls)

    async def request(
        self,
        method: str,
        path: str,
        *,
        deadline: float | None = None,
        json: Json | None = None,
        accept: str = "application/json",
        retry: bool = True,
        pinned: bool = False,
        queued: bool = True,
        grace: bool = False,
    ) -> httpx.Response:
        """Sends a request until it succeeds, fails permanently, or the deadline passes.

        A `pinned` request belongs to a transaction or read version, and cannot succeed once that has expired.
        It never queues behind new work. A request with `queued=False` is not even counted as in flight.

        With `grace`, the deadline ends the retries but does not cut a response short. That would turn a commit or a
        conflict into an outage with an unknown outcome. A request that is much too late is not sent.
        """
        backoff = Backoff(self.deadline() if deadline is None else deadline)
        untrusted: set[int] = set()
        unknown = False
        least_timeout = min(GRACE_SECONDS, self.timeout) if grace else 0.0
        if grace and time.monotonic() > backoff.deadline + least_timeout:
            raise UnsentError("deadline_exceeded", f"the transaction exceeded its timeout of {self.timeout:g} s")

        is_read = method == "GET" or (json is not None and json.keys() == {"reads"})
        async with self.io.permit(backoff.deadline, urgent=pinned) if queued else nullcontext():
            while True:
                gateway, now = self.current, time.monotonic()
                timeout = min(RESPONSE_SECONDS, max(backoff.deadline - now, least_timeout, 0.001))
                request = Request(method, self.urls[gateway] + path, accept, timeout, json)
                reply = await self.io.send(request)
                if isinstance(reply, httpx.Response) and is_gateway_success(reply):
                    reply.extensions["plinth_sent_at"] = now
                    return reply
                error = self.record_failure(reply, gateway, untrusted, is_read=is_read)
                final = isinstance(error, RefusedError) or (pinned and isinstance(error, AbortedError))
                # An earlier attempt may have taken effect, whatever happened to this one.
                unknown = unknown or error.outcome == "unknown"
                if unknown and (not final or _spares_earlier_attempts(error)):
                    error.outcome = "unknown"
                if final or not retry:
                    raise error
                await self.io.sleep(backoff.pause(error))


def _spares_earlier_attempts(error: PlinthError) -> bool:
    """Returns true if a refusal proves nothing about an attempt that another gateway may still be committing."""
    # Each gateway judges a quota by its own measurement.
    return error.code in _EARLY_REFUSALS or "quota" in error.facts


def _is_other_program(reply: Reply) -> bool:
    """Distinguishes a server without Plinth's API from a proxy that refuses one request, for example for its size."""
    return isinstance(reply, httpx.Response) and (not reply.is_error or reply.status_code in {404, 405, 501})


def sent_at(response: httpx.Response) -> float:
    """Returns the monotonic time just before the successful attempt of a request was sent."""
    return float(response.extensions["plinth_sent_at"])
