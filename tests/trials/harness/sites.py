"""Two clusters that share a bucket, and take turns as the primary and its standby."""

import contextlib
import json
import time
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from .checks import require, wait_for
from .cluster import Cluster
from .network import Response, request
from .processes import Process, kill_trees, running
from .s3 import Bucket

# The limit on each command, and on each wait that depends on the size of the data.
TIMEOUT_SECONDS = 600
RETRY_SECONDS = 60
# The errors of a request that gets no complete response.
NO_RESPONSE = (OSError, HTTPException)
# The key that is written to find out how far a standby has come.
MARKER = "marker"


class Site(Cluster):
    """A cluster of `plinth up` with default settings. Its ports are below those that `plinth up` picks at random."""

    def __init__(self, executable: Path, directory: Path, number: int) -> None:
        self.name, self.first_etcd_port = directory.name, 12379 + 10 * number
        super().__init__(
            executable,
            directory,
            gateway_port=14000 + 10 * number,
            etcd_port=self.first_etcd_port,
            command_timeout=TIMEOUT_SECONDS,
        )
        self.gateway_ports = range(self.gateway_port, self.gateway_port + self.nodes)
        self._lifetime = contextlib.ExitStack()
        self._up: Process | None = None

    @contextlib.contextmanager
    def supervised(self) -> Iterator[None]:
        """Stops the cluster after a block that starts it, and prints its state if the block fails."""
        with self._lifetime:
            try:
                yield
            except Exception:
                if self._up and self._up.poll() is None:
                    results = [self.attempt(report) for report in ("status", "events")]
                    print(f"{self.name}:", *(result.stdout + result.stderr for result in results), sep="\n")
                raise

    def start(self, *flags: str) -> None:
        log = self.directory.with_suffix(".log")
        command = self.up_command("--one-process", *flags)
        up = running(command, log, grace_seconds=60, pipe_stdout=True, env=self.environment)
        self._up = self._lifetime.enter_context(up)

    def await_ready(self) -> None:
        """Waits for the report of `plinth up`, which comes once after each start."""
        assert self._up
        require(
            self.reports_ready(self._up, TIMEOUT_SECONDS), f"`plinth up` has not reported that {self.name} is ready"
        )

    def kill(self) -> None:
        assert self._up
        kill_trees([self._up])
        self._lifetime.close()

    def insist(self, method: str, path: str, body: Any = None, **query: object) -> Any:
        """Returns the JSON response to a request, which is repeated for as long as its errors are retryable."""
        target = f"{path}?{urlencode(query)}" if query else path
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            try:
                text = None if body is None else json.dumps(body)
                response = request(self.gateway_port, method, target, text, {"Accept": "application/json"})
            except NO_RESPONSE as error:
                failure = repr(error)
            else:
                document = response.json()
                if response.status < 300:
                    return document
                failure = f"{response.status} {document}"
                require(document["retryable"], f"{method} {target} at {self.name} has failed: {failure}")

            require(time.monotonic() < deadline, f"{method} {target} at {self.name} keeps failing: {failure}")
            time.sleep(0.1)

    def put(self, key: str, value: str) -> int:
        """Returns the version of the write."""
        transaction = {"mutations": [{"set": {"key": key, "value": value}}]}
        return int(self.insist("POST", "/v1/transactions", transaction)["version"])

    def role(self) -> Any:
        return self.insist("GET", "/v1/standby")

    def standby(self) -> Any:
        """Returns the state of a cluster that must be a standby."""
        status = self.role()["standby"]
        require(status, f"{self.name} is not a standby")
        return status

    def promoted_at(self) -> int:
        """Returns the version of its predecessor's state with which the cluster has become the primary."""
        wait_for(f"{self.name} reports its promotion", lambda: self.role()["promoted_at"], RETRY_SECONDS)
        return int(self.role()["promoted_at"]["version"])

    def is_primary(self) -> bool:
        """Probes the cluster as a load balancer does."""
        try:
            return request(self.gateway_port, "GET", "/primary").status == 200
        except NO_RESPONSE:
            return False


class Sites:
    """The two clusters in their current roles."""

    def __init__(self, executable: Path, s3_programs: Path, work: Path) -> None:
        self.primary, self.standby = Site(executable, work / "east", 0), Site(executable, work / "west", 1)
        self._bucket = Bucket(s3_programs, work / "s3")
        self._backup_url = f"{self._bucket.url}/trial"

    @contextlib.contextmanager
    def up(self) -> Iterator[None]:
        """Runs the bucket and the primary during a block, which may start the standby."""
        with self._bucket.up(), self.standby.supervised(), self.primary.supervised():
            self.primary.start()
            self.primary.await_ready()
            yield

    def start_backup(self) -> None:
        """Returns once the primary has uploaded its first snapshot."""

        def is_restorable() -> bool:
            continuous = self.primary.insist("GET", "/v1/backup")["continuous"]
            return bool(continuous and continuous["earliest"])

        self.primary.run("backup", "start", self._backup_url, *self._bucket.access_flags)
        wait_for("the backup has a snapshot", is_restorable, TIMEOUT_SECONDS, interval=0.25)

    def start_standby(self) -> None:
        """Returns once the standby has loaded."""
        self.standby.start(f"--standby-of={self._backup_url}", *self._bucket.access_flags)
        self.standby.await_ready()
        status = self.standby.standby()
        require(status["point"], f"`plinth up` has reported a standby as ready before it has loaded: {status}")

    def await_standby(self) -> None:
        """Waits until the standby follows the primary, and has every commit before this call."""
        version = self.primary.put(MARKER, "")

        def has_caught_up() -> bool:
            status = self.standby.role()["standby"]
            return bool(status) and status["state"] == "following" and int(status["point"]["version"]) >= version

        wait_for(f"{self.standby.name} follows {self.primary.name}", has_caught_up, TIMEOUT_SECONDS, interval=0.25)

    def await_attachment(self) -> None:
        """Waits until the primary has noticed its standby. Until then it rarely looks for a successor."""
        wait_for(f"{self.primary.name} notices its standby", lambda: self.primary.role()["has_standby"], interval=0.25)

    def promote(self, *flags: str) -> str:
        """Promotes the standby, and exchanges the roles. Returns all that the command has printed."""
        result = self.standby.attempt("promote", *flags)
        output = result.stderr + result.stdout
        require(result.returncode == 0, f"`plinth promote` has failed: {output}")

        self.primary, self.standby = self.standby, self.primary
        return output


def is_refusal_of_standby(response: Response) -> bool:
    return response.status == 503 and "standby" in response.json().get("facts", {})
