"""Runs a real Kubernetes control plane on Plinth.

controllers  a Deployment gets its ReplicaSet and Pods, and deleting its namespace removes them
move         a cluster moves from etcd to Plinth, keeps its objects and their versions, and goes on
kubeadm      kubeadm's preflight checks accept Plinth as an external etcd
large        an API server holds --gigabytes, restarts, and stays ready through a rolling restart of Plinth
quiet        watches, locks and elections miss nothing after --minutes of silence, a rolling restart and a full disk
"""

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from harness import CheckError

from .control_plane import ControlPlane
from .kubeadm import kubeadm
from .large import large
from .processes import Plinth, check, etcd, eventually
from .quiet import quiet

NAMESPACE = "/api/v1/namespaces/trial"
APPS = "/apis/apps/v1/namespaces/trial"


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


def main() -> int:
    trials = {trial.__name__: trial for trial in (controllers, move, kubeadm, large, quiet)}
    parser = argparse.ArgumentParser("kube", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("plinth", type=Path, help="the executable")
    parser.add_argument("programs", type=Path, help="the directory with Kubernetes' executables")
    parser.add_argument("trials", nargs="+", choices=trials)
    parser.add_argument("--etcd", type=Path, default=Path("target/tools/bin/etcd"), help="etcd, with etcdctl beside it")
    parser.add_argument("--gigabytes", type=float, default=3, help="needs 5 times the memory, and 8 times the disk")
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
