"""The lint of the certificates that the chart generates."""

import base64
import tempfile
from pathlib import Path
from typing import Any

from harness import require

from .chart import Values, find, hooks_of, render_release, run
from .upgrades import NAME, applied, check_refused, encode, uninstalled

MONITORED: Values = {"podMonitor": {"enabled": True}}
AUTHORITY, NODES, MONITOR = (f"{NAME}-{suffix}" for suffix in ("authority", "certificate", "monitor-certificate"))


def check_certificates(plinth: str) -> None:
    """Certificates change only for a new name or an old authority, and then stay valid for earlier clients."""
    installed = render_release(MONITORED)
    require(all(hooks_of(it) for it in installed if it["kind"] == "Secret"), "a rollback would restore a certificate")
    require(AUTHORITY not in str([it for it in installed if it["kind"] != "Secret"]), "a pod gets the authority's key")

    existing = applied(installed)
    require(not secrets(render_release(MONITORED, existing)), "an upgrade replaces a Secret")
    require(not secrets(render_release(MONITORED, uninstalled(existing), is_install=True)), "a reinstall does")

    named = render_release(MONITORED | {"tls": {"dnsNames": ["keys.example.com"]}}, existing)
    require(secrets(named).keys() == {NODES}, f"a new name replaces {list(secrets(named))}")
    require("keys.example.com" in describe(plinth, secrets(named)[NODES]), "the certificate lacks tls.dnsNames")

    old = secrets(installed)
    find(existing, "Secret", AUTHORITY)["data"]["renew-after"] = encode("1")
    new = secrets(render_release(MONITORED, existing))
    require(new.keys() == {AUTHORITY, NODES, MONITOR}, f"a renewal replaces {list(new)}")
    for certificates, trusted in ((old, new), (new, old)):
        for name in (NODES, MONITOR):
            description = describe(plinth, certificates[name] | {"ca.crt": trusted[name]["ca.crt"]})
            require(("plinth.internal" in description) == (name == NODES), f"{name} has the wrong names")

    existing.remove(find(existing, "Secret", AUTHORITY))
    check_refused(MONITORED, existing, f"{AUTHORITY} is missing")


def secrets(objects: list[Any]) -> dict[str, dict[str, str]]:
    return {it["metadata"]["name"]: it["data"] for it in objects if it["kind"] == "Secret"}


def describe(plinth: str, data: dict[str, str]) -> str:
    """Returns the executable's description of a Secret's certificate, which must be valid."""
    with tempfile.TemporaryDirectory() as directory:
        for name, contents in data.items():
            Path(directory, name).touch(0o600)
            Path(directory, name).write_bytes(base64.b64decode(contents))
        return run(plinth, "certs", "show", f"--dir={directory}")
