"""Checks every panel and alert against a loaded cluster that has recovered once.

usage: tools/isolate env PYTHONPATH=tests/trials python3 -m dashboard EXECUTABLE [FLAG OF plinth up]...
"""

import json
import os
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from harness import Cluster, frozen, request, require, wait_for
from harness.processes import memory_bytes

from . import load
from .prometheus import MONITORING, Prometheus, scraping

HTTP_PORT, ETCD_PORT = 14000, 12379
CLUSTER = 'plinth_cluster="$cluster"'
TIMEOUT_SECONDS = 120

ALERTS = (MONITORING / "alerts.yml").read_text()
DASHBOARD = json.loads((MONITORING / "dashboard.json").read_text())
WINDOW = next(it["current"]["value"] for it in DASHBOARD["templating"]["list"] if it["name"] == "window")
# The title, expression and legend of each query. A collapsed row contains its panels.
QUERIES: list[tuple[str, str, str]] = [
    (panel["title"], target["expr"].replace("$window", WINDOW), target["legendFormat"])
    for item in DASHBOARD["panels"]
    for panel in item.get("panels", [item])
    for target in panel["targets"]
]
EXPRESSIONS = "\n".join([ALERTS, *(expression for _, expression, _ in QUERIES)])


def wait_until_none(find_problems: Callable[[], Iterator[str]]) -> None:
    """Waits for the scrapes that resolve all problems, and otherwise fails with those that remain."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while problems := list(find_problems()):
        require(time.monotonic() < deadline, "\n".join(problems))
        time.sleep(2)


def check_ranges() -> None:
    """A rate needs several samples, and by default Prometheus scrapes once a minute."""
    for count, unit in re.findall(r"\[(\d+)([smh])\]", EXPRESSIONS):
        require(int(count) * {"s": 1, "m": 60, "h": 3600}[unit] >= 240, f"a range has only {count}{unit}")


def check_selectors() -> None:
    """No panel may mix the series of several clusters."""
    for title, expression, _ in QUERIES:
        rest = re.sub(r"plinth_\w+\{" + re.escape(CLUSTER), "", expression).replace(CLUSTER, "")
        require("plinth_" not in rest, f"{title} mixes clusters: {expression}")


def empty_panels(prometheus: Prometheus) -> Iterator[str]:
    for title, expression, legend in QUERIES:
        series = prometheus.query(expression)
        if not series:
            yield f"{title} is empty: {expression}"

        names = re.findall(r"{{(\w+)}}", legend)
        legends = {tuple(labels.get(name) for name in names) for labels, _ in series}
        if len(legends) < len(series) or any(None in it for it in legends):
            yield f"the legend of {title} does not name each of {series}"


def broken_alerts(prometheus: Prometheus) -> Iterator[str]:
    # Some metrics exist only with TLS, which this cluster does not use. `plinth_cluster` is a label.
    used = set(re.findall(r"\bplinth_(?!tls_|cluster\b)\w+", EXPRESSIONS))
    for name in sorted(used - set(prometheus.get("label/__name__/values"))):
        yield f"no service exports {name}"

    (group,) = prometheus.get("rules")["groups"]
    yield from (f"{rule['name']} fails: {rule.get('lastError')}" for rule in group["rules"] if rule["health"] != "ok")


def panel(title: str) -> str:
    """Returns a panel's first query."""
    return next(expression for name, expression, _ in QUERIES if name == title)


def out_of_bounds(prometheus: Prometheus, *bounds: tuple[str, float, float]) -> Iterator[str]:
    """Compares the sum of each expression's series with a minimum and a maximum."""
    for expression, minimum, maximum in bounds:
        series = prometheus.query(expression)
        if not series or not minimum <= sum(value for _, value in series) <= maximum:
            yield f"expected {minimum} to {maximum} in total from {expression}, but got {series}"


def exactly(expression: str, value: float) -> tuple[str, float, float]:
    return expression, value, value


def wrong_figures(prometheus: Prometheus, cluster: Cluster) -> Iterator[str]:
    """Compares panels with the load, and with what the operating system reports."""
    processes = cluster.get("/v1/processes")["processes"]
    pids = {process["os_pid"] for process in processes}
    memory = sum(memory_bytes(pid, "RssAnon") for pid in pids)
    free = cluster.nodes * shutil.disk_usage(cluster.directory).free
    succeeded = f'{CLUSTER}, node="node-1", status=~"2..", route=~"/v./(keys|transactions|kv).*"'

    return out_of_bounds(
        prometheus,
        exactly(f"count(plinth_http_requests_total{{{succeeded}}})", load.KINDS),
        exactly(panel("Accepts commits"), 1),
        exactly(panel("Services up"), len(processes)),
        exactly(panel("Services down"), 0),
        exactly(panel("Keys"), load.KEYS),
        exactly(panel("Leases"), load.LEASES),
        exactly(panel("Watches"), load.HTTP_WATCHES + load.ETCD_WATCHES),
        exactly(f'plinth_gateway_watches{{{CLUSTER}, api="etcd"}}', load.ETCD_WATCHES),
        exactly(f'plinth_gateway_connections{{{CLUSTER}, api="etcd", node="node-2"}}', load.ETCD_WATCHES),
        exactly(f"count(plinth_process_cpu_milliseconds_total{{{CLUSTER}}})", len(pids)),
        (panel("Recoveries in an hour"), 1, 100),
        (panel("Processor"), 0.001, os.cpu_count() or 1),
        (panel("Memory"), 0.8 * memory, 1.2 * memory),
        (panel("Free disk space"), 0.8 * free, 1.2 * free),
    )


def check_long_polls(prometheus: Prometheus) -> None:
    """A watch that waits is no slow read. The third gateway gets no other requests for keys."""
    for path in ("/v1/keys?prefix=w&watch&wait=1s", "/v1/keys/w/watch?absent=true&wait=1s"):
        request(HTTP_PORT + 2, "GET", path).require_success()

    labels = f'{{{CLUSTER}, service=~"gateway-.*", node="node-3", route=~"/v1/keys.*"}}'
    counted, timed = f"plinth_http_requests_total{labels}", f"plinth_http_request_seconds_count{labels}"
    wait_until_none(lambda: out_of_bounds(prometheus, exactly(counted, 2), exactly(timed, 0)))


def check_failures(prometheus: Prometheus, cluster: Cluster) -> None:
    """A node's scrape ends in time while one of its services is frozen, and while the cluster is down."""
    processes = cluster.get("/v1/processes")["processes"]
    own = [it for it in processes if it["node"] == "node-1"]
    storage = next(it for it in own if it["service"].startswith("storage-"))
    node = f'{CLUSTER}, node="node-1"'

    if len({it["os_pid"] for it in own}) > 1:
        missing = exactly(f'plinth_service_up{{{node}, service="{storage["service"]}"}}', 0)
        present = exactly(f"count(plinth_gateway_watches_limit{{{node}}})", 2)
        with frozen(lambda: [storage["os_pid"]]):
            wait_until_none(lambda: out_of_bounds(prometheus, missing, present, exactly(panel("Services down"), 1)))

    unavailable = exactly(f"plinth_cluster_available{{{node}}}", 0)
    with frozen(lambda: [it["os_pid"] for it in processes if it not in own]):
        response = request(HTTP_PORT, "PUT", "/v1/keys/outage", "1", {"Idempotency-Key": "outage"}, timeout=60)
        require(b"commit_unknown_result" in response.body, f"a write in an outage got {response}")

        unknown = exactly(f"plinth_http_unknown_commits_total{{{node}}}", 1)
        wait_until_none(lambda: out_of_bounds(prometheus, unavailable, unknown, exactly(panel("Services down"), 2)))


def run(cluster: Cluster, prometheus: Prometheus) -> None:
    per_service = replace(prometheus, cluster="")

    # Prometheus sees a recovery only if it has a sample from before it.
    scraped = exactly("count(plinth_coordinator_appointments_total)", 2 * cluster.nodes)
    wait_until_none(lambda: out_of_bounds(prometheus, scraped))

    with load.sending(HTTP_PORT, ETCD_PORT):
        # Unlike a killed sequencer, this change also causes a recovery where services share a process.
        epoch = cluster.get("/v1/status")["epoch"]
        cluster.run("config", "set", "resolvers=2")
        wait_for("a new epoch begins", lambda: cluster.get("/v1/status")["epoch"] > epoch, ignoring=(OSError,))
        cluster.wait_until_ready()

        with load.holding(HTTP_PORT + 1, ETCD_PORT + 1):
            wait_until_none(lambda: wrong_figures(prometheus, cluster))
            wait_until_none(lambda: empty_panels(prometheus))
            wait_until_none(lambda: wrong_figures(per_service, cluster))
            wait_until_none(lambda: empty_panels(per_service))

    check_long_polls(prometheus)
    released = [panel("Watches"), panel("Leases"), 'plinth_gateway_connections{api="etcd"}']
    wait_until_none(lambda: out_of_bounds(prometheus, *(exactly(it, 0) for it in released)))

    # Some of the alerts' counters begin with the first failure.
    check_failures(prometheus, cluster)
    wait_until_none(lambda: broken_alerts(prometheus))


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    check_ranges()
    check_selectors()

    with tempfile.TemporaryDirectory() as name:
        cluster = Cluster(sys.argv[1], Path(name) / "cluster", gateway_port=HTTP_PORT, etcd_port=ETCD_PORT)
        with cluster.detached("--memory=512MB", *sys.argv[2:]), scraping(HTTP_PORT, Path(name)) as prometheus:
            run(cluster, prometheus)
    print(f"all {len(QUERIES)} queries have data")


main()
