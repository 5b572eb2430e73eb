"""A tenant with a real API server, and the requests that measure it."""

import contextlib
import json
import subprocess
import threading
import time
from http.client import HTTPException
from pathlib import Path
from typing import Any

from harness import CheckError, exchange
from harness.processes import Process

from ..control_plane import ControlPlane
from ..processes import TIMEOUT_SECONDS, check, eventually
from ..standby import insist
from .access import Access
from .results import DEADLINE_SECONDS, Tally

DEFAULT = "/api/v1/namespaces/default"
PROBE = f"{DEFAULT}/configmaps/probe"
PROBE_PAUSE_SECONDS = 0.3
LEASE = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"


class RealTenant:
    def __init__(self, user: str, programs: Path, work: Path, port: int) -> None:
        (work / user).mkdir()
        self.user, self.kube = user, ControlPlane(programs, work / user, port)
        self.access: Access | None = None  # of the store that the API server is running on
        self._server = contextlib.ExitStack()

    def start(self, access: Access) -> None:
        """Starts the API server with the flags that Kamaji gives it."""
        flags = [
            f"--etcd-prefix=/{self.user}",
            "--etcd-compaction-interval=0",
            f"--etcd-cafile={access.servers_authority}",
            f"--etcd-certfile={access.clients.issue(self.user)}",
            f"--etcd-keyfile={access.clients.holders_key}",
        ]
        self._server.enter_context(self.kube.api_server(access.urls, *flags))
        eventually("the namespace exists", lambda: self.kube.status(DEFAULT) == 200)

        if self.kube.status(PROBE) == 404:
            self.kube.call("POST", f"{DEFAULT}/configmaps", {"metadata": {"name": "probe"}})
        eventually("the cache is filled", lambda: self.kube.status(f"{DEFAULT}/configmaps", labelSelector="a") == 200)
        self.access = access

    def stop(self) -> None:
        self.access = None
        self._server.close()

    def get(self, path: str) -> Any:
        """Reads an object or a list, and waits while the store or a cache is unavailable."""
        status, document = insist(self.kube, "GET", path)
        check(status == 200, f"{path} can be read", document)
        return document

    def kubectl(self, *arguments: str) -> None:
        work = self.kube.work
        command = [str(self.kube.programs / "kubectl"), f"--kubeconfig={work}/kubeconfig", f"--cache-dir={work}/cache"]
        result = subprocess.run([*command, *arguments], capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        check(result.returncode == 0, f"`kubectl {' '.join(arguments)}` succeeds", result.stderr)

    def probe(self, tally: Tally, ending: threading.Event) -> None:
        """Updates and reads one object, and awaits each update's event, until `ending` is set."""
        while not ending.is_set():
            try:
                self._probe_until_failure(tally, ending)
            except (CheckError, OSError, HTTPException) as error:
                tally.api_requests.append(DEADLINE_SECONDS)
                tally.errors[f"{type(error).__name__}: {error}"] += 1
            ending.wait(PROBE_PAUSE_SECONDS)

    def _probe_until_failure(self, tally: Tally, ending: threading.Event) -> None:
        headers = {"Authorization": f"Bearer {self.kube.token}", "Content-Type": "application/merge-patch+json"}

        def request(method: str, body: str | None = None) -> str:
            began = time.monotonic()
            response = exchange(connection, method, PROBE, body, headers).require_success()
            tally.api_requests.append(time.monotonic() - began)
            return str(response.json()["metadata"]["resourceVersion"])

        def update() -> str:
            return request("PATCH", json.dumps({"data": {"time": str(time.time_ns())}}))

        with (
            contextlib.closing(self.kube.connect(DEADLINE_SECONDS)) as connection,
            contextlib.closing(self.kube.connect(DEADLINE_SECONDS)) as watcher,
        ):
            # The handshake is no part of a request's time.
            connection.connect()

            # The object's present version may be older than the API server's cache.
            query = f"watch=1&fieldSelector=metadata.name%3Dprobe&resourceVersion={update()}"
            watcher.request("GET", f"{DEFAULT}/configmaps?{query}", headers=headers)
            watch = watcher.getresponse()
            check(watch.status == 200, "a watch begins", watch.status)

            while not ending.wait(PROBE_PAUSE_SECONDS):
                version = update()
                check(request("GET") == version, "a read sees the last update")

                line = b""
                with contextlib.suppress(OSError, HTTPException):
                    line = watch.readline()
                if not line or json.loads(line)["object"]["metadata"].get("resourceVersion") != version:
                    tally.lost_watches[f"the watch did not report the next update: {line[:200]!r}"] += 1
                    return


class ControllerManager:
    """The controller manager of a tenant. It exits if it cannot renew its lease for 10 s."""

    def __init__(self, tenant: RealTenant) -> None:
        self._tenant = tenant
        self._lifetime = contextlib.ExitStack()
        self._process: Process | None = None
        self._holder: str | None = None

    def ensure_leading(self) -> None:
        """Starts it unless it is running, and waits until it has the lease and its controllers work."""
        if self._is_running():
            return

        def has_lease() -> bool:
            check(self._is_running(), "kube-controller-manager starts")
            return self._tenant.kube.status(LEASE) == 200 and self._lease().get("holderIdentity") != self._holder

        self.stop()
        self._process = self._lifetime.enter_context(self._tenant.kube.controllers())
        eventually("the controller manager has its lease", has_lease)
        self._holder = self._lease()["holderIdentity"]
        eventually("the controllers run", lambda: self._tenant.kube.status(f"{DEFAULT}/serviceaccounts/default") == 200)

    def keeps_lease(self) -> bool:
        """Waits for its next renewal or for its exit."""
        renewed = self._lease()["renewTime"]
        eventually("the lease is renewed", lambda: not self._is_running() or self._lease()["renewTime"] != renewed)
        return self._is_running() and self._lease().get("holderIdentity") == self._holder

    def stop(self) -> None:
        self._lifetime.close()

    def _is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def _lease(self) -> Any:
        return self._tenant.get(LEASE)["spec"]
