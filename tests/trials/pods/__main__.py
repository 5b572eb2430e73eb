"""Runs a whole Kubernetes on Plinth or on etcd. tools/trials/test-pods starts this inside the node.

Deployments, StatefulSets, Jobs, custom resources and a Helm release are rolled out, scaled and deleted, while the
store's members are upgraded, killed and frozen, and one is replaced. No pod may restart, no controller may lose its
leadership, and no informer may list again. etcd is the control: its restarts and lists are counted, and fail nothing.
With `move`, the store is not disturbed, but changes from etcd to Plinth.
"""

import argparse
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from harness import CheckError, require
from harness.authority import Authority

from .disruptions import Disruptions
from .move import move
from .node import Node, eventually
from .stores import MEMBERS, Etcd, Plinth, Store
from .workloads import Workloads, prepare

# Either store gives up on a member much sooner. The API server keeps sending it a third of its calls for 40 s,
# however, so a freeze beyond the 10 s in which a leader must renew its lease can end that leadership
# with any store.
FREEZE_SECONDS = 6


def disturb(store: Store, workloads: Workloads, freeze_seconds: float) -> Iterator[str]:
    """Yields the name of each fault after ending it."""
    yield from store.upgrade()

    for member in MEMBERS:
        store.kill(member)
        workloads.await_progress()
        store.start(member)
        yield f"killed member {member}"

    for member in MEMBERS:
        with store.frozen(member):
            time.sleep(freeze_seconds)
        yield f"froze member {member}"

    store.kill(MEMBERS[0])
    store.replace(MEMBERS[0])
    yield f"replaced member {MEMBERS[0]}"


def run(store: Store, node: Node, freeze_seconds: float) -> int:
    """Returns the number of disruptions."""
    with node.api_server(store.api_server_flags):
        node.finish_start()
        prepare(node)
        disruptions, workloads = Disruptions(node), Workloads(node)

        with disruptions.observing(), workloads.running():
            workloads.await_progress()
            disruptions.report("started")
            for fault in disturb(store, workloads, freeze_seconds):
                store.await_whole()
                workloads.await_progress()
                disruptions.report(fault)
        disruptions.report("finished")

    print("steps:", ", ".join(f"{count} of {name}" for name, count in workloads.steps.items()))
    for error, count in node.errors.items():
        print(f"repeated after {count} failures: {error}")

    # A new API server has no history of events, so the same check must now fail.
    with node.api_server(store.api_server_flags):
        eventually("the check notices a list", lambda: set(disruptions.repeated_lists()) - disruptions.reported)
    return len(disruptions.reported)


def main() -> int:
    parser = argparse.ArgumentParser("pods", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("system", choices=("plinth", "etcd", "move"))
    parser.add_argument("--executable", type=Path, required=True, help="Plinth")
    parser.add_argument("--previous", type=Path, help="the release that founds the cluster; by default the same")
    parser.add_argument("--logs", type=Path, required=True, help="a new directory")
    parser.add_argument("--freeze-seconds", type=float, default=FREEZE_SECONDS)
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))

    logs, executable = arguments.logs.resolve(), arguments.executable.resolve()
    logs.mkdir(parents=True)
    with tempfile.TemporaryDirectory(dir=logs) as directory:
        data, clients = Path(directory) / arguments.system, Authority(Path(directory) / "clients")
        clients.create()

        store: Store
        etcd = Path(shutil.which("etcd") or "etcd")
        if arguments.system == "etcd":
            store = Etcd(data, logs, clients, etcd)
        else:
            previous = arguments.previous if arguments.system == "plinth" else None
            store = Plinth(data, logs, clients, executable, (previous or executable).resolve())

        try:
            with store.up():
                if arguments.system == "move" and isinstance(store, Plinth):
                    source = Etcd(data.with_name("etcd"), logs, clients, etcd)
                    with source.up():
                        count = move(source, store, Node(logs))
                else:
                    count = run(store, Node(logs), arguments.freeze_seconds)
            require(count == 0 or arguments.system == "etcd", f"Kubernetes was disrupted {count} times")
        except CheckError as error:
            print(f"FAIL: {arguments.system}: {error}; the logs are in {logs}")
            return 1
    print(f"PASS: {arguments.system}, with {count} disruptions")
    return 0


if __name__ == "__main__":
    sys.exit(main())
