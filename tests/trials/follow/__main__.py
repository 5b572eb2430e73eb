"""`make test-follow`: measures a move from a running etcd. Its ports are fixed, so run it under tools/isolate.

A cluster follows a filled etcd, forwards a load like Kubernetes', and takes over. A failed call, a cancelled watch, a
lost lease or a lock with a new holder fails the trial. A missed target of speed is only printed.
"""

import argparse
import asyncio
import json
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path

from harness import CheckError, Cluster, wait_for
from harness.grpc import Connection
from harness.real_etcd import RealEtcd

from .load import Load, Updater, contended_lock, fill

ETCD = Path(__file__).resolve().parents[3] / "target/tools/bin/etcd"
ETCD_PORT = 22379
TARGET_SECONDS = 1.0
TARGET_RATIO = 1.3
# How long the load continues after the switch, in which the watches resume.
AFTER_SECONDS = 3


def report(subject: str, value: float, target: float, unit: str) -> None:
    print(f"{subject}: {value:.2f} {unit}; {'meets' if value <= target else 'MISSES'} the target of {target} {unit}")


async def compare_updates(source: RealEtcd, seconds: float) -> None:
    """Alternates between updates at etcd and through a gateway, so that both meet the same load."""
    updaters = [Updater(await Connection.to(port), b"probe/%d" % port) for port in (source.port, ETCD_PORT)]
    times: list[list[float]] = [[], []]
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for updater, taken in zip(updaters, times, strict=True):
            taken.append(await updater.update())
            await asyncio.sleep(0.01)
    for updater in updaters:
        updater.connection.close()

    direct, forwarded = map(statistics.median, times)
    print(f"median of {len(times[0])} updates: {1000 * direct:.2f} ms at etcd, {1000 * forwarded:.2f} ms forwarded")
    report("forwarded update", forwarded / direct, TARGET_RATIO, "times")


def longest_lag(cluster: Cluster, seconds: float) -> float:
    """Returns the longest lag that the cluster reports during that time, in seconds."""
    lags, deadline = [], time.monotonic() + seconds
    while time.monotonic() < deadline:
        lags.append(json.loads(cluster.run("follow", "--json"))["etcd"]["behind_ms"] / 1000)
        time.sleep(0.5)
    return float(max(lags))


async def measure(cluster: Cluster, source: RealEtcd, rate: int, seconds: float) -> None:
    load = Load([ETCD_PORT + node for node in range(cluster.nodes)], rate)
    async with load.running(), contended_lock(ETCD_PORT):
        before, began = load.requests, time.monotonic()
        lag, _ = await asyncio.gather(
            asyncio.to_thread(longest_lag, cluster, seconds), compare_updates(source, seconds)
        )
        print(f"load: {(load.requests - before) / (time.monotonic() - began):.0f} requests a second, of {rate} offered")
        report("longest lag", lag, TARGET_SECONDS, "s")

        # The updates at etcd were direct writes, which delay the switch.
        def is_possible() -> bool:
            return cluster.attempt("promote", "--dry-run").returncode == 0

        await asyncio.to_thread(wait_for, "the switch is possible", is_possible, interval=1)
        print(f"longest update before the switch: {load.longest_update:.2f} s")
        load.longest_update = 0
        print(await asyncio.to_thread(cluster.run, "promote", "--yes"), end="")
        await asyncio.sleep(AFTER_SECONDS)
    report("pause, as the longest update around the switch", load.longest_update, TARGET_SECONDS, "s")


def run(arguments: argparse.Namespace, work: Path) -> None:
    source = RealEtcd(ETCD, work / "etcd")
    cluster = Cluster(arguments.plinth.resolve(), work / "plinth", etcd_port=ETCD_PORT)
    quota = (2 * arguments.megabytes + 2_000) * 10**6
    with source.up(f"--quota-backend-bytes={quota}") as url, cluster.detached("--one-process"):
        asyncio.run(fill(source.port, arguments.megabytes))
        began = time.monotonic()
        cluster.run("follow", f"--from-etcd={url}")
        print(f"copied {arguments.megabytes} MB in {time.monotonic() - began:.1f} s")

        cluster.run("compare", f"--from-etcd={url}")
        asyncio.run(measure(cluster, source, arguments.rate, arguments.seconds))


def main() -> int:
    parser = argparse.ArgumentParser("follow", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("plinth", type=Path, help="the executable")
    parser.add_argument("--megabytes", type=int, default=2_000, help="the size of etcd's values")
    parser.add_argument("--rate", type=int, default=500, help="requests a second, of which half are updates")
    parser.add_argument("--seconds", type=float, default=30, help="for which the lag and the updates are measured")
    arguments = parser.parse_args()

    # Stop the servers on SIGTERM, as on Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    status = 0
    with tempfile.TemporaryDirectory() as work:
        try:
            run(arguments, Path(work))
            print("PASS")
        except* (CheckError, OSError) as errors:
            print("FAIL:", *errors.exceptions)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
