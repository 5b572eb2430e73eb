"""A cluster on loopback whose nodes can run different executables."""

import contextlib
import http.client
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

NODES = range(3)
# Each node has a gateway, a coordinator and a foreman. `tools/isolate` keeps these ports free.
GATEWAYS, COORDINATORS, FOREMEN = 4700, 4710, 4720
PATIENCE_S = 120
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("PLINTH_", "OTEL_", "AWS_"))}


class CheckError(Exception):
    """The cluster has broken a promise."""


def require(holds: object, failure: str) -> None:
    if not holds:
        raise CheckError(failure)


def wait_for(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        require(time.monotonic() < deadline, f"waited {PATIENCE_S} s for {what}")
        time.sleep(0.1)


def process_tree(pid: int) -> list[int]:
    """Returns a process and its descendants, parents first."""
    children: list[str] = []
    for task in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            children += task.read_text().split()
    return [pid, *(descendant for child in children for descendant in process_tree(int(child)))]


class Cluster:
    def __init__(self, directory: Path, executable: Path, *flags: str) -> None:
        """Creates the cluster's files with `plinth init`, and starts no node."""
        self.directory = directory
        self.foremen: dict[int, subprocess.Popen[bytes]] = {}
        nodes = ",".join(f"node-{n + 1}" for n in NODES)
        members = ",".join(f"coordinator-1@node-{n + 1}=http://127.0.0.1:{COORDINATORS + n}" for n in NODES)
        init = [str(executable), "init", f"--dir={directory}", f"--nodes={nodes}", f"--coordinators={members}", *flags]
        subprocess.run(init, env=ENVIRONMENT, stdout=subprocess.DEVNULL, check=True)

    def start(self, node: int, executable: Path) -> None:
        name = f"node-{node + 1}"
        command = [
            str(executable),
            "node",
            f"--node={name}",
            f"--data-dir={self.directory / name}",
            f"--bind=127.0.0.1:{FOREMEN + node}",
            f"--gateway-bind=127.0.0.1:{GATEWAYS + node}",
            f"--cluster-file={self.directory / 'cluster.json'}",
            f"--secret-file={self.directory / 'secret'}",
            f"--admin-token-file={self.directory / 'admin-token'}",
        ]
        with (self.directory / f"{name}.log").open("ab") as log:
            self.foremen[node] = subprocess.Popen(
                command, env=ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def start_all(self, executable: Path) -> None:
        for node in NODES:
            self.start(node, executable)
        self.wait_until_ready()

    def stop(self, node: int) -> None:
        """Stops a node as an operator does."""
        self.foremen[node].terminate()
        self.foremen[node].wait(PATIENCE_S)
        del self.foremen[node]

    def crash(self) -> None:
        """Kills every process at one moment."""
        foremen = [foreman.pid for foreman in self.foremen.values() if foreman.poll() is None]
        # A foreman that still ran would replace its workers.
        for pid in foremen:
            os.kill(pid, signal.SIGSTOP)
        pids = [pid for foreman in foremen for pid in process_tree(foreman)]
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        while self.foremen:
            self.foremen.popitem()[1].wait()
        wait_for("the end of all workers", lambda: not any(Path(f"/proc/{pid}/exe").exists() for pid in pids))

    def run(self, executable: Path, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs a command as the administrator."""
        access = {
            "PLINTH_URL": ",".join(f"127.0.0.1:{GATEWAYS + node}" for node in NODES),
            "PLINTH_ADMIN_TOKEN_FILE": str(self.directory / "admin-token"),
        }
        command = [str(executable), *words]
        return subprocess.run(command, env=ENVIRONMENT | access, capture_output=True, text=True, timeout=PATIENCE_S)

    def plinth(self, executable: Path, *words: str) -> str:
        """Runs a command that must succeed, and returns its output."""
        result = self.run(executable, *words)
        require(result.returncode == 0, f"`plinth {' '.join(words)}` failed: {result.stderr}")
        return result.stdout

    def request(self, node: int, path: str, body: object = None) -> dict[str, Any]:
        """Sends a GET, or a POST with a body. Returns the response or the problem, which has a `code`."""
        connection = http.client.HTTPConnection("127.0.0.1", GATEWAYS + node, timeout=20)
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        try:
            connection.request("POST" if body else "GET", path, json.dumps(body) if body else None, headers)
            return dict(json.loads(connection.getresponse().read()))
        except (OSError, http.client.HTTPException):
            return {"code": "no_response", "retryable": True}
        finally:
            connection.close()

    def insist(self, node: int, path: str, body: object = None) -> dict[str, Any]:
        """Retries a request until it succeeds."""
        deadline = time.monotonic() + PATIENCE_S
        while "code" in (response := self.request(node, path, body)):
            require(response.get("retryable") and time.monotonic() < deadline, f"{path} failed: {response}")
            time.sleep(0.1)
        return response

    def wait_until_ready(self) -> None:
        wait_for("readiness", lambda: all(self.request(n, "/v1/status").get("health") == "ready" for n in NODES))
