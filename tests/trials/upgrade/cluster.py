"""A cluster on loopback whose nodes can run different executables."""

import contextlib
import http.client
import json
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import harness
from harness.processes import process_tree

NODES = range(3)
TIMEOUT_SECONDS = 120
NO_RESPONSE = {"code": "no_response", "retryable": True}


class Cluster(harness.Cluster):
    """Commands and nodes use `executable`. Changing it leaves the running nodes as they are."""

    def __init__(self, directory: Path, executable: Path, *flags: str) -> None:
        """Creates the cluster's files, and starts no node."""
        super().__init__(executable, directory, len(NODES), gateway_port=4700, command_timeout=TIMEOUT_SECONDS)
        self.foremen: dict[int, subprocess.Popen[bytes]] = {}
        self.frozen_node: int | None = None
        self.init(*flags)
        self.admin_token = (directory / "admin-token").read_text().strip()

    def start(self, node: int) -> None:
        data = self.directory / self.names[node]
        self.foremen[node] = harness.spawn(self.node_command(node, data), data.with_suffix(".log"), self.environment)

    def start_all(self) -> None:
        for node in NODES:
            self.start(node)
        self.wait_until_ready()

    def stop(self, node: int) -> None:
        """Stops a node as an operator does. A node that does not exit fails the test."""
        self.foremen[node].terminate()
        self.foremen[node].wait(TIMEOUT_SECONDS)
        del self.foremen[node]

    def kill(self, node: int) -> None:
        harness.kill_trees([self.foremen.pop(node)])

    @contextlib.contextmanager
    def frozen(self, node: int) -> Iterator[None]:
        """Suspends a node during a block. New requests to it fail at once, instead of waiting for their timeout."""
        self.frozen_node = node
        try:
            with harness.frozen(lambda: process_tree(self.foremen[node].pid)):
                yield
        finally:
            self.frozen_node = None

    def crash(self) -> None:
        """Kills every process at one moment."""
        try:
            harness.kill_trees(self.foremen.values())
        finally:
            # The writers retry for as long as there are foremen.
            self.foremen.clear()

    def request(self, node: int, path: str, body: object = None, token: str | None = None) -> dict[str, Any]:
        """Sends a GET, or a POST with a body, by default as the administrator. A problem has a `code`."""
        if node == self.frozen_node:
            return dict(NO_RESPONSE)

        method, text = ("POST", json.dumps(body)) if body else ("GET", None)
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        headers["Authorization"] = f"Bearer {token or self.admin_token}"
        try:
            return dict(harness.request(self.gateway_port + node, method, path, text, headers, timeout=20).json())
        except (OSError, http.client.HTTPException):
            return dict(NO_RESPONSE)

    def insist(self, node: int, path: str, body: object = None, token: str | None = None) -> dict[str, Any]:
        """Retries a request until it succeeds."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while "code" in (response := self.request(node, path, body, token)):
            harness.require(response.get("retryable") and time.monotonic() < deadline, f"{path} failed: {response}")
            time.sleep(0.1)
        return response
