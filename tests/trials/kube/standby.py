"""Keeps one API server running through a planned switch to a standby, and a forced promotion back."""

import argparse
import contextlib
import itertools
import json
import time
from http.client import HTTPException, HTTPResponse
from typing import Any

from harness.sites import Sites

from .balancer import Balancer
from .control_plane import ControlPlane
from .deployment import NAMESPACE
from .processes import TIMEOUT_SECONDS, Plinth, check, eventually

CONFIG_MAPS = f"{NAMESPACE}/configmaps"
BATCH = 10

# The resource version of each ConfigMap.
Versions = dict[str, int]


def versions_of(*items: Any) -> Versions:
    return {item["metadata"]["name"]: int(item["metadata"]["resourceVersion"]) for item in items}


def insist(kube: ControlPlane, method: str, path: str, body: Any = None) -> tuple[int, Any]:
    """Returns the status and the body of a response. Repeats the request while the store or a cache is unavailable."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        with kube.open(method, path, body, timeout="5s") as response:
            status, document = response.status, json.loads(response.read())
        if status < 500 and status != 429:
            return status, document
        check(time.monotonic() < deadline, f"{method} {path} is served", document)
        time.sleep(0.3)


class Informer:
    """A copy of the ConfigMaps, kept as a controller does: it resumes its watch, and lists again only if told so."""

    def __init__(self, kube: ControlPlane) -> None:
        self.objects: Versions = {}
        self.announced: set[str] = set()  # the objects that a watch has delivered
        self.lists = 0
        self._kube = kube
        self._version: str | None = None
        self._watch: HTTPResponse | None = None

    def await_objects(self, expected: Versions) -> None:
        """Reads events until the copy is as expected. The watch stays open afterwards."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self.objects != expected:
            check(time.monotonic() < deadline, "the watcher's copy is current", self.objects.items() ^ expected.items())
            if self._version is None:
                self._list()
            elif self._watch is None:
                self._watch = self._kube.open("GET", CONFIG_MAPS, watch=1, resourceVersion=self._version)
            else:
                self._read_event(self._watch)

    def _list(self) -> None:
        status, listing = insist(self._kube, "GET", CONFIG_MAPS)
        check(status == 200, "the ConfigMaps can be listed", listing)
        self.objects, self._version = versions_of(*listing["items"]), listing["metadata"]["resourceVersion"]
        self.lists += 1

    def _read_event(self, watch: HTTPResponse) -> None:
        try:
            line = watch.readline() if watch.status == 200 else b""
        except HTTPException:
            line = b""
        event = json.loads(line) if line else None

        if event and event["type"] != "ERROR":
            check(event["type"] == "ADDED", "a watch reports only new objects", event)
            self._version = event["object"]["metadata"]["resourceVersion"]
            self.objects |= versions_of(event["object"])
            self.announced.add(event["object"]["metadata"]["name"])
            return

        # The watch has ended, or was refused.
        if (event["object"]["code"] if event else watch.status) == 410:
            self._version = None
        self.close()
        time.sleep(0.3)

    def close(self) -> None:
        if self._watch:
            self._watch.close()
        self._watch = None


class ConfigMaps:
    """The ConfigMaps that the API server has created, and a watcher of them."""

    def __init__(self, kube: ControlPlane, informer: Informer) -> None:
        self.versions: Versions = {}
        self._kube, self._informer = kube, informer
        self._names = (f"object-{number}" for number in itertools.count())
        self._newest = 0  # also counts objects that were lost

    def create(self) -> str:
        name = next(self._names)
        status, item = insist(self._kube, "POST", CONFIG_MAPS, {"metadata": {"name": name}, "data": {"name": name}})
        if status == 409:
            # An attempt with an unknown outcome has created it.
            status, item = insist(self._kube, "GET", f"{CONFIG_MAPS}/{name}")
        check(status < 300, f"{name} is created", item)

        version = versions_of(item)[name]
        check(version > self._newest, f"{name} gets a resource version above {self._newest}", version)
        self.versions[name] = self._newest = version
        return name

    def create_watched(self) -> None:
        """Creates objects until one of them reaches the watcher as an event, and not by a list."""

        def is_announced() -> bool:
            name = self.create()
            self._informer.await_objects(self.versions)
            return name in self._informer.announced

        eventually("a watch delivers a new object", is_announced)

    def check_stored(self, lost: Versions) -> None:
        """Reads each object by its name, which the API server passes on to the store."""
        for name in lost:
            status, item = insist(self._kube, "GET", f"{CONFIG_MAPS}/{name}")
            check(status == 404, f"{name} is lost with the primary's last commits", item)

        for name, version in self.versions.items():
            status, item = insist(self._kube, "GET", f"{CONFIG_MAPS}/{name}")
            is_same = status == 200 and versions_of(item) == {name: version} and item["data"] == {"name": name}
            check(is_same, f"{name} is unchanged at resource version {version}", item)


def promote(sites: Sites, kube: ControlPlane, objects: ConfigMaps, is_forced: bool) -> None:
    # A forced promotion must keep the batch. The watched object is probably too new to have reached the bucket.
    for _ in range(BATCH):
        objects.create()
    sites.await_standby()
    sites.await_attachment()
    replicated = set(objects.versions)
    objects.create_watched()

    began = time.monotonic()
    lost: Versions = {}
    if is_forced:
        sites.primary.kill()
        sites.promote("--force")
        kept = sites.primary.promoted_at()
        lost = {name: objects.versions.pop(name) for name, version in list(objects.versions.items()) if version > kept}
        check(not lost.keys() & replicated, "the promotion keeps what the standby had", lost)
    else:
        sites.promote()

    objects.create()
    seconds = time.monotonic() - began
    objects.check_stored(lost)
    objects.create_watched()
    eventually("kube-apiserver is ready again", lambda: kube.status("/readyz") == 200)

    kind = "forced promotion" if is_forced else "planned switch"
    print(f"{kind}: the API server wrote again after {seconds:.1f} s, and had lost {len(lost)} of the newest objects")


def standby(_: Plinth, kube: ControlPlane, arguments: argparse.Namespace) -> None:
    sites = Sites(arguments.plinth, arguments.s3, kube.work)
    with sites.up(), Balancer([sites.primary, sites.standby]).up():
        sites.start_backup()
        sites.start_standby()

        with kube.api_server([Balancer.url]) as server, contextlib.closing(Informer(kube)) as informer:
            kube.call("POST", "/api/v1/namespaces", {"metadata": {"name": "trial"}})
            objects = ConfigMaps(kube, informer)
            for is_forced in False, True:
                promote(sites, kube, objects, is_forced)
                check(server.poll() is None, "kube-apiserver keeps running", f"exit status {server.returncode}")
            print(f"the watcher has all {len(informer.objects)} objects, and listed them {informer.lists} times")
