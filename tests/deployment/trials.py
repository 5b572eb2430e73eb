"""The trials. Between its steps, each waits only for what Kubernetes waits for: the readiness probe, and hooks."""

import asyncio
import contextlib
import json
import os
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

from harness import CheckError, etcd, require, wait_for
from harness.etcd_client import Channel
from harness.grpc import CallError, Endpoint

from .chart import documented_ports
from .load import LEDGER_PREFIX, Ledger, Load
from .release import NAME, Release

MAX_PAUSE_SECONDS = 1.0
TTL_SECONDS = 10
# For a trial that stops every node, or runs on a machine whose speed is unknown.
LONG_TTL_SECONDS = 300
# gRPC's status codes.
OK, INVALID_ARGUMENT, PERMISSION_DENIED, UNAUTHENTICATED = 0, 3, 7, 16


class Deployment(Protocol):
    """A running cluster. Each change returns when the affected nodes pass the readiness probe."""

    replicas: int

    def endpoints(self) -> list[Endpoint]: ...

    def plinth(self, *arguments: str) -> str:
        """Runs a command as the administrator, and returns its output."""

    def restart_in_turn(self) -> None: ...

    def replace_volume(self, node: int) -> None: ...

    def listening_ports(self) -> set[int]: ...


class Trials:
    """The trials for any deployment. They share a ledger, so each also checks the writes of the earlier ones."""

    NAMES: tuple[str, ...] = ("restart", "volumes", "ports")

    def __init__(self, deployment: Deployment, checks_speed: bool) -> None:
        self._deployment, self._checks_speed = deployment, checks_speed
        self._restart_pause = 0.0
        self._ledger = Ledger()
        asyncio.run(self._ledger.fill(deployment.endpoints()))

    def run(self, names: list[str]) -> None:
        for name in names:
            self._run_one(name)

        # This comes last, so that a busy machine still gets the other results.
        if self._checks_speed:
            require(
                self._restart_pause <= MAX_PAUSE_SECONDS, f"a restart paused commits for {self._restart_pause:.2f} s"
            )

    def _run_one(self, name: str) -> None:
        began = time.monotonic()
        print(name)
        getattr(self, name)()

        asyncio.run(self._ledger.verify(self._deployment.endpoints()))
        self._await_health()
        print(f"  ended after {time.monotonic() - began:.0f} s, with all {len(self._ledger)} acknowledged writes")

    def restart(self) -> None:
        load = self._under_load(self._deployment.restart_in_turn)
        self._restart_pause = max(self._restart_pause, load.longest_pause)

    def volumes(self) -> None:
        def replace_all() -> None:
            for node in range(self._deployment.replicas):
                self._deployment.replace_volume(node)

        self._under_load(replace_all)

    def ports(self) -> None:
        listening, documented = self._deployment.listening_ports(), documented_ports()
        require({2379, 4000} <= listening, f"the APIs' ports are not among {listening}")
        require(listening <= documented, f"the manual does not list the ports {listening - documented}")

    def _under_load(self, action: Callable[[], None], is_outage: bool = False) -> Load:
        ttl = TTL_SECONDS if self._checks_speed and not is_outage else LONG_TTL_SECONDS
        load = Load(self._ledger, self._deployment.endpoints(), ttl)
        asyncio.run(load.during(action))

        until = time.strftime("%T", time.gmtime(load.pause_ended_at))
        print(
            f"  longest pause of commits {load.longest_pause:.2f} s (until {until} UTC), "
            f"slowest write {load.slowest_write:.2f} s, load average {os.getloadavg()[0]:.1f}"
        )
        return load

    def _await_health(self) -> None:
        def is_healthy() -> bool:
            status = json.loads(self._deployment.plinth("status", "--json"))
            return status["health"] == "ready" and not status.get("findings")

        wait_for("the cluster is ready, without findings", is_healthy, interval=1, ignoring=(CheckError,))


class ChartTrials(Trials):
    """Adds the trials that need Kubernetes."""

    NAMES = (*Trials.NAMES, "users", "pods", "scale", "reinstall", "backup", "move", "single")

    def __init__(self, release: Release) -> None:
        super().__init__(release, checks_speed=True)
        self._release = release

    def users(self) -> None:
        release = self._release

        def expect(token: str | None, key: bytes, code: int) -> None:
            endpoint = replace(release.endpoints()[0], token=token)
            wait_for(f"reading {key!r} gets status {code}", lambda: asyncio.run(read_status(endpoint, key)) == code, 10)

        expect(None, b"a", INVALID_ARGUMENT)
        release.upgrade(users={"guest": {"read": ["a"]}})
        token = release.generated_token("guest")
        expect(token, b"a", OK)
        expect(token, LEDGER_PREFIX, PERMISSION_DENIED)

        release.upgrade(users={"guest": {"read": ["b"]}})
        expect(token, b"b", OK)
        expect(token, b"a", PERMISSION_DENIED)

        release.upgrade()
        expect(token, b"b", UNAUTHENTICATED)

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

    def reinstall(self) -> None:
        def install_again() -> None:
            self._release.uninstall(keep_volumes=True)
            self._release.install()

        self._under_load(install_again, is_outage=True)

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

    def move(self) -> None:
        """Pipes a snapshot in etcd's format into a pod of a new cluster, as the manual does."""
        snapshot = self._release.save_snapshot()
        self._release.uninstall(keep_volumes=False)
        self._release.install(backup={})
        self._release.import_snapshot(snapshot)

    def single(self) -> None:
        """A new cluster of one node grows to three, which then survive the loss of the first volume."""
        self._release.uninstall(keep_volumes=False)
        self._release.install(replicas=1)
        self._ledger = Ledger()
        self._await_health()

        def grow() -> None:
            self._resize(3)
            self._release.replace_volume(0)

        self._under_load(grow)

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


async def read_status(endpoint: Endpoint, key: bytes) -> int:
    with contextlib.closing(Channel(endpoint)) as channel:
        try:
            await channel.call(etcd.RANGE, etcd.span(key))
        except CallError as error:
            return error.code
    return OK
