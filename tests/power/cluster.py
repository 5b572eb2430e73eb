"""A cluster of three nodes on one file system, as its operator and its users see it."""

import base64
import http.client
import json
import re
import subprocess
import threading
import time
import urllib.parse
from collections.abc import Mapping
from pathlib import Path
from typing import Any

GATEWAY_PORT = 4000
PAGE = 500
# How long the cluster may take to become ready, and a request to be answered, in seconds.
READY_WITHIN = 120
ANSWER_WITHIN = 20
READ_WITHIN = 30

# The store's directory, below that of the cluster, and what is said of it.
DAMAGE = re.compile(r"(node-\d+/[a-z]+-\d+\S*)[^\"]*\b(damage|Corruption)[^\"]*")

Connection = http.client.HTTPConnection
Json = Mapping[str, Any]


class UnreadableError(Exception):
    """What a ready cluster holds can't be read."""


class Cluster:
    def __init__(self, executable: Path, directory: Path, log: Path) -> None:
        self.executable, self.directory, self.log = executable, directory, log
        self.process: subprocess.Popen[str] | None = None

    def start(self) -> float | None:
        """Starts it and waits until it is ready. Answers how many seconds that took; none if it gives up."""
        began = time.monotonic()
        # Processes of their own process-id namespace end with its first one, all at the same time.
        alone = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
        up = [str(self.executable), "up", "--nodes=3", f"--data-dir={self.directory}", "--no-jaeger", "--json"]
        options = [f"--gateway-port={GATEWAY_PORT}", f"--ready-timeout={READY_WITHIN}"]
        with self.log.open("w") as log:
            self.process = subprocess.Popen([*alone, *up, *options], stdout=subprocess.PIPE, stderr=log, text=True)
        assert self.process.stdout
        # One that neither becomes ready nor ends is ended.
        watchdog = threading.Timer(READY_WITHIN + 20, self.process.kill)
        watchdog.start()
        line = self.process.stdout.readline()
        watchdog.cancel()
        return time.monotonic() - began if line.startswith("{") else None

    def kill(self) -> None:
        """Ends all of its processes at once."""
        if self.process:
            self.process.kill()
            self.process.communicate()
            self.process = None

    def connect(self) -> Connection:
        return Connection("127.0.0.1", GATEWAY_PORT, timeout=ANSWER_WITHIN)

    def request(self, method: str, path: str, body: str | None = None) -> tuple[int, Json]:
        """The status and the body of an answer, on a connection of its own."""
        connection = self.connect()
        try:
            return ask(connection, method, path, body)
        finally:
            connection.close()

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
    connection.request(method, path, body, {"Accept": "application/json"})
    answer = connection.getresponse()
    found: Json = json.loads(answer.read())
    return answer.status, found


def text(value: str | Json) -> str:
    """A key or a value, which is JSON text or base64."""
    return value if isinstance(value, str) else base64.b64decode(value["b64"]).decode("latin-1")
