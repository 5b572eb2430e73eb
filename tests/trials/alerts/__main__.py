"""Checks that etcd's alerts fire for a slow disk, a lost member and a lost majority, and not before.

usage: tools/isolate env PYTHONPATH=tests/trials python3 -m alerts EXECUTABLE [--rules FILE]

Prometheus scrapes only etcd's ports. FILE may be the rules that etcd's mixin renders. strace slows the disk, so the
trial needs the right to trace processes.
"""

import argparse
import contextlib
import json
import re
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from dashboard.prometheus import ROOT, Prometheus
from harness import Cluster, Nodes, free_port, request, require, running, wait_for

ETCD_PORT = 12379
NODES = 3

# These replace the rules' own times, which are minutes.
SCRAPE_SECONDS, WINDOW_SECONDS, PENDING_SECONDS = 2, 10, 4
SYNC_DELAY_MICROSECONDS = 700_000
# A write takes 5 s to fail. Several writers put a failure into every window.
WRITERS = 3

SLOW_DISK = {"etcdHighFsyncDurations", "etcdHighCommitDurations"}
LOST_MEMBER = {"etcdMembersDown"}
LOST_MAJORITY = {"etcdInsufficientMembers", "etcdNoLeader", "etcdHighNumberOfFailedGRPCRequests"}


def instance(node: int) -> str:
    return f"127.0.0.1:{ETCD_PORT + node}"


def shortened(rules: str) -> str:
    rules = re.sub(r"\bfor: \d+[smh]", f"for: {PENDING_SECONDS}s", rules)
    rules = re.sub(r"\[\d+[smh]\]", f"[{WINDOW_SECONDS}s]", rules)
    return re.sub(r"\[\d+[smh]:\d+[smh]\]", f"[{WINDOW_SECONDS}s:{SCRAPE_SECONDS}s]", rules)


@contextlib.contextmanager
def evaluating(rules: str, directory: Path) -> Iterator[Prometheus]:
    """Scrapes every member, and evaluates the rules, during a block."""
    (directory / "rules.yml").write_text(shortened(rules))
    config = {
        "global": {"scrape_interval": f"{SCRAPE_SECONDS}s", "evaluation_interval": "1s"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [{"job_name": "etcd", "static_configs": [{"targets": list(map(instance, range(NODES)))}]}],
    }
    (directory / "prometheus.yml").write_text(json.dumps(config))

    prometheus = Prometheus(free_port())
    command = [
        f"{ROOT}/tools/external/prometheus",
        f"--config.file={directory}/prometheus.yml",
        f"--storage.tsdb.path={directory}/tsdb",
        f"--web.listen-address=127.0.0.1:{prometheus.port}",
    ]
    with running(command, directory / "prometheus.log"):
        wait_for("all members are scraped", lambda: prometheus.total("up") == NODES, interval=0.5, ignoring=(OSError,))
        yield prometheus


@contextlib.contextmanager
def writing() -> Iterator[None]:
    """Keeps writing through the first member during a block, whether or not that succeeds."""
    is_over = threading.Event()

    def write() -> None:
        while not is_over.wait(0.2):
            with contextlib.suppress(OSError):
                request(ETCD_PORT, "POST", "/v3/kv/put", '{"key": "a2V5", "value": "dmFsdWU="}')

    for _ in range(WRITERS):
        threading.Thread(target=write, daemon=True).start()
    try:
        yield
    finally:
        is_over.set()


@contextlib.contextmanager
def slow_syncs(pids: Iterable[int], directory: Path) -> Iterator[None]:
    inject = f"--inject=fsync,fdatasync:delay_exit={SYNC_DELAY_MICROSECONDS}"
    command = ["strace", "--follow-forks", "--trace=fsync,fdatasync", inject, *(f"--attach={pid}" for pid in pids)]
    with running(command, directory / "strace.log"):
        yield


def firing(prometheus: Prometheus, node: int | None = None) -> set[str]:
    """Returns the alerts that fire, or only those about one member."""
    member = "" if node is None else f', instance="{instance(node)}"'
    return {labels["alertname"] for labels, _ in prometheus.query(f'ALERTS{{alertstate="firing"{member}}}')}


def await_alerts(prometheus: Prometheus, expected: set[str], node: int | None = None) -> None:
    names, began = ", ".join(sorted(expected)), time.monotonic()
    wait_for(f"{names} fire", lambda: expected <= firing(prometheus, node), seconds=60, interval=0.5)
    print(f"{names}: firing after {time.monotonic() - began:.0f} s")


def require_silent(prometheus: Prometheus, unexpected: set[str], node: int | None = None) -> None:
    false_alarms = unexpected & firing(prometheus, node)
    require(not false_alarms, f"{', '.join(sorted(false_alarms))} should not fire")


def check_healthy(prometheus: Prometheus, rules: str) -> None:
    """An alert without data is silent too, so every metric must exist at every member."""
    for metric in sorted(set(re.findall(r"\b(?:etcd|grpc_server)_\w+", rules))):
        await_total(prometheus, f"count(count by (instance) ({metric}))", NODES)
    await_total(prometheus, "etcd_server_has_leader", NODES)
    await_total(prometheus, "etcd_server_is_leader", 1)
    await_total(prometheus, "count(count by (server_id) (etcd_server_id))", NODES)

    # A busy machine may have had slow syncs during the start. Each rule has seen a whole window by the end of this.
    await_total(prometheus, f"count(up offset {WINDOW_SECONDS}s)", NODES)
    tested = SLOW_DISK | LOST_MEMBER | LOST_MAJORITY
    wait_for("no alert fires", lambda: not tested & firing(prometheus), seconds=60, interval=0.5)
    print("a healthy cluster has every metric, and no alert")


def await_total(prometheus: Prometheus, expression: str, total: int) -> None:
    wait_for(f"{expression} is {total}", lambda: prometheus.total(expression) == total, seconds=60, interval=0.5)


def check_faults(prometheus: Prometheus, nodes: Nodes, disk_users: list[int], directory: Path) -> None:
    """Slows the syncs of `disk_users` on the last node, and then kills that node and another."""
    with slow_syncs(disk_users, directory):
        await_alerts(prometheus, SLOW_DISK, node=2)
        require_silent(prometheus, {"etcdHighFsyncDurations"}, node=0)
        require_silent(prometheus, LOST_MEMBER | {"etcdInsufficientMembers"})

    # The others must notice the loss by themselves, since service discovery may drop the target.
    nodes.kill(2)
    await_alerts(prometheus, LOST_MEMBER)
    failures = f"increase(etcd_network_peer_sent_failures_total[{WINDOW_SECONDS}s]) > 0"
    await_total(prometheus, f"count({failures})", NODES - 1)
    await_total(prometheus, "etcd_server_has_leader", NODES - 1)
    wait_for("the majority raises no alert", lambda: not LOST_MAJORITY & firing(prometheus), seconds=60, interval=0.5)

    nodes.kill(1)
    await_alerts(prometheus, LOST_MAJORITY)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("executable", type=Path)
    parser.add_argument("--rules", type=Path, default=Path(__file__).with_name("rules.yml"))
    arguments = parser.parse_args()
    rules = arguments.rules.read_text()

    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        cluster = Cluster(arguments.executable.resolve(), directory / "cluster", NODES, etcd_port=ETCD_PORT)
        nodes = Nodes(cluster)
        with nodes.up(), writing(), evaluating(rules, directory) as prometheus:
            check_healthy(prometheus, rules)

            processes = [it for it in cluster.get("/v1/processes")["processes"] if it["node"] == nodes.names[2]]
            disk_users = sorted({it["os_pid"] for it in processes if it["service"].startswith(("log-", "storage-"))})
            check_faults(prometheus, nodes, disk_users, directory)


if __name__ == "__main__":
    main()
