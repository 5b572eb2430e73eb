"""Looks for every metric that monitoring/ makes use of at the processes of a cluster.

usage: metrics.py URL, of a gateway
"""

import json
import re
import sys
import time
import urllib.request
from pathlib import Path

MONITORING = Path(__file__).parents[3] / "monitoring"
PATIENCE = 60


def ask(url: str, method: str = "GET", body: bytes | None = None) -> bytes:
    with urllib.request.urlopen(urllib.request.Request(url, body, method=method), timeout=30) as answer:
        return answer.read()


def exported(gateway: str) -> set[str]:
    names = set()
    for process in json.loads(ask(f"{gateway}/v1/processes"))["processes"]:
        text = ask(f"{process['url']}/metrics").decode()
        names |= set(re.findall(r"^plinth_\w+", text, re.MULTILINE))
    return names


def check_ranges() -> None:
    """A rate needs several samples, and by default Prometheus scrapes once a minute."""
    dashboard = (MONITORING / "dashboard.json").read_text()
    window = next(it for it in json.loads(dashboard)["templating"]["list"] if it["name"] == "window")
    text = (MONITORING / "alerts.yml").read_text() + dashboard.replace("$window", window["current"]["value"])
    ranges = {int(count) * {"s": 1, "m": 60, "h": 3600}[unit] for count, unit in re.findall(r"\[(\d+)([smh])\]", text)}
    assert min(ranges) >= 240, f"a range has only {min(ranges)} s"


def main() -> None:
    check_ranges()
    gateway = sys.argv[1]
    used = set()
    for name in ("alerts.yml", "dashboard.json"):
        used |= set(re.findall(r"\bplinth_\w+", (MONITORING / name).read_text()))
    # These exist only with TLS, which this cluster does not use.
    used = {name for name in used if not name.startswith("plinth_tls_")}
    assert used, "no metric is used"
    # Some are there once there is something to count.
    ask(f"{gateway}/v1/keys/metrics", "PUT", b"1")
    ask(f"{gateway}/v1/keys/metrics")
    deadline = time.monotonic() + PATIENCE
    while missing := used - exported(gateway):
        assert time.monotonic() < deadline, f"no process exports {sorted(missing)}"
        time.sleep(0.5)


main()
