"""What schemathesis must know beyond the documents."""

import gc
from pathlib import Path

import requests
import schemathesis
from schemathesis.errors import FailureGroup
from urllib3.util import Retry

# Generating requests makes millions of short-lived objects, which the default threshold collects too often.
gc.set_threshold(100_000)

CREDENTIALS = ("Authorization", "plinth-secret")
WRONG_CREDENTIALS = ("", "Bearer", "Bearer wrong", "Basic \xff", "x" * 1000)

anonymous = requests.Session()
anonymous.trust_env = False
# As `request-retries` in schemathesis.toml: the request that is being repeated may have ended the service.
reconnect = Retry(4, allowed_methods=None, backoff_factor=1, respect_retry_after_header=False)
anonymous.mount("http://", requests.adapters.HTTPAdapter(max_retries=reconnect))
# The operations and statuses whose request has been sent with wrong credentials.
probed = set()


def first_line(response, **_):
    """Takes a stream's first line for the whole, since the stream has no end."""
    response._content = next(response.iter_lines(), b"")
    response._content_consumed = True
    response.close()
    return response


def in_short(fields):
    """Nothing comes here that a long poll could wait for, so none waits long."""
    if isinstance(fields, dict) and str(fields.get("wait_ms", "")).isdecimal():
        fields["wait_ms"] = min(int(fields["wait_ms"]), 1)


def on_loopback(peers):
    """A probe connects to the addresses that it is given, so generated ones must not leave this machine."""
    for peer in peers if isinstance(peers, list) else []:
        if isinstance(peer, dict) and isinstance(peer.get("address"), str):
            peer["address"] = "127.0.0.1:1"


def nowhere(location):
    """A gateway connects to a backup's location, or creates its directory, so a generated one must lead nowhere."""
    if isinstance(location, dict) and isinstance(location.get("url"), str):
        location["url"] = "file:///dev/null/backup"


@schemathesis.hook
def before_call(context, case, kwargs):
    in_short(case.query)
    in_short(case.body)
    path = case.operation.path
    if path == "/v1/monitor":
        kwargs["hooks"] = {"response": first_line}
    elif path == "/v1/probes" and isinstance(case.body, dict):
        on_loopback(case.body.get("peers"))
    elif path.startswith("/v1/backup") and isinstance(case.body, dict):
        nowhere(case.body.get("location"))
    elif path == "/v1/follow" and isinstance(case.body, dict) and isinstance(case.body.get("source"), dict):
        # A gateway connects to these, and reads the files.
        case.body["source"] = {"endpoints": ["http://127.0.0.1:1"]}
    elif path.endswith("/watch") and isinstance(case.query, dict):
        # A watch waits for 30 s if it is not told.
        case.query.setdefault("wait", "1ms")


@schemathesis.check
def without_credentials(context, response, case):
    """Repeats a request anonymously. The first one of each operation and status is also sent with wrong credentials.

    Generating a request costs far more than sending it, so a second run for the anonymous caller would double the time.
    """
    operation, variants = case.operation, [{}]
    # Wrong credentials are refused before the method is looked at, so a probe for 405 would get 401.
    is_declared = case.method.lower() == operation.method.lower()
    if is_declared and (operation.label, response.status_code) not in probed:
        probed.add((operation.label, response.status_code))
        variants += [{name: value} for name in CREDENTIALS for value in WRONG_CREDENTIALS]
        # The test reads this file, so that it notices if this check no longer runs.
        with Path("anonymous").open("a") as operations:
            print(operation.label, file=operations)
    is_protected = is_declared and operation.definition.raw["x-plinth-caller"] in ("administrator", "service")
    # A path that no route matches is refused before the caller is looked at.
    refusals = {401, 403} | ({response.status_code} & {404, 405})
    for credentials in variants:
        request = response.request.copy()
        for name in CREDENTIALS:
            request.headers.pop(name, None)
        request.headers.update(credentials)
        repeated = anonymous.send(request, timeout=60, allow_redirects=False)
        seen = f"with the credentials {credentials}: {repeated.status_code} {repeated.text[:500]}"
        assert not is_protected or repeated.status_code in refusals, seen
        try:
            case.validate_response(repeated, excluded_checks=[without_credentials])
        except FailureGroup as failures:
            raise AssertionError(f"{seen}\n{list(map(str, failures.exceptions))}") from None
