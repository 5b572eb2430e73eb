"""Moves the running Kubernetes from three members of etcd to Plinth, as docs/etcd/migration.md describes.

The API server restarts once, to get Plinth's endpoints. From then on nothing may be disrupted, also not by the switch.
"""

import contextlib
import json
import time
from pathlib import Path

from harness import frozen, require, wait_for

from .disruptions import Disruptions
from .node import ELECTED, Node
from .stores import MEMBERS, TIMEOUT_SECONDS, Etcd, Plinth
from .workloads import Workloads, prepare, remove, roll_out, web_servers

# The Deployment whose rollout spans the switch.
ROLLING = "rolling"
REPLICAS = 3
# The longest time for which an informer waits before it lists again.
BACKOFF_SECONDS = 60


def switch_during_rollout(plinth: Plinth, node: Node) -> None:
    # A new pod counts as available only after this time, so the rollout cannot end before the switch.
    slow = web_servers("Deployment", ROLLING, REPLICAS, version=2)
    slow["spec"] |= {"minReadySeconds": 500, "progressDeadlineSeconds": 1000}
    node.apply(slow)

    def versions() -> set[str]:
        return {pod["metadata"]["labels"]["version"] for pod in node.pods(ROLLING)}

    wait_for("the rollout has begun", lambda: versions() == {"1", "2"}, TIMEOUT_SECONDS, interval=0.5)
    print(plinth.run("promote", "--yes"), end="")
    require(versions() == {"1", "2"}, "the rollout has ended before the switch")

    slow["spec"]["minReadySeconds"] = 0
    node.apply(slow)
    roll_out(node, "Deployment", ROLLING, REPLICAS, version=2)
    remove(node, "Deployment", ROLLING)


def await_settled_informers(node: Node) -> Disruptions:
    """Waits until the lists that the restart has caused are over, and returns the state at that time."""
    disruptions, since = Disruptions(node), time.monotonic()

    def is_settled() -> bool:
        nonlocal disruptions, since
        if disruptions.repeated_lists():
            disruptions, since = Disruptions(node), time.monotonic()
        return time.monotonic() > since + BACKOFF_SECONDS

    wait_for("the informers have settled", is_settled, 10 * BACKOFF_SECONDS, interval=5)
    return disruptions


def leaders() -> list[int]:
    return [int(Path(f"/var/log/{name}.pid").read_text()) for name in ELECTED]


def move(etcd: Etcd, plinth: Plinth, node: Node) -> int:
    """Returns the number of disruptions since the API server has got Plinth's endpoints."""
    clients = etcd.clients
    source = [f"--from-etcd={','.join(etcd.endpoints)}", f"--etcd-cacert={etcd.authority}"]
    source += [f"--etcd-cert={clients.issue('root')}", f"--etcd-key={clients.holders_key}"]

    with contextlib.ExitStack() as api_server:
        api_server.enter_context(node.api_server(etcd.api_server_flags))
        node.finish_start()
        prepare(node)
        roll_out(node, "Deployment", ROLLING, REPLICAS, version=1)
        # etcd has no users, and the cluster has its own for the API server.
        plinth.run("follow", *source, "--no-users")

        # A real control plane has other API servers meanwhile. Here the leaders would fail to renew, and exit.
        with frozen(leaders):
            api_server.close()
            api_server.enter_context(node.api_server(plinth.api_server_flags))

        workloads = Workloads(node)
        with workloads.running():
            workloads.await_progress()
            disruptions = await_settled_informers(node)
            with disruptions.observing():
                plinth.run("compare", *source, "--no-users")
                switch_during_rollout(plinth, node)
                workloads.await_progress()
                disruptions.report("switched")

                changes = json.loads(plinth.run("follow", "--json"))["etcd"]["direct_writes"]
                require(not changes, f"etcd has changed after the switch: {changes}")
                for member in MEMBERS:
                    etcd.kill(member)
                workloads.await_progress()
                disruptions.report("stopped etcd")
    return len(disruptions.reported)
