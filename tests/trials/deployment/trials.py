"""The trials. Between its steps, each waits only for what Kubernetes waits for: the readiness probe, and hooks."""

import asyncio
import contextlib
import json
import os
import re
import sys
import time
import traceback
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Protocol

from harness import CheckError, etcd, require, wait_for
from harness.etcd_client import Channel
from harness.grpc import CallError, Endpoint

from . import generated, openshift, switches
from .chart import documented_ports, refusal
from .load import LEDGER_PREFIX, Ledger, Load
from .metrics import scrape_pods
from .release import (
    NAME,
    NODES,
    WAIT,
    Release,
    await_waiting_pod,
    create_secret,
    get,
    kubectl,
    new_backup_url,
    new_token,
)

MAX_PAUSE_SECONDS = 1.0
TTL_SECONDS = 10
# For a trial that stops every node, or runs on a machine whose speed is unknown.
LONG_TTL_SECONDS = 300
# The load takes longer for this many writes than a node takes to stop.
WRITES_WHILE_WAITING = 300
# After this many failures in a row to set up the shared cluster, the trials that need it are not attempted.
MAX_FAILED_SETUPS = 2
# gRPC's status codes.
OK, INVALID_ARGUMENT, PERMISSION_DENIED, UNAUTHENTICATED = 0, 3, 7, 16


class Deployment(Protocol):
    """A running cluster. Each change returns when the affected nodes pass the readiness probe."""

    replicas: int

    def report_failure(self, trial: str) -> None:
        """Prints the cluster's state."""

    def reset(self) -> None:
        """Discards whatever a failed trial has left."""

    def endpoints(self) -> list[Endpoint]: ...

    def plinth(self, *arguments: str) -> str:
        """Runs a command as the administrator, and returns its output."""

    def restart_in_turn(self) -> None: ...

    def restarting_without_first(self) -> contextlib.AbstractContextManager[None]:
        """Keeps the first node down during a block, in which a restart of the last must wait. Then completes both."""

    def replace_volume(self, node: int) -> None: ...

    def listening_ports(self) -> set[int]: ...


class Trials:
    """The trials for any deployment.

    They share a cluster and a ledger, so each also checks the writes of the earlier ones. A failure discards both.
    """

    NAMES: tuple[str, ...] = ("restart", "weakened", "volumes", "ports")
    # The trials that begin with their own installation.
    INSTALLING: tuple[str, ...] = ()

    def __init__(self, deployment: Deployment, checks_speed: bool) -> None:
        self._deployment, self._checks_speed = deployment, checks_speed
        self._restart_pause = 0.0
        self._ledger = Ledger()
        self._is_set_up = False
        self._failed_setups = 0

    def run(self, names: list[str]) -> bool:
        """Runs every trial, even after a failure, and prints a summary. Returns true if all have passed."""
        summary, has_passed = [], True
        for name in names:
            print(f"{name} (from {time.strftime('%T', time.gmtime())} UTC)")
            began = time.monotonic()
            failure = self._attempt(name)
            summary.append(f"{name:10} {time.monotonic() - began:4.0f} s  {f'FAIL: {failure}' if failure else 'pass'}")
            print(summary[-1])
            has_passed &= not failure

        # A slow restart leaves the cluster fit for the other trials, so it is judged apart from them.
        if self._checks_speed and self._restart_pause > MAX_PAUSE_SECONDS:
            summary.append(f"FAIL: a restart paused commits for {self._restart_pause:.2f} s")
            has_passed = False

        print("summary, including set-up and clean-up:", *summary, sep="\n  ")
        return has_passed

    def _attempt(self, name: str) -> str | None:
        """Runs a trial, and cleans up if it fails. Returns the first line of the failure."""
        needs_setup = not self._is_set_up and name not in self.INSTALLING
        if needs_setup and self._failed_setups >= MAX_FAILED_SETUPS:
            return "not run, because the cluster cannot be set up"

        try:
            if needs_setup:
                self._failed_setups += 1
                self._set_up()
                self._is_set_up, self._failed_setups = True, 0
            self._run_one(name)
        except Exception as error:
            traceback.print_exception(error, file=sys.stdout)
            self._clean_up(name)
            return first_line(error)
        return None

    def _clean_up(self, name: str) -> None:
        self._is_set_up, self._ledger = False, Ledger()
        try:
            self._deployment.report_failure(name)
        except Exception as error:
            print(error)

        try:
            self._deployment.reset()
        except Exception as error:
            print(f"  the clean-up has failed, which may affect later trials: {error}")

    def _set_up(self) -> None:
        asyncio.run(self._ledger.fill(self._deployment.endpoints()))

    def _run_one(self, name: str) -> None:
        began = time.monotonic()
        getattr(self, name)()

        asyncio.run(self._ledger.verify(self._deployment.endpoints()))
        self._await_health()
        print(f"  ended after {time.monotonic() - began:.0f} s, with all {len(self._ledger)} acknowledged writes")

    def restart(self) -> None:
        load = self._under_load(self._deployment.restart_in_turn)
        self._restart_pause = max(self._restart_pause, load.longest_pause)

    def weakened(self) -> None:
        """A rolling restart waits while the first node is down, and commits continue."""

        def restart() -> None:
            with self._deployment.restarting_without_first():
                self._await_writes()

        self._under_load(restart)

    def volumes(self) -> None:
        def replace_all() -> None:
            for node in range(self._deployment.replicas):
                self._deployment.replace_volume(node)

        self._under_load(replace_all)

    def ports(self) -> None:
        listening, documented = self._deployment.listening_ports(), documented_ports()
        require({2379, 4000} <= listening, f"the APIs' ports are not among {listening}")
        require(listening <= documented, f"the manual does not list the ports {listening - documented}")

    def _under_load(self, action: Callable[[], object], is_outage: bool = False) -> Load:
        ttl = TTL_SECONDS if self._checks_speed and not is_outage else LONG_TTL_SECONDS
        load = Load(self._ledger, self._deployment.endpoints(), ttl)
        asyncio.run(load.during(action))

        until = time.strftime("%T", time.gmtime(load.pause_ended_at))
        print(
            f"  longest pause of commits {load.longest_pause:.2f} s (until {until} UTC), "
            f"slowest write {load.slowest_write:.2f} s, load average {os.getloadavg()[0]:.1f}"
        )
        return load

    def _await_writes(self) -> None:
        goal = len(self._ledger) + WRITES_WHILE_WAITING
        wait_for("commits continue", lambda: len(self._ledger) >= goal)

    def _await_health(self) -> None:
        def is_healthy() -> bool:
            status = json.loads(self._deployment.plinth("status", "--json"))
            # A shortage of processors describes the machine of the trials.
            findings = [it for it in status.get("findings", []) if it["kind"] != "cpu_starved"]
            return status["health"] == "ready" and not findings

        wait_for("the cluster is ready, without findings", is_healthy, interval=1, ignoring=(CheckError,))


class ChartTrials(Trials):
    """Adds the trials that need Kubernetes."""

    # None of these leaves a release that the trials before them could use.
    INSTALLING = ("defaults", "previous", "single", "standby", "openshift", "repair", "manifests", "subchart")
    NAMES = (
        *Trials.NAMES,
        *("ipv6", "metrics", "users", "tenants", "tokens", "pods", "scale", "shrink", "reinstall", "lost", "backup"),
        "move",
        *INSTALLING,
    )

    def __init__(self, release: Release, previous_chart: Path | None) -> None:
        super().__init__(release, checks_speed=True)
        self._release, self._previous_chart = release, previous_chart

    def _set_up(self) -> None:
        self._release.install()
        super()._set_up()

    def ipv6(self) -> None:
        """Needs a Kubernetes that has only IPv6."""
        addresses = [it["ip"] for pod in get("pods", NODES)["items"] for it in pod["status"]["podIPs"]]
        require(all(":" in address for address in addresses), f"the pods have the addresses {addresses}")
        self._under_load(lambda: self._release.replace_volume(0))

    def metrics(self) -> None:
        scrape_pods(self._release)

    def users(self) -> None:
        release = self._release
        self._expect(None, INVALID_ARGUMENT)
        release.upgrade(users={"guest": {"read": ["a"]}})
        token = release.generated_token("guest")
        self._expect(token, OK)
        self._expect(token, PERMISSION_DENIED, LEDGER_PREFIX)

        release.upgrade(users={"guest": {"read": ["b"]}})
        self._expect(token, OK, b"b")
        self._expect(token, PERMISSION_DENIED)

        release.upgrade()
        self._expect(token, UNAUTHENTICATED, b"b")

    def tenants(self) -> None:
        """Upgrades and rollbacks remove the chart's users, but none that Kamaji or an operator has added."""
        release = self._release
        release.etcdctl("user", "add", "acme:password")
        release.etcdctl("role", "add", "acme")
        release.etcdctl("role", "grant-permission", "acme", "readwrite", "/acme/", "--prefix")
        release.etcdctl("user", "grant-role", "acme", "acme")
        release.plinth("users", "add", "operator", "--read")

        def require_users(*declared: str) -> None:
            def names() -> set[str]:
                return {it["name"] for it in json.loads(release.plinth("users", "--json"))["users"]}

            wait_for(f"the chart's users are {declared}", lambda: names() == {"acme", "operator", *declared}, 20, 1)
            release.etcdctl("put", "/acme/key", "value", user="acme:password")

        release.upgrade(users={"guest": {}})
        require_users("load", "guest")
        release.roll_back()
        require_users("load")

        # The name now belongs to an operator's user.
        release.plinth("users", "add", "guest")
        release.upgrade_without_users()
        require_users("guest")
        self._expect(None, INVALID_ARGUMENT)

        release.upgrade()
        for name in ("acme", "operator", "guest"):
            release.plinth("users", "remove", name, "--yes")

    def tokens(self) -> None:
        """A rollback restores grants, but no token that was replaced in any of three ways, or removed."""
        release = self._release
        own = {name: new_token() for name in ("first", "second", "third")}
        for name, token in own.items():
            create_secret(name, {"token": token})

        reader: dict[str, object] = {"read": ["a"]}
        users = dict.fromkeys(["edited", "supplied", "removed"], reader)
        release.upgrade(users=users | {"moved": reader | {"existingSecret": "first"}})
        old = [own["first"], *map(release.generated_token, users)]
        for token in old:
            self._expect(token, OK)

        edited = new_token()
        patch = json.dumps({"stringData": {"token": edited}})
        kubectl("patch", "secret", f"{NAME}-user-edited", f"--patch={patch}")
        release.upgrade(
            users={"edited": {}, "moved": {"existingSecret": "second"}, "supplied": {"existingSecret": "third"}}
        )
        for token in (edited, own["second"], own["third"]):
            self._expect(token, PERMISSION_DENIED)

        release.roll_back()
        require(release.generated_token("edited") == edited, "the rollback has undone the edit of a Secret")
        for token in (own["second"], *map(release.generated_token, users)):
            self._expect(token, OK)
        for token in old:
            self._expect(token, UNAUTHENTICATED)

    def pods(self) -> None:
        self._under_load(self._release.delete_pods, is_outage=True)

    def scale(self) -> None:
        def resize() -> None:
            self._resize(5)
            self._occupy_last_nodes()
            self._resize(3)

            # The removed nodes return with their old volumes.
            self._resize(5)
            self._occupy_last_nodes()
            self._release.roll_back()
            self._require_nodes(previous_replicas=5)

        self._under_load(resize)

    def shrink(self) -> None:
        """`kubectl scale` takes two of the three pods that have everything. One stays until Helm has drained it."""
        release = self._release

        def resize() -> None:
            self._resize(5)
            self._occupy_last_nodes()
            release.scale_with_kubectl(3)
            # The turns go by name only if the signals arrive together.
            await_waiting_pod(3, 4)
            self._await_writes()

            release.upgrade(replicas=3)
            self._require_nodes(previous_replicas=5)
            kubectl("delete", "persistentvolumeclaims", f"data-{NAME}-3", f"data-{NAME}-4", *WAIT)

        self._under_load(resize)

    def reinstall(self) -> None:
        def install_again() -> None:
            self._release.uninstall(keep_volumes=True)
            self._release.install()

        self._under_load(install_again, is_outage=True)

    def lost(self) -> None:
        """Once all volumes are lost, only `plinth init` founds a cluster. It is closed, and generated tokens work."""
        release = self._release
        guest = {"guest": {"read": ["a"]}}
        release.upgrade(users=guest)
        self._ledger = Ledger()
        with release.requiring_closed():
            release.lose_all_volumes()
            release.fail_to_upgrade(guest)
            release.restart_waiting_pods()
            # The upgrade's Jobs would configure the new cluster, which is first checked without them.
            kubectl("delete", "jobs", f"--selector=app.kubernetes.io/instance={NAME}", "--cascade=foreground", *WAIT)
            release.found()
        self._expect(release.generated_token("guest"), OK)
        self._expect(release.endpoints()[0].token, UNAUTHENTICATED)

        # The old prefix belongs to the lost cluster.
        release.backup_url = new_backup_url()
        release.upgrade()
        self._expect(release.endpoints()[0].token, OK)
        asyncio.run(self._ledger.fill(release.endpoints()))

    def backup(self) -> None:
        release = self._release

        def await_snapshot() -> None:
            dry_run = "restore", "--prefix=ledger/", "--overwrite", "--dry-run"
            wait_for("the backup is restorable", lambda: release.plinth(*dry_run), interval=1, ignoring=(CheckError,))

        self._under_load(await_snapshot)
        # This waits for the last upload.
        release.plinth("backup", "stop")
        original = release.backup_url
        release.uninstall(keep_volumes=False)
        release.install(restore={"url": original})
        asyncio.run(self._ledger.verify(release.endpoints()))

        # The value stays set, but an empty node must now join the cluster instead of restoring again.
        self._under_load(lambda: release.replace_volume(0))

        # Nor does the loss of all volumes bring back that old state. An install restores the newer backup.
        await_snapshot()
        release.plinth("backup", "stop")
        release.lose_all_volumes()
        release.uninstall(keep_volumes=True)
        newer, release.backup_url = release.backup_url, ""
        release.install(restore={"url": newer})

    def move(self) -> None:
        """Pipes a snapshot in etcd's format into a pod of a new cluster, as the manual does."""
        snapshot = self._release.save_snapshot()
        self._release.uninstall(keep_volumes=False)
        self._release.install(backup={})
        self._release.import_snapshot(snapshot)

    def defaults(self) -> None:
        """A release without values is closed and encrypted, and its notes reach it. Its credentials last."""
        release = self._discard_cluster()
        with release.requiring_closed():
            printed = release.helm("install", "--set=zones=pod")
        release.test()
        generated.follow_notes(printed)
        generated.require_encrypted(release)

        release.use_generated_credentials()
        asyncio.run(self._ledger.fill(release.endpoints()))
        self._under_load(lambda: generated.renew_certificates(release))

        # The clients keep their token and the authority from before the renewal.
        release.uninstall(keep_volumes=True)
        release.helm("install")

    def previous(self) -> None:
        """An open release of 0.5.0 without TLS keeps its clients through upgrades and a rollback. Then it gets both."""
        if not self._previous_chart:
            raise CheckError("this trial needs --previous-chart")
        release = self._discard_cluster()
        release.helm("install", chart=self._previous_chart, tag="previous")
        release.authority, release.token = None, None
        asyncio.run(self._ledger.fill(release.endpoints()))

        # With `zones: host`, a pod would stay pending on this one host.
        self._under_load(lambda: release.helm("upgrade", "--reuse-values"))
        self._under_load(release.roll_back)
        self._under_load(lambda: release.helm("upgrade"))
        self._under_load(lambda: release.helm("upgrade"))

        release.helm("upgrade", "--set=open=false")
        self._expect(None, INVALID_ARGUMENT)
        release.use_generated_credentials()
        release.plinth("config", "raise", "--yes")

        error = refusal(lambda: release.helm("upgrade", "--set=tls.enabled=true"))
        require("--plaintext=both" in error, f"the upgrade names no remedy: {error}")
        self._under_load(lambda: release.helm("upgrade", "--set=tls.enabled=true,extraArgs={--plaintext=both}"))
        release.use_generated_credentials()
        self._under_load(lambda: release.helm("upgrade"))
        generated.require_encrypted(release)

    def single(self) -> None:
        """A new cluster of one node grows to three, which then survive the loss of the first volume."""
        self._discard_cluster()
        self._release.install(replicas=1)
        self._await_health()

        def grow() -> None:
            self._resize(3)
            self._release.replace_volume(0)

        self._under_load(grow)

    def standby(self) -> None:
        """Two releases exchange roles by a planned switch, and back by force. Then the primary loses everything."""
        east = self._discard_cluster()
        self._set_up()

        with east.other_release() as west:
            switches.create_standby(east, west, self._ledger)
            switches.switch(east, west, self._ledger)
            switches.rebuild_standby(west, east, self._ledger)
            switches.fail_over(west, east, self._ledger)
        switches.rebuild_primary(east)

    def openshift(self) -> None:
        """The pods and hooks work with the ids that OpenShift would assign, also when the project gets other ids."""
        release = self._discard_cluster()
        with openshift.assigning(1000660000):
            release.install(openshift=True)
            openshift.require_ids(1000660000)
            asyncio.run(self._ledger.fill(release.endpoints()))

        # As after a move of the volumes to another project.
        with openshift.assigning(1000770000):
            self._under_load(release.restart_in_turn)
            openshift.require_ids(1000770000)

    def repair(self) -> None:
        """An upgrade of an install with a wrong image names a remedy that works. A wrong domain does no harm."""
        release = self._discard_cluster()
        release.fail_to_install(clusterDomain="wrong.example")

        error = refusal(release.upgrade)
        remedies = re.findall(r"run `kubectl (.*?)`", error)
        require(remedies, f"the upgrade names no remedy: {error}")
        kubectl(*remedies[0].split())
        with release.requiring_closed():
            release.upgrade()

    def manifests(self) -> None:
        """`helm template | kubectl apply` installs the chart, and applies changed values without a restart."""
        release = self._discard_cluster()
        with release.requiring_closed():
            release.apply_manifests({})
        before = release.container_ids(release.replicas)

        token = new_token()
        create_secret("guest", {"token": token})
        release.apply_manifests({"guest": {"read": ["a"], "existingSecret": "guest"}})
        self._expect(token, OK)
        require(release.container_ids(release.replicas) == before, "a new user has restarted a pod")
        require(release.backup_url in release.plinth("backup", "status"), "the backup has not started")

    def subchart(self) -> None:
        """`--wait` ends although the parent's application needs its token before any hook runs, also a new token."""
        release = self._discard_cluster()
        first = new_token()
        with release.requiring_closed():
            release.apply_as_subchart(first)

        release.apply_as_subchart(new_token())
        self._expect(first, UNAUTHENTICATED)

    def _discard_cluster(self) -> Release:
        self._release.uninstall(keep_volumes=False)
        self._release.replicas, self._ledger = 3, Ledger()
        return self._release

    def _expect(self, token: str | None, code: int, key: bytes = b"a") -> None:
        endpoint = replace(self._release.endpoints()[0], token=token)
        wait_for(f"reading {key!r} gets status {code}", lambda: asyncio.run(read_status(endpoint, key)) == code, 10)

    def _resize(self, replicas: int) -> None:
        previous = self._release.replicas
        staying = min(replicas, previous)
        before = self._release.container_ids(staying)
        self._release.upgrade(replicas=replicas)

        require(self._release.container_ids(staying) == before, "scaling has restarted a pod")
        self._require_nodes(previous)

    def _occupy_last_nodes(self) -> None:
        """Moves all copies and coordinators to the last three nodes. So little data would not move by itself."""
        names = [f"{NAME}-{node}" for node in range(self._release.replicas)]
        for kept in (names[-3:], names):
            self._release.plinth("nodes", "keep", ",".join(kept), "--wait", "--timeout=200")

    def _require_nodes(self, previous_replicas: int) -> None:
        nodes = json.loads(self._release.plinth("nodes", "--json"))
        standings = {it["node"]: "in use" for it in nodes["nodes"]}
        standings |= {it["node"]: it["standing"] for it in nodes["ordered"]}

        for node in range(max(previous_replicas, self._release.replicas)):
            expected = "in use" if node < self._release.replicas else "removed"
            require(standings.get(f"{NAME}-{node}") == expected, f"node {node} is not {expected}: {standings}")


def first_line(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return f"{type(error).__name__}: {error}".splitlines()[0][:300]


async def read_status(endpoint: Endpoint, key: bytes) -> int:
    with contextlib.closing(Channel(endpoint)) as channel:
        try:
            await channel.call(etcd.RANGE, etcd.span(key))
        except CallError as error:
            return error.code
    return OK
