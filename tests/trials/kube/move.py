"""Moves a control plane from etcd to Plinth and back, with the commands of docs/etcd/import.md."""

import argparse
import json
import os
from dataclasses import dataclass
from typing import Any

from harness.real_etcd import RealEtcd

from .control_plane import ControlPlane
from .deployment import APPS, NAMESPACE, delete_namespace, deploy, scale
from .processes import Plinth, check

CONFIG_MAPS = f"{NAMESPACE}/configmaps"


@dataclass
class Departure:
    """The state that an API server has left in a store."""

    objects: dict[str, Any]
    version: int


def observe(kube: ControlPlane) -> Departure:
    """Returns the objects of several kinds, with their resource versions."""
    paths = [f"{NAMESPACE}/{kind}" for kind in ("pods", "events", "configmaps", "serviceaccounts")]
    paths += [f"{APPS}/deployments", f"{APPS}/replicasets", "/apis/rbac.authorization.k8s.io/v1/clusterroles"]
    objects = {path: kube.items(path) for path in paths}
    return Departure(objects, int(kube.call("GET", CONFIG_MAPS)["metadata"]["resourceVersion"]))


def stored(etcd: RealEtcd, url: str) -> tuple[list[Any], dict[int, int]]:
    """Returns every key with its value, revisions and lease, and the granted TTL of each of those leases."""

    def ask(*arguments: str) -> Any:
        return json.loads(etcd.ctl("--endpoints", url, "--command-timeout=60s", "-w", "json", *arguments))

    # The API server's record of its own address may expire at any moment.
    rows = ask("get", "/registry/", "/registry/masterleases/")["kvs"]
    rows += ask("get", "/registry/masterleases0", "/registry0")["kvs"]
    leases = {lease: ask("lease", "timetolive", f"{lease:x}") for lease in {row.get("lease") for row in rows} - {None}}
    check(leases and all(lease["ttl"] > 0 for lease in leases.values()), "Events have running leases", leases)
    return rows, {number: lease["granted-ttl"] for number, lease in leases.items()}


def check_arrival(kube: ControlPlane, before: Departure) -> None:
    after = observe(kube)
    for path, items in after.objects.items():
        check(items and items == before.objects[path], f"{path} is unchanged", items)
    check(after.version > before.version, "new versions are above the old store's", after.version)

    with kube.open("GET", CONFIG_MAPS, watch=1, resourceVersion=before.version) as stream:
        event = json.loads(stream.readline())
    check(event["object"].get("code") == 410, "a watch from the old store's version must list again", event)

    # An object that was read from the old store can be updated exactly once.
    large = next(item for item in before.objects[CONFIG_MAPS] if item["metadata"]["name"] == "large")
    with kube.open("GET", CONFIG_MAPS, watch=1, resourceVersion=after.version) as stream:
        updated = kube.call("PUT", f"{CONFIG_MAPS}/large", {**large, "data": large_data()})
        event = json.loads(stream.readline())
    check(event == {"type": "MODIFIED", "object": updated}, "a new watch sees the update", event)
    with kube.open("PUT", f"{CONFIG_MAPS}/large", large) as response:
        check(response.status == 409, "an update with an outdated version conflicts", response.status)


def large_data() -> dict[str, str]:
    return {"text": os.urandom(450_000).hex()}


def move(plinth: Plinth, kube: ControlPlane, arguments: argparse.Namespace) -> None:
    etcd, snapshot = RealEtcd(arguments.etcd, kube.work / "etcd"), kube.work / "etcd.db"
    with etcd.up() as url:
        with kube.api_server([url]):
            with kube.controllers():
                deploy(kube)
                kube.call("POST", CONFIG_MAPS, {"metadata": {"name": "large"}, "data": large_data()})
            departure = observe(kube)
        keys = stored(etcd, url)
        etcd.ctl("--endpoints", url, "snapshot", "save", snapshot)

    with plinth.up():
        url = plinth.endpoints[0]
        plinth.run("import", str(snapshot), "--dry-run")
        print(plinth.run("import", str(snapshot)), end="")
        check(stored(etcd, url) == keys, "Plinth has etcd's keys, revisions and leases")

        with kube.api_server(plinth.endpoints):
            check_arrival(kube, departure)
            with kube.controllers():
                scale(kube, 6)
            departure = observe(kube)
        keys, snapshot = stored(etcd, url), kube.work / "plinth.db"
        etcd.ctl("--endpoints", url, "snapshot", "save", snapshot)

    etcd = RealEtcd(arguments.etcd, kube.work / "etcd-restored")
    etcd.restore(snapshot)
    with etcd.up() as url:
        check(stored(etcd, url) == keys, "etcd has Plinth's keys, revisions and leases")
        with kube.api_server([url]):
            check_arrival(kube, departure)
            with kube.controllers():
                scale(kube, 10)
                delete_namespace(kube)
