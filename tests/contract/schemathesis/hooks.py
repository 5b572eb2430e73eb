"""What schemathesis must know beyond the documents."""

import gc

import schemathesis

# Generating requests makes millions of short-lived objects, which the default threshold collects too often.
gc.set_threshold(100_000)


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
    elif path.endswith("/watch") and isinstance(case.query, dict):
        # A watch waits for 30 s if it is not told.
        case.query.setdefault("wait", "1ms")
