"""A cluster of three nodes on one file system, as its operator and its users see it."""

import base64
import contextlib
import http.client
import json
import os
import re
import shutil
import subprocess
import time
import urllib.parse
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import harness

PAGE = 500
# How long the cluster may take to become ready, and a request to be answered, in seconds.
READY_WITHIN = 120
ANSWER_WITHIN = 20
READ_WITHIN = 30
# The directories of the storages that are wiped and rebuilt.
REBUILT = "node-3/storage-*/"
VALUE_FILES = "node-*/storage-*/**/*.data"
# A rebuild has begun about this many seconds before a poll shows it.
POLL_MARGIN = 0.1

# The store's directory, below that of the cluster, and what is said of it.
DAMAGE = re.compile(r"(node-\d+/[a-z]+-\d+\S*)[^\"]*\b(damage|Corruption)[^\"]*")

# A starting cluster fails requests, or responds with a problem instead of the expected fields.
UNANSWERED = (OSError, http.client.HTTPException, KeyError)

Connection = http.client.HTTPConnection
Json = Mapping[str, Any]


class UnreadableError(Exception):
    """What a ready cluster holds can't be read."""


class Cluster(harness.Cluster):
    def __init__(self, executable: Path, directory: Path, log: Path) -> None:
        super().__init__(executable, directory)
        self.log = log
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> float | None:
        """Starts the cluster. Returns the seconds until it was ready, or None if it did not become ready."""
        began = time.monotonic()
        self.log.unlink(missing_ok=True)

        # All processes of a process-id namespace end with its first one, at the same time.
        namespace = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
        up = self.up_command(f"--ready-timeout={READY_WITHIN}")
        self.process = harness.spawn([*namespace, *up], self.log, pipe_stdout=True)

        # The margin lets `plinth up` time out first, and log the cause.
        if self.reports_ready(self.process, READY_WITHIN + 20):
            return time.monotonic() - began
        self.process.kill()
        return None

    def kill(self) -> None:
        """Ends all of its processes at once."""
        if self.process:
            self.process.kill()
            self.process.communicate()
            self.process = None

    def wipe_storage(self) -> None:
        """Durably removes one node's copy of the data. The cluster must not be running."""
        for path in self.directory.glob(REBUILT):
            shutil.rmtree(path)
        os.sync()

    def wipe_node(self, name: str) -> None:
        """Durably removes all that a node has stored. The cluster must not be running."""
        shutil.rmtree(self.directory / name)
        os.sync()

    def await_redundancy(self) -> list[str]:
        """Waits until commits need only a majority of the logs, and any node may be lost. Returns the layout's logs."""
        layout: Json = {}

        def is_redundant() -> bool:
            nonlocal layout
            have_rejoined = all(
                harness.request(self.gateway_port + node, "GET", "/rejoined").status == 200
                for node in range(self.nodes)
            )
            is_healthy = have_rejoined and self.request("GET", "/v1/cluster/health")[1]["healthy"]
            layout = self.request("GET", "/v1/config")[1]["layout"]
            return bool(is_healthy and layout.get("majority")) and self.has_all_replicas()

        harness.wait_for("the cluster can lose any node", is_redundant, READY_WITHIN, ignoring=UNANSWERED)
        return [log["service"] for log in layout["logs"]]

    def frozen(self, service: str) -> contextlib.AbstractContextManager[None]:
        """Suspends a worker such as log-1@node-2 during a block."""
        name, node = service.split("@")
        # The cluster knows only the ids of its own namespace, so look for the worker's directory among the arguments.
        pids = list(self.find_processes([str(self.directory / node / name)]))
        harness.require(pids, f"{service} has no process")
        return harness.frozen(lambda: pids)

    def time_rebuild(self) -> tuple[float, float]:
        """Waits for the rebuild of the wiped storage. Returns the times of its start and its end."""

        def has_begun() -> bool:
            return any(team.get("joining") for team in self.teams()) or self.has_all_replicas()

        harness.wait_for("a storage joins", has_begun, READY_WITHIN, 0.03, UNANSWERED)
        began = time.monotonic()
        harness.wait_for("the rebuild ends", self.has_all_replicas, READY_WITHIN, ignoring=UNANSWERED)
        return began - POLL_MARGIN, time.monotonic()

    def teams(self) -> list[Json]:
        teams: list[Json] = self.request("GET", "/v1/config")[1]["layout"]["storage_teams"]
        return teams

    def has_all_replicas(self) -> bool:
        """Returns true if every member of every team has its directory, and no copy is in progress."""
        teams, nodes = self.teams(), self.request("GET", "/v1/nodes")[1]["nodes"]
        existing = {worker.get("store") for node in nodes for worker in node["workers"]}
        is_complete = all(member["store"] in existing for team in teams for member in team["members"])
        return is_complete and not any(team.get("joining") for team in teams)

    def verify_replicas(self) -> str | None:
        """Lets an interrupted rebuild finish, and compares all replicas. Returns the failure, if there is one."""
        try:
            harness.wait_for("the rebuild ends", self.has_all_replicas, READY_WITHIN, ignoring=UNANSWERED)
            self.run("check")
        except harness.CheckError as error:
            return str(error)
        return None

    def connect(self) -> Connection:
        return harness.connect(self.gateway_port, ANSWER_WITHIN)

    def request(self, method: str, path: str, body: str | None = None) -> tuple[int, Json]:
        """The status and the body of an answer, on a connection of its own."""
        with contextlib.closing(self.connect()) as connection:
            return ask(connection, method, path, body)

    def store(self, rows: Mapping[str, str]) -> None:
        """Writes rows in one transaction, which is repeated until it is acknowledged."""
        body = json.dumps({"mutations": [{"set": {"key": key, "value": value}} for key, value in rows.items()]})

        def is_acknowledged() -> bool:
            return self.request("POST", "/v1/transactions", body)[0] < 300

        harness.wait_for("a transaction commits", is_acknowledged, READY_WITHIN, ignoring=UNANSWERED)

    def value_files(self) -> list[Path]:
        return list(self.directory.glob(VALUE_FILES))

    def rows(self, start: str, end: str) -> dict[str, str]:
        """All rows of a range to which nobody writes, so its pages may come from different versions."""
        rows: dict[str, str] = {}
        deadline = time.monotonic() + READ_WITHIN
        while True:
            query = urllib.parse.urlencode({"from": start, "to": end, "limit": PAGE})
            status, page = self.request("GET", f"/v1/keys?{query}")
            if status != 200:
                if time.monotonic() > deadline:
                    raise UnreadableError(f"{status} {page}")
                time.sleep(0.05)
                continue
            for item in page["items"]:
                rows[text(item["key"])] = text(item["value"])
            if not page.get("cursor"):
                return rows
            start = text(page["items"][-1]["key"]) + "\0"

    def complaints(self) -> list[str]:
        """What the logs of the processes say last of each store that is damaged."""
        found = {}
        for path in self.directory.glob("node-*/*.log"):
            for line in path.read_text(errors="replace").splitlines():
                if said := DAMAGE.search(line):
                    found[said[1]] = said[0]
        return sorted(found.values())


def ask(connection: Connection, method: str, path: str, body: str | None = None) -> tuple[int, Json]:
    """The status and the body of an answer."""
    response = harness.exchange(connection, method, path, body, {"Accept": "application/json"})
    return response.status, response.json()


def text(value: str | Json) -> str:
    """A key or a value, which is JSON text or base64."""
    return value if isinstance(value, str) else base64.b64decode(value["b64"]).decode("latin-1")
