"""The command lines of a cluster on loopback, and the waits for its readiness."""

import contextlib
import os
import select
import subprocess
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .checks import require, wait_for
from .network import LOOPBACK, request
from .processes import Command, Process

COORDINATOR_PORT = 4400
FOREMAN_PORT = 4500


@dataclass
class Cluster:
    """A cluster that `plinth up` runs as a whole, or that `plinth node` runs node by node after `init`.

    Nodes are counted from 0, and node n adds n to each port. Fixed ports are free only under tools/isolate.
    """

    executable: str | Path
    directory: Path
    nodes: int = 3
    gateway_port: int = 4000
    etcd_port: int | None = None
    command_timeout: float | None = None  # seconds, for each command that runs to its end
    # Each node's address, for `init`, `node_command` and `wait_until_ready`. Without them all nodes are on loopback.
    hosts: Sequence[str] = field(default=(), kw_only=True)

    def host(self, node: int) -> str:
        return self.hosts[node] if self.hosts else LOOPBACK

    @property
    def names(self) -> list[str]:
        return [f"node-{node + 1}" for node in range(self.nodes)]

    @property
    def environment(self) -> dict[str, str]:
        """The environment without the developer's own settings for Plinth, tracing and S3."""
        return {name: value for name, value in os.environ.items() if not name.startswith(("PLINTH_", "OTEL_", "AWS_"))}

    def up_command(self, *flags: str) -> Command:
        command = [self.executable, "up", "--json", "--no-jaeger", f"--data-dir={self.directory}"]
        etcd = [f"--etcd-port={self.etcd_port}"] if self.etcd_port else []
        return [*command, f"--nodes={self.nodes}", f"--gateway-port={self.gateway_port}", *etcd, *flags]

    @staticmethod
    def reports_ready(up: Process, seconds: float) -> bool:
        """Waits for the report that `plinth up` prints once it is ready. Returns false on its exit or a timeout."""
        assert up.stdout, "start the process with pipe_stdout"
        readable, _, _ = select.select([up.stdout], [], [], seconds)
        return bool(readable) and up.stdout.readline().startswith(b"{")

    @contextlib.contextmanager
    def detached(self, *flags: str, wrapper: Command = ()) -> Iterator[None]:
        """Runs a ready cluster in the background during a block. `wrapper` precedes the command, as valgrind does."""
        try:
            self._call([*wrapper, *self.up_command("--detach", *flags)])
            yield
        finally:
            # A start that has failed or was interrupted may have left processes too.
            self._call([self.executable, "down", f"--data-dir={self.directory}"])

    def init(self, *flags: str) -> None:
        """Creates the cluster's files, with a coordinator on each node, and starts no node."""
        urls = (f"http://{self.host(node)}:{COORDINATOR_PORT + node}" for node in range(self.nodes))
        members = ",".join(f"coordinator-1@{name}={url}" for name, url in zip(self.names, urls, strict=True))
        layout = [f"--nodes={','.join(self.names)}", f"--coordinators={members}"]
        self._call([self.executable, "init", f"--dir={self.directory}", *layout, *flags])

    def prepare(self, data: Path, executable: Path | None = None) -> None:
        """Permits the node with this data directory to found the cluster."""
        self._call([executable or self.executable, "init", f"--data-dir={data}"])

    def node_command(self, node: int, data: Path) -> Command:
        return [
            self.executable,
            "node",
            f"--node={self.names[node]}",
            f"--data-dir={data}",
            f"--bind={self.host(node)}:{FOREMAN_PORT + node}",
            f"--gateway-bind={self.host(node)}:{self.gateway_port + node}",
            *([f"--etcd-bind={self.host(node)}:{self.etcd_port + node}"] if self.etcd_port else []),
            f"--cluster-file={self.directory}/cluster.json",
            f"--secret-file={self.directory}/secret",
            f"--admin-token-file={self.directory}/admin-token",
        ]

    def wait_until_ready(self, seconds: float = 120) -> None:
        """Waits until the gateway of every node reports that the cluster is ready."""

        def is_ready(node: int) -> bool:
            headers = {"Accept": "application/json"}
            response = request(self.gateway_port + node, "GET", "/v1/status", headers=headers, host=self.host(node))
            return response.json().get("health") == "ready" and response.status == 200

        wait_for("every node is ready", lambda: all(map(is_ready, range(self.nodes))), seconds, ignoring=(OSError,))

    def get(self, path: str) -> Any:
        """Returns a JSON document from the first node's gateway."""
        return request(self.gateway_port, "GET", path, headers={"Accept": "application/json"}).require_success().json()

    def attempt(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs a client command as the administrator."""
        authority = self.directory / "tls/ca.pem"
        scheme, trust = ("https", {"PLINTH_CA": str(authority)}) if authority.exists() else ("http", {})
        access = {
            "PLINTH_URL": ",".join(f"{scheme}://127.0.0.1:{self.gateway_port + node}" for node in range(self.nodes)),
            "PLINTH_ADMIN_TOKEN_FILE": f"{self.directory}/admin-token",
        }

        command, environment = [self.executable, *arguments], self.environment | trust | access
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=self.command_timeout)

    def run(self, *arguments: str) -> str:
        """Runs a client command that must succeed, and returns its output."""
        result = self.attempt(*arguments)
        require(result.returncode == 0, f"`plinth {' '.join(arguments)}` failed: {result.stderr}")
        return result.stdout

    def find_processes(self, services: Collection[str]) -> dict[int, str]:
        """Returns the service of each process id. Reads /proc, because a request would disturb a measurement."""
        found: dict[int, str] = {}
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                words = (process / "cmdline").read_text().split("\0")
                if any(str(self.directory) in word for word in words):
                    found |= {int(process.name): service for service in services if service in words}
        return found

    def _call(self, command: Command) -> None:
        subprocess.run(
            command, env=self.environment, check=True, stdout=subprocess.DEVNULL, timeout=self.command_timeout
        )
