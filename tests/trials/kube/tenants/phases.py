"""The phases. Each also checks that its own event has happened, or the others' calm would prove nothing."""

import asyncio
import contextlib
import json
import os
import time
from collections.abc import Callable, Iterator
from http.client import HTTPResponse
from typing import Any

from harness import etcd

from ..deployment import NAMESPACE, deploy
from ..processes import check, eventually
from ..standby import insist
from . import noisy
from .access import ROOT, Access, prefix_of
from .real import DEFAULT, RealTenant
from .stage import LIMITS, Stage

LISTED_KEYS = 20_000
DELETED_KEYS = 50_000
# The time after a bulk write or a start that is not measured. Plinth keeps changes in memory for 5 s.
SETTLING_SECONDS = 6
REAL_QUOTA_BYTES = 4_000_000
# A controller manager exits if it cannot renew its lease for 10 s.
FULL_SECONDS = 12
NO_SPACE = "database space exceeded"
CONFIG_MAPS = f"{NAMESPACE}/configmaps"


def quiet(stage: Stage) -> None:
    time.sleep(SETTLING_SECONDS)
    with stage.measuring():
        pass


def flood(stage: Stage) -> None:
    counts = stage.misbehave(noisy.flood)

    check_flood(counts)
    if stage.is_limited:
        # A user may send a second's worth at once.
        allowed = len(stage.access.ports) * LIMITS["rate"] * (stage.seconds + 1)
        check(counts[noisy.SERVED] <= 1.05 * allowed, f"about {allowed:.0f} writes pass at most", counts)
        check(stage.row.facts["waited_ms"] > 0, "the flood is slowed down", stage.row.facts)


def check_flood(counts: noisy.Counts) -> None:
    check(counts[noisy.SERVED] >= noisy.WRITERS, "the flood reaches the store", counts)


@contextlib.contextmanager
def beside_flood(stage: Stage, tenant: RealTenant) -> Iterator[None]:
    """Measures the other tenants during a block, which begins once the flood has reached Plinth."""
    with stage.misbehaving(noisy.flood, apart=tenant) as counts:
        eventually("the flood begins", lambda: stage.usage(noisy.USER)["requests_per_second"], stage.seconds)
        yield
    check_flood(counts)


def store_objects(stage: Stage, count: int) -> None:
    asyncio.run(noisy.store_objects(stage.access, count))
    time.sleep(SETTLING_SECONDS)


def lists(stage: Stage) -> None:
    store_objects(stage, LISTED_KEYS)
    counts = stage.misbehave(noisy.list_objects)

    check(counts[noisy.RECEIVED_BYTES] > LISTED_KEYS * noisy.OBJECT_BYTES, "the lists are served", counts)
    if stage.is_limited:
        facts = stage.row.facts
        check(facts["waited_ms"] or facts["refusals"], "the lists are slowed down or refused", facts)


def quota(stage: Stage) -> None:
    try:
        counts = stage.misbehave(noisy.fill_quota)
        usage = stage.usage(noisy.USER)
    finally:
        asyncio.run(noisy.free_quota(stage.access))

    stage.row.facts["stored_bytes"] = usage.get("stored_bytes")
    check(counts[noisy.SERVED] and any(NO_SPACE in cause for cause in counts), "writes pass, and then none", counts)
    check(usage["full"] and usage["stored_bytes"] <= 1.1 * LIMITS["storage"], "the quota holds within a tenth", usage)


def watches(stage: Stage) -> None:
    counts = stage.misbehave(noisy.leak_watches)

    check(counts[noisy.SERVED] >= LIMITS["watches"], "the tenant opens thousands of watches", counts)
    if stage.is_limited:
        allowed = len(stage.access.ports) * LIMITS["watches"]
        is_cancelled = any("open watches" in cause for cause in counts)
        check(is_cancelled and counts[noisy.SERVED] <= allowed, f"watches beyond {allowed} are cancelled", counts)


def unread(stage: Stage) -> None:
    counts = stage.misbehave(noisy.stop_reading)

    # The buffers of a socket hold about 10 MB at most.
    owed = counts[noisy.SERVED] * noisy.LARGE_BYTES * noisy.WATCHES_AT_ONCE
    stage.row.facts["owed_bytes_per_connection"] = owed
    check(owed > 30_000_000, "the unread events far exceed the sockets' buffers", counts)


def deletion(stage: Stage) -> None:
    store_objects(stage, DELETED_KEYS)
    keys = stage.row.facts["deleted_keys"] = stage.access.count_keys(noisy.USER)
    check(keys >= DELETED_KEYS, "the tenant has its keys", keys)

    with stage.measuring():
        began = time.monotonic()
        asyncio.run(stage.access.remove_tenant(noisy.USER))
        stage.row.facts["removal_seconds"] = round(time.monotonic() - began, 2)

    check(stage.access.count_keys(noisy.USER) == 0, "the tenant's keys are gone")
    eventually("the tenant is refused", lambda: stage.access.is_refused(noisy.USER), 10)


def create_objects(tenant: RealTenant) -> None:
    """Creates ConfigMaps, and an Event, whose key has a lease."""
    tenant.kube.call("POST", "/api/v1/namespaces", {"metadata": {"name": "trial"}})
    for number in range(20):
        tenant.kube.call("POST", CONFIG_MAPS, config_map(f"object-{number}", 10_000))
    subject = {"kind": "ConfigMap", "namespace": "trial", "name": "object-0"}
    tenant.kube.call("POST", f"{NAMESPACE}/events", {"metadata": {"name": "created"}, "involvedObject": subject})


def config_map(name: str, size: int) -> Any:
    return {"metadata": {"name": name}, "data": {"text": os.urandom(size // 2).hex()}}


def objects_of(tenant: RealTenant) -> dict[str, Any]:
    """Returns objects of several kinds, without their resource versions, which a move or a restore renews."""
    objects: dict[str, Any] = {}
    for path in (CONFIG_MAPS, f"{NAMESPACE}/events", "/apis/rbac.authorization.k8s.io/v1/clusterroles"):
        for item in tenant.get(path)["items"]:
            del item["metadata"]["resourceVersion"]
            objects[f"{path}/{item['metadata']['name']}"] = item
    return objects


def differences(before: dict[Any, Any], after: dict[Any, Any]) -> list[Any]:
    return [name for name in before.keys() | after.keys() if before.get(name) != after.get(name)]


def values_of(access: Access, user: str) -> dict[bytes, bytes]:
    response = etcd.RangeResponse(access.call(user, etcd.RANGE, etcd.span(prefix_of(user))))
    return {pair.key: pair.value for pair in map(etcd.KeyValue, response.kvs)}


def move(stage: Stage) -> None:
    """A real tenant moves in from etcd, with its user and role, beside the flood."""
    tenant, source = stage.moved, stage.moved.access
    assert source, "the tenant begins on etcd"
    create_objects(tenant)
    objects = objects_of(tenant)
    tenant.stop()
    values = values_of(source, tenant.user)

    with beside_flood(stage, tenant):
        began = time.monotonic()
        report = stage.administer(
            "import",
            f"--from-etcd={source.urls[0]}",
            f"--prefix=/{tenant.user}/",
            "--tenant",
            f"--etcd-cacert={source.servers_authority}",
            f"--etcd-cert={source.clients.issue(ROOT)}",
            f"--etcd-key={source.clients.holders_key}",
        )
        stage.row.facts |= {"import": report.strip(), "import_seconds": round(time.monotonic() - began, 1)}

        asyncio.run(stage.access.await_served(tenant.user))
        imported = values_of(stage.access, tenant.user)
        tenant.start(stage.access)
        stage.row.facts["seconds_until_ready"] = round(time.monotonic() - began, 1)

    check(imported == values, "Plinth has etcd's keys and values", differences(values, imported))
    changed = differences(objects, objects_of(tenant))
    check(not changed, "the API server has all its objects", changed)


def restore(stage: Stage) -> None:
    """A real tenant returns to an earlier state under its running API server, beside the flood."""

    def restorable_version() -> int:
        continuous = json.loads(stage.administer("backup", "status", "--json"))["continuous"]
        return int(continuous["latest"]["version"]) if continuous and continuous["earliest"] else 0

    tenant = stage.restored
    stage.administer("backup", "start", (tenant.kube.work / "bucket").as_uri(), "--no-encryption")
    try:
        eventually("the backup has a snapshot", restorable_version)
        create_objects(tenant)
        version = tenant.kube.call("POST", CONFIG_MAPS, config_map("last", 100))["metadata"]["resourceVersion"]
        objects = objects_of(tenant)

        tenant.kube.call("DELETE", f"{CONFIG_MAPS}/object-1")
        tenant.kube.call("PATCH", f"{CONFIG_MAPS}/object-2", {"data": {"text": "spoilt"}})
        newest = tenant.kube.call("POST", CONFIG_MAPS, config_map("later", 100))["metadata"]["resourceVersion"]
        eventually("the backup has the changes", lambda: restorable_version() >= int(newest))

        with (
            tenant.kube.open("GET", CONFIG_MAPS, watch=1, resourceVersion=newest, timeoutSeconds=100) as watch,
            beside_flood(stage, tenant),
        ):
            began = time.monotonic()
            report = stage.administer("restore", f"--prefix=/{tenant.user}/", f"--at={version}", "--overwrite", "--yes")
            stage.row.facts |= {"restore": report.strip(), "restore_seconds": round(time.monotonic() - began, 1)}
            await_events(watch, {("ADDED", "object-1"), ("MODIFIED", "object-2"), ("DELETED", "later")})
    finally:
        # The other phases run without a backup, as etcd does.
        stage.administer("backup", "stop", "--yes")

    changed = differences(objects, objects_of(tenant))
    check(not changed, "the API server has its earlier objects", changed)
    status, created = insist(tenant.kube, "POST", CONFIG_MAPS, config_map("after-restore", 100))
    check(status == 201, "the tenant can write again", created)


def await_events(watch: HTTPResponse, expected: set[tuple[str, str]]) -> None:
    while expected:
        line = watch.readline()
        event = json.loads(line) if line else {}
        check(event.get("type") in ("ADDED", "MODIFIED", "DELETED"), f"the open watch reports {expected}", line)
        expected = expected - {(event["type"], event["object"]["metadata"]["name"])}


def full(stage: Stage) -> None:
    """A real tenant at its quota keeps its controller manager, and frees itself by deleting a namespace."""
    tenant = stage.controlled

    def has_space(path: str) -> bool:
        with tenant.kube.open("POST", path, config_map(os.urandom(8).hex(), 100_000)) as response:
            text = response.read().decode()
        check(response.status == 201 or NO_SPACE in text, "only the quota refuses an object", text)
        return response.status == 201

    deploy(tenant.kube)
    stage.administer("users", "limit", tenant.user, f"--storage={REAL_QUOTA_BYTES}")
    try:
        # A gateway may take a second to learn the quota, and each notices by itself that the user is full.
        eventually("the tenant is full", lambda: not all(has_space(CONFIG_MAPS) for _ in range(10)), 20)
        with stage.measuring(apart=tenant):
            usage = stage.usage(tenant.user)
            stage.row.facts["stored_bytes"] = usage.get("stored_bytes")
            check(usage["full"], "the operator sees that the tenant is full", usage)
            time.sleep(FULL_SECONDS)
            check(stage.controller_manager.keeps_lease(), "the full tenant's controller manager keeps its lease")
            eventually("the tenant is still full", lambda: not has_space(CONFIG_MAPS), 10)

            began = time.monotonic()
            tenant.kubectl("delete", "namespace", "trial", "--timeout=60s")
            eventually("the tenant can create objects again", lambda: has_space(f"{DEFAULT}/configmaps"), 60)
            stage.row.facts["freeing_seconds"] = round(time.monotonic() - began, 1)
    finally:
        stage.administer("users", "limit", tenant.user, "--storage=0")


# The move comes first, so that all other phases have three API servers on the store.
PHASES: dict[str, Callable[[Stage], None]] = {
    phase.__name__: phase for phase in (move, quiet, flood, lists, quota, watches, unread, restore, full, deletion)
}
NEED_PLINTH = {"move", "restore"}
NEED_LIMITS = {"quota", "full"}
