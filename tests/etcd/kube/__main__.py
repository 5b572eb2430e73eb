"""Runs a real Kubernetes control plane on Plinth.

controllers  a Deployment gets its ReplicaSet and Pods, and deleting its namespace removes them
move         a cluster moves from etcd to Plinth, keeps its objects and their versions, and goes on
large        an API server without a cache stores --gigabytes, and lists them in linear time
quiet        watches, locks and elections miss nothing after --minutes of silence, a rolling restart and a full disk
"""

import argparse
import json
import os
import signal
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from harness import CheckError

from .control_plane import ControlPlane
from .processes import Plinth, check, etcd, eventually
from .quiet import quiet

NAMESPACE = "/api/v1/namespaces/trial"
APPS = "/apis/apps/v1/namespaces/trial"
OBJECT_BYTES = 100_000
PAGE_OBJECTS = 100
WRITERS = 8
NODE_MEMORY = 2 << 30
# With quadratic paging, a page of the whole list would cost four times as much as one of its first quarter.
TOLERATED_SLOWDOWN = 2


def deploy(kube: ControlPlane) -> None:
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "none"}]}}
    spec = {"replicas": 3, "selector": {"matchLabels": labels}, "template": template}
    kube.call("POST", "/api/v1/namespaces", {"metadata": {"name": "trial"}})
    kube.call("POST", f"{APPS}/deployments", {"metadata": {"name": "web"}, "spec": spec})
    await_pods(kube, 3)


def await_pods(kube: ControlPlane, count: int) -> None:
    def has_settled() -> bool:
        status = kube.call("GET", f"{APPS}/deployments/web")["status"]
        return status.get("replicas") == count and len(kube.items(f"{NAMESPACE}/pods")) == count

    eventually(f"the Deployment has {count} Pods", has_settled)
    check(len(kube.items(f"{APPS}/replicasets")) == 1, "the Deployment has one ReplicaSet")


def scale_and_delete(kube: ControlPlane, plinth: Plinth) -> None:
    kube.call("PATCH", f"{APPS}/deployments/web", {"spec": {"replicas": 10}})
    await_pods(kube, 10)
    kube.call("DELETE", NAMESPACE)
    eventually("the namespace is removed", lambda: kube.status(NAMESPACE) == 404)
    for kind in ("pods", "replicasets", "deployments", "events"):
        left = plinth.run("list", f"/registry/{kind}/trial/", "--keys-only")
        check(not left, f"no {kind} are left", left)


def controllers(plinth: Plinth, kube: ControlPlane, _: argparse.Namespace) -> None:
    with plinth.up(), kube.api_server(plinth.endpoints), kube.controllers():
        deploy(kube)
        scale_and_delete(kube, plinth)


def objects(kube: ControlPlane) -> dict[str, Any]:
    """Returns the objects of several kinds, with their resource versions."""
    paths = [f"{NAMESPACE}/{kind}" for kind in ("pods", "events", "configmaps", "serviceaccounts")]
    paths += [f"{APPS}/deployments", f"{APPS}/replicasets", "/apis/rbac.authorization.k8s.io/v1/clusterroles"]
    return {path: kube.items(path) for path in paths}


def move(plinth: Plinth, kube: ControlPlane, arguments: argparse.Namespace) -> None:
    with plinth.up():
        with etcd(arguments.etcd, kube.work) as source:
            with kube.api_server([source]):
                with kube.controllers():
                    deploy(kube)
                    large = {"metadata": {"name": "large"}, "data": {"text": os.urandom(450_000).hex()}}
                    large = kube.call("POST", f"{NAMESPACE}/configmaps", large)
                before = objects(kube)
                last_version = kube.call("GET", f"{NAMESPACE}/pods")["metadata"]["resourceVersion"]
            began = time.monotonic()
            report = json.loads(plinth.run("import", "--from-etcd", source, "--json"))
            print(f"imported in {time.monotonic() - began:.1f} s: {report}")
            check(report["leases"] > 0 and not report["outdated"], "the import is current, with leases", report)

        with kube.api_server(plinth.endpoints):
            for path, items in objects(kube).items():
                check(items and items == before[path], f"{path} is unchanged", items)
            with kube.open("GET", f"{NAMESPACE}/pods", watch=1, resourceVersion=last_version) as stream:
                event = json.loads(stream.readline())
            check(event["object"].get("code") == 410, "a watch from etcd's last version must list again", event)
            updated = kube.call("PUT", f"{NAMESPACE}/configmaps/large", {**large, "data": {}})["metadata"]
            check(int(updated["resourceVersion"]) > int(last_version), "new versions are above etcd's", updated)
            with kube.controllers():
                scale_and_delete(kube, plinth)


def store(kube: ControlPlane, numbers: range) -> None:
    def create(part: range) -> None:
        kube.create_config_maps(NAMESPACE, ((f"object-{number:08}", os.urandom(OBJECT_BYTES)) for number in part))

    began = time.monotonic()
    with ThreadPoolExecutor(WRITERS) as pool:
        # In slices, so that a failure ends the trial soon.
        for first in range(0, len(numbers), 2000):
            list(pool.map(create, (numbers[first + at : first + 2000 : WRITERS] for at in range(WRITERS))))
    print(f"stored {len(numbers)} objects at {len(numbers) * OBJECT_BYTES / (time.monotonic() - began) / 1e6:.1f} MB/s")


def page_through(kube: ControlPlane, count: int) -> float:
    """Lists all objects, and returns the mean seconds per page."""
    listed, times, began = 0, [], time.monotonic()
    for page in kube.pages(f"{NAMESPACE}/configmaps", PAGE_OBJECTS):
        times.append(time.monotonic() - began)
        names = [item["metadata"]["name"] for item in page["items"]]
        check(names == [f"object-{listed + at:08}" for at in range(len(names))], "no object is skipped", names)
        listed += len(names)
        remaining = page["metadata"].get("remainingItemCount", 0)
        check(listed + remaining == count, f"{count} objects are counted", (listed, remaining))
        began = time.monotonic()
    print(f"listed {count} objects in {sum(times):.1f} s: first page {times[0]:.2f} s, slowest {max(times):.2f} s")
    return statistics.mean(times)


def large(plinth: Plinth, kube: ControlPlane, arguments: argparse.Namespace) -> None:
    quarter = max(1, round(arguments.gigabytes * 1e9 / OBJECT_BYTES / PAGE_OBJECTS / 4)) * PAGE_OBJECTS
    with plinth.up(f"--memory={NODE_MEMORY}"):
        # A list must end before its version is compacted or expires.
        plinth.run("config", "set", "history_ms=3600000")
        with kube.api_server(plinth.endpoints, "--watch-cache=false", "--etcd-compaction-interval=1h"):
            kube.call("POST", "/api/v1/namespaces", {"metadata": {"name": "trial"}})
            store(kube, range(quarter))
            short = page_through(kube, quarter)
            store(kube, range(quarter, 4 * quarter))
            long = page_through(kube, 4 * quarter)
            peaks = plinth.peak_memory()
            print("peak memory:", ", ".join(f"{node} {peak >> 20} MiB" for node, peak in sorted(peaks.items())))
            check(long < TOLERATED_SLOWDOWN * short, "paging is linear", f"{short:.3f} s, then {long:.3f} s per page")
            check(max(peaks.values()) <= NODE_MEMORY, "each node stays within its memory", peaks)


def main() -> int:
    trials = {trial.__name__: trial for trial in (controllers, move, large, quiet)}
    parser = argparse.ArgumentParser("kube", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("plinth", type=Path, help="the executable")
    parser.add_argument("programs", type=Path, help="the directory with kube-apiserver and kube-controller-manager")
    parser.add_argument("trials", nargs="+", choices=trials)
    parser.add_argument("--etcd", type=Path, default=Path("target/tools/bin/etcd"), help="etcd, with etcdctl beside it")
    parser.add_argument("--gigabytes", type=float, default=10, help="needs up to eight times as much disk in TMPDIR")
    parser.add_argument("--minutes", type=float, default=20, help="the minimum time for which clients stay quiet")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    for name in arguments.trials:
        with tempfile.TemporaryDirectory() as directory:
            work = Path(directory)
            try:
                trials[name](Plinth(arguments.plinth, work), ControlPlane(arguments.programs, work), arguments)
            except (CheckError, OSError) as error:
                print(f"FAIL: {name}: {error}")
                return 1
        print(f"ok: {name}")
    print("PASS")
    return 0


if __name__ == "__main__":
    sys.exit(main())
