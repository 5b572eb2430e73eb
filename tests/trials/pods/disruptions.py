"""Notices when Kubernetes has noticed its store: a pod restarts, a leader changes, or an informer lists again."""

import contextlib
import functools
import json
import re
import threading
import time
from collections.abc import Iterator
from urllib.parse import parse_qs, urlsplit

from harness import require
from harness.background import beside

from .node import ELECTED, Node, eventually
from .workloads import STEADY

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"
CACHE_STARTS = re.compile(r"^apiserver_watch_cache_initializations_total\{(.*)\} (\d+)$", re.MULTILINE)


class Disruptions:
    """Compares the cluster with its state at construction. Each kind has its own method, because a move to another
    store must restart the API server, and so makes informers list again."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._steady_containers = self._containers_of_steady_pods()
        self._leases = self._read_leases()
        self._cache_starts = self._count_cache_starts()
        self._audit_offset = node.audit_log.stat().st_size
        self._restarted: set[str] = set()
        self.reported: set[str] = set()

    @contextlib.contextmanager
    def observing(self) -> Iterator[None]:
        """Looks at all pods during a block, because most of them are gone by its end."""

        def poll(ending: threading.Event) -> None:
            while not ending.wait(1):
                self._note_restarts()

        with beside(poll):
            yield

    def report(self, step: str) -> None:
        """Prints the disruptions since the last report, and adds them to `reported`."""
        # Without its leaders, the cluster could take no further step.
        lost = self.lost_leaderships()
        require(not lost, f"{step}: {'; '.join(lost)}")

        new = [it for it in self.restarted_pods() + self.repeated_lists() if it not in self.reported]
        self.reported.update(new)
        print(f"{time.strftime('%T')} {step}: {len(new)} disruptions", *new[:5], sep="\n  ")

    def restarted_pods(self) -> list[str]:
        self._note_restarts()
        found = [f"the pod {name} has restarted" for name in sorted(self._restarted.copy())]
        if self._containers_of_steady_pods() != self._steady_containers:
            found.append(f"a pod of {STEADY} was replaced")
        return found

    def lost_leaderships(self) -> list[str]:
        """A component that loses its lease exits for good, so one that still renews has led throughout."""
        lost: list[str] = []
        before = self._read_leases()

        def has_renewed_or_exited(name: str) -> bool:
            if name in self._node.former_leaders():
                lost.append(f"{name} has lost its leadership")
                return True
            return self._read_leases()[name]["renewTime"] != before[name]["renewTime"]

        for name in ELECTED:
            eventually(f"{name} renews its lease", functools.partial(has_renewed_or_exited, name))
            if before[name]["acquireTime"] != self._leases[name]["acquireTime"]:
                lost.append(f"{name} has acquired its lease again")
        return lost

    def repeated_lists(self) -> list[str]:
        # The API server's own cache of each resource is an informer on the store.
        found = []
        for resource, count in self._count_cache_starts().items():
            if count > self._cache_starts.get(resource, 1):
                found.append(f"the watch cache of {resource} has listed again, {count} times in all")

        # An informer's first list names no version or 0. A later one names the last version that it has seen.
        with self._node.audit_log.open("rb") as log:
            log.seek(self._audit_offset)
            lines = [line for line in log if line.startswith(b'{"kind"') and line.endswith(b"\n")]
        for request in map(json.loads, lines):
            query = parse_qs(urlsplit(request["requestURI"]).query)
            is_list = request["verb"] == "list" or query.get("sendInitialEvents") == ["true"]
            if is_list and query.get("resourceVersion", ["0"]) != ["0"]:
                found.append(f"{request['userAgent']} has listed {request['requestURI']} again")
        return found

    def _note_restarts(self) -> None:
        for pod in self._node.get("/api/v1/pods?resourceVersion=0")["items"]:
            if any(container["restartCount"] for container in pod["status"].get("containerStatuses", [])):
                self._restarted.add(pod["metadata"]["name"])

    def _containers_of_steady_pods(self) -> set[str]:
        statuses = (pod["status"].get("containerStatuses", []) for pod in self._node.pods(STEADY))
        return {container.get("containerID") for containers in statuses for container in containers}

    def _count_cache_starts(self) -> dict[str, int]:
        """Some resources have two caches, which share one count."""
        starts = CACHE_STARTS.findall(self._node.kubectl("get", "--raw", "/metrics"))
        require(starts, "the API server has no metric of its watch caches")
        return {resource: int(count) for resource, count in starts}

    def _read_leases(self) -> dict[str, dict[str, str]]:
        return {lease["metadata"]["name"]: lease["spec"] for lease in self._node.get(LEASES)["items"]}
