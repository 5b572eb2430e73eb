"""Errors, by what the caller can do about them."""

import json
import ssl
from typing import Any, Literal

import httpx

from plinth._encoding import from_json

Outcome = Literal["committed", "not_committed", "unknown"]

_ABORTED = frozenset({"conflict", "transaction_too_old", "transaction_ended", "history_gone"})
_CHECKS = frozenset({"check_failed", "precondition_failed"})
# What a proxy between client and gateway answers where the gateway does not.
_PROXY_STATUSES = frozenset({502, 503, 504})
# Every JSON response that the client reads has one of these fields.
_RESPONSE_FIELDS = frozenset({"version", "lease", "transaction", "reads", "token"})
# The start of the body with which a TLS port responds to plain HTTP; `PLAINTEXT_REFUSAL` in the server.
_PLAINTEXT_REFUSAL = b"this port takes TLS"
_CA_ADVICE = "pass the cluster's ca.pem as ca= or PLINTH_CA"


class PlinthError(Exception):
    """A request that was not answered as asked. Its subclasses say what to do."""

    def __init__(
        self,
        code: str,
        detail: str,
        *,
        outcome: Outcome = "not_committed",
        facts: dict[str, str] | None = None,
        request_id: str | None = None,
        retry_after: float = 0,
        key: bytes | None = None,
    ) -> None:
        super().__init__(f"{code}: {detail}")
        self.code = code
        """The problem code, as listed in the API's documentation."""
        self.detail = detail
        self.outcome: Outcome = outcome
        """Whether the request took effect."""
        self.facts = facts or {}
        """What belongs to the code, such as the limit that was exceeded."""
        self.request_id = request_id
        self.retry_after = retry_after
        self.key = key
        """The key of a failed check or a lock, or one that caused a conflict, if that is known."""

    def __str__(self) -> str:
        # The outcome covers all attempts. The last response knows nothing of the earlier ones.
        warning = "; however, a write may have been applied, so check before you repeat it"
        return super().__str__() + (warning if self.outcome == "unknown" else "")

    def __reduce__(self) -> tuple[Any, ...]:
        # The default passes only the message to the constructor, and that failure breaks a whole process pool.
        return type(self), (self.code, self.detail), self.__dict__


class UnavailableError(PlinthError):
    """The cluster could not serve the request in time. Repeat the request.

    Where `outcome` is `unknown` a write may have taken effect. Only a repetition under the same
    `idempotency_key` is sure not to take effect a second time.
    """

    def __str__(self) -> str:
        return super().__str__() + ("; retry later" if self.outcome == "not_committed" else "")


class AbortedError(PlinthError):
    """A transaction, listing or watch can't go on: what it stands on is gone. Begin it again."""


class RefusedError(PlinthError):
    """The request is refused each time it is made. Give up, or ask for something else."""


class CheckFailedError(RefusedError):
    """A condition of a write does not hold. Read again, and decide anew."""


class LockLostError(CheckFailedError):
    """A lock has expired or been removed, and may have another holder. Stop the work that it protected."""


class LockTimeoutError(CheckFailedError):
    """A lock was not free within the timeout. Try again later."""


class CertificateError(RefusedError):
    """The gateway's certificate is not trusted, or the URL has the wrong scheme. Correct the CA file or the URL."""


def _certificate_error(error: BaseException | None) -> CertificateError | None:
    """Searches the causes of an error. Other TLS errors, such as an interrupted handshake, are transient."""
    while error is not None:
        if isinstance(error, ssl.SSLCertVerificationError):
            advice = f"check the host name, and {_CA_ADVICE}"
            return CertificateError("invalid_certificate", f"{error.verify_message}; {advice}")
        if isinstance(error, ssl.SSLError):
            plaintext = getattr(error, "reason", None) == "WRONG_VERSION_NUMBER"
            detail = "the gateway does not use TLS; if that is intended, begin its URL with http://"
            return CertificateError("invalid_certificate", detail) if plaintext else None
        if isinstance(error, OSError):
            # This is the root cause. Its context is an unrelated exception that the caller is handling.
            return None
        error = error.__cause__ or error.__context__
    return None


def from_transport(error: httpx.TransportError | ssl.SSLError) -> PlinthError:
    """Classifies a network error. Only a request that never got a connection certainly had no effect."""
    if isinstance(error, httpx.ConnectError) and (refusal := _certificate_error(error)):
        return refusal
    unsent = isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.PoolTimeout)
    if isinstance(error, httpx.UnsupportedProtocol):
        return RefusedError("invalid_url", str(error))
    return UnavailableError(
        "unreachable",
        str(error) or type(error).__name__,
        outcome="not_committed" if unsent else "unknown",
    )


def is_gateway_success(response: httpx.Response) -> bool:
    """Returns whether a response is a success, and not evidently that of another program.

    A proxy may strip or replace Plinth's headers, so without them the content decides.
    """
    if not response.is_success:
        return False
    if "Plinth-Version" in response.headers:
        return True

    # A gateway responds with the requested type. A proxy may add a charset.
    requested = response.request.headers["Accept"]
    if response.headers.get("Content-Type", requested).partition(";")[0].strip().lower() != requested:
        return False
    if requested != "application/json":
        return True

    try:
        body = response.json()
    except ValueError:
        return False
    return isinstance(body, dict) and (response.request.method == "DELETE" or not _RESPONSE_FIELDS.isdisjoint(body))


def _not_a_gateway(response: httpx.Response, retry_after: float) -> PlinthError:
    kind = UnavailableError if response.status_code in _PROXY_STATUSES else RefusedError
    content = response.headers.get("Content-Type", "no content type")
    detail = (
        f"the response of {response.url.netloc.decode()} ({response.status_code}, {content}) is not from a Plinth "
        "gateway; check the URL, and that any proxy reaches the gateway"
    )
    # A proxy may have forwarded the request.
    return kind("not_a_gateway", detail, outcome="unknown", retry_after=retry_after)


def from_response(response: httpx.Response) -> PlinthError:
    """Classifies a response that is not a gateway's success. Unless its status is 2xx, its body must have been read."""
    if response.is_success:
        return _not_a_gateway(response, 0)
    if response.status_code == 400 and response.content.startswith(_PLAINTEXT_REFUSAL):
        # The port refuses the connection before it parses the request, so the request had no effect.
        return CertificateError("invalid_certificate", f"{response.text.strip()} and {_CA_ADVICE}")
    retry_after = response.headers.get("Retry-After", "")
    kind: type[PlinthError]
    seconds = float(retry_after) if retry_after.isdecimal() else 0.0
    try:
        problem = response.json()
        code, detail = problem["code"], problem["detail"]
    except (ValueError, KeyError, TypeError):
        return _not_a_gateway(response, seconds)
    if not isinstance(code, str):
        return _not_a_gateway(response, seconds)
    if code in _ABORTED:
        kind = AbortedError
    elif code in _CHECKS:
        kind = CheckFailedError
    else:
        kind = UnavailableError if problem.get("retryable") else RefusedError
    return kind(
        code,
        detail,
        outcome=problem.get("outcome", "unknown"),
        facts=problem.get("facts"),
        request_id=problem.get("request_id"),
        retry_after=seconds,
        key=_checked_key(problem) if code == "check_failed" else None,
    )


def _checked_key(problem: dict[str, Any]) -> bytes | None:
    """Facts are text, so this one holds the key's JSON."""
    encoded = problem.get("facts", {}).get("key")
    return from_json(json.loads(encoded)) if encoded else None
