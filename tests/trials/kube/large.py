"""The trial `large`: an API server with default flags holds gigabytes, on small nodes with default parameters.

A third of the data is in Secrets, without which the API server does not become ready, and the rest in ConfigMaps.
The watch cache reads each resource in pages of 10,000 objects, so from 3 GB on both have a first page of 1 GB.

Creating an object costs the API server more than it costs the store. So the trial creates only a few through it, and
writes the others to Plinth as a second API server would. They all reach the cache through its watch.
"""

import argparse
import asyncio
import base64
import contextlib
import functools
import json
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException, HTTPResponse

from harness import Nodes, etcd
from harness.grpc import CallError, Connection
from harness.processes import memory_bytes
from harness.tasks import for_each

from .control_plane import METADATA, ControlPlane
from .objects import NAMESPACE, OBJECT_BYTES, Resource, content_of, name_of
from .processes import ETCD_PORT, TIMEOUT_SECONDS, Plinth, check, eventually

SHARES = {"Secret": 1 / 3, "ConfigMap": 2 / 3}
SHARE_THROUGH_API = 0.02
CACHE_PAGE_OBJECTS = 10_000
NODE_MEMORY = 1 << 30
WRITERS = 16
VERIFIED_OBJECTS = 10
SAMPLE_SECONDS = 0.5
WRITE_ATTEMPTS = 10


@contextlib.contextmanager
def sampling(sample: Callable[[], None]) -> Iterator[None]:
    """Calls a function periodically during a block, and at its end."""
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.wait(SAMPLE_SECONDS):
            sample()
        sample()

    with ThreadPoolExecutor(1) as pool:
        sampler = pool.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
            sampler.result()


class Trial:
    """The steps of the trial. A run takes minutes, so it records the faults that it can outlast, and fails last."""

    def __init__(self, nodes: Nodes, kube: ControlPlane, gigabytes: float) -> None:
        self.faults: list[str] = []
        self._nodes, self._kube = nodes, kube
        objects = gigabytes * 1e9 / OBJECT_BYTES
        self._resources = [Resource(kind, max(1, round(objects * share))) for kind, share in SHARES.items()]
        self._began = time.monotonic()

    def report(self, text: str) -> None:
        print(f"{time.monotonic() - self._began:4.0f} s: {text}")

    def _record_fault(self, text: str) -> None:
        self.faults.append(text)
        self.report(f"fault: {text}")

    @contextlib.contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Reports the time of a block and the nodes' peak memory, even if the block fails."""
        began, peaks = time.monotonic(), [0 for _ in self._nodes.names]

        def sample() -> None:
            peaks[:] = [max(peak, self._nodes.memory(node)) for node, peak in enumerate(peaks)]

        try:
            with sampling(sample):
                yield
        finally:
            memory = ", ".join(str(peak >> 20) for peak in peaks)
            self.report(f"{name} took {time.monotonic() - began:.0f} s; the nodes' peak memory was {memory} MiB")
        if max(peaks) > NODE_MEMORY:
            self._record_fault(f"a node exceeded its {NODE_MEMORY >> 20} MiB during {name}")

    def store(self) -> None:
        self._kube.call("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        for resource in self._resources:
            began, created = time.monotonic(), int(resource.count * SHARE_THROUGH_API)
            with ThreadPoolExecutor(WRITERS) as pool:
                parts = (range(writer, created, WRITERS) for writer in range(WRITERS))
                list(pool.map(functools.partial(self._create, resource), parts))
            asyncio.run(self._write_directly(resource, range(created, resource.count)))

            rate = resource.count * OBJECT_BYTES / 1e6 / (time.monotonic() - began)
            page = min(resource.count, CACHE_PAGE_OBJECTS) * OBJECT_BYTES / 1e6
            self.report(f"stored {resource.count} {resource.kind}s at {rate:.1f} MB/s; a page has {page:.0f} MB")

    def _create(self, resource: Resource, numbers: range) -> None:
        with contextlib.closing(self._kube.connect()) as connection:
            for number in numbers:
                response = self._kube.create(connection, resource.path, resource.encode(number))
                if response.status != 201:
                    self._record_fault(f"{response.request} returned {response.status}: {response.body[:300]!r}")
                    asyncio.run(self._write_directly(resource, range(number, number + 1)))

    async def _write_directly(self, resource: Resource, numbers: range) -> None:
        """Creates the objects that do not exist yet."""
        connections = [await Connection.to(ETCD_PORT + node) for node in range(self._nodes.cluster.nodes)]

        async def write(number: int, writer: int) -> None:
            request = etcd.swap(resource.key(number), 0, resource.encode(number))
            for attempt in range(1, WRITE_ATTEMPTS + 1):
                try:
                    response = await connections[writer % len(connections)].call(etcd.TXN, request)
                    break
                except CallError as error:
                    check(attempt < WRITE_ATTEMPTS, f"{name_of(number)} is written", error)
                    self._record_fault(f"a write failed: {error}")
                    await asyncio.sleep(1)

            written = etcd.revision(response) if etcd.has_succeeded(response) else etcd.conflicting_revision(response)
            resource.revision = max(resource.revision, written)

        await for_each(numbers, WRITERS, write)
        for connection in connections:
            connection.close()

    def verify_caches(self, seconds: float) -> None:
        """Checks that the watch caches have all objects, and the contents of a sample."""
        for resource in self._resources:
            kind, count, path = resource.kind, resource.count, resource.path
            eventually(f"the cache of {kind}s is filled", functools.partial(self._is_cached, resource), seconds)

            # Version 0 selects the cache.
            items = self._kube.call("GET", path, accept=METADATA, resourceVersion=0)["items"]
            names = sorted(item["metadata"]["name"] for item in items)
            check(names == [*map(name_of, range(count))], f"the cache has all {count} {kind}s", len(names))

            for number in random.sample(range(count), min(count, VERIFIED_OBJECTS)):
                item = self._kube.call("GET", f"{path}/{name_of(number)}", resourceVersion=0)
                content = base64.b64decode((item.get("binaryData") or item["data"])["content"])
                check(content == content_of(number), f"the {kind} {name_of(number)} is unchanged", content)

    def _is_cached(self, resource: Resource) -> bool:
        """The API server refuses such a list until its cache is filled and has reached the version."""
        return self._kube.status(resource.path, resourceVersion=resource.revision, labelSelector="absent") == 200

    def restart_nodes(self) -> None:
        """Restarts each node. The API server must pass every probe, and must not fill its caches again."""
        probe_seconds: list[float] = []
        with contextlib.ExitStack() as stack:
            watches = [(it, stack.enter_context(self._watch(it.path))) for it in self._resources]
            stack.enter_context(sampling(lambda: probe_seconds.append(self._probe_readiness())))

            for node, name in enumerate(self._nodes.names):
                self._nodes.stop(node)
                self._nodes.start(node)
                self._nodes.await_ready()
                self.report(f"restarted {name}")
                for resource, watch in watches:
                    self._probe_watch(resource, watch, name)

        self.report(f"the slowest of {len(probe_seconds)} probes of /readyz took {max(probe_seconds):.2f} s")

    def _watch(self, path: str) -> HTTPResponse:
        """Opens a watch, which the API server ends if it has to fill its cache again."""
        version = self._kube.call("GET", path, resourceVersion=0, labelSelector="absent")["metadata"]["resourceVersion"]
        return self._kube.open("GET", path, watch=1, resourceVersion=version)

    def _probe_watch(self, resource: Resource, watch: HTTPResponse, label: str) -> None:
        change = {"metadata": {"labels": {"restarted": label}}}
        written = self._kube.call("PATCH", f"{resource.path}/{name_of(0)}", change)

        line = watch.readline()
        check(line, f"the watch of {resource.kind}s stays open")
        check(json.loads(line)["object"] == written, f"the watch of {resource.kind}s reports the next change", line)

    def _probe_readiness(self) -> float:
        began = time.monotonic()
        try:
            with self._kube.open("GET", "/readyz") as response:
                if response.status != 200:
                    failed = [line for line in response.read().decode().splitlines() if not line.startswith("[+]")]
                    self._record_fault(f"/readyz returned {response.status}: {failed}")
        except (OSError, HTTPException) as error:
            self._record_fault(f"/readyz failed: {error!r}")
        return time.monotonic() - began


def large(plinth: Plinth, kube: ControlPlane, arguments: argparse.Namespace) -> None:
    nodes = Nodes(plinth, f"--memory={NODE_MEMORY}")
    trial = Trial(nodes, kube, arguments.gigabytes)
    seconds = max(TIMEOUT_SECONDS, 60 * arguments.gigabytes)
    # The API server holds several copies of each page, and Go would let as much garbage pile up again.
    heap_bytes = int((1 + 3 * arguments.gigabytes) * 1e9)

    with nodes.up(), contextlib.ExitStack() as stack:
        with kube.api_server(plinth.endpoints, heap_bytes=heap_bytes), trial.phase("the load"):
            trial.store()
            trial.verify_caches(seconds)

        with trial.phase("the API server's restart"):
            server = stack.enter_context(kube.api_server(plinth.endpoints, heap_bytes=heap_bytes, seconds=seconds))
            trial.report("the API server is ready again")
            trial.verify_caches(seconds)

        with trial.phase("the rolling restart"):
            trial.restart_nodes()
            trial.verify_caches(seconds=0)
        trial.report(f"the API server's peak memory was {memory_bytes(server.pid, 'VmHWM') >> 20} MiB")

    check(not trial.faults, "there is no fault", f"{len(trial.faults)}: {trial.faults}")
