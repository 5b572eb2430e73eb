"""A member of a real etcd, and its etcdctl. It has fixed ports, so run it under tools/isolate."""

import contextlib
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from .checks import require, wait_for
from .network import LOOPBACK, request
from .processes import Command, running

PORT = 12379
PEER_PORT = 12389


@dataclass
class RealEtcd:
    executable: Path  # with etcdctl beside it
    directory: Path
    # This member's number, from 0, and the number of members.
    index: int = 0
    size: int = 1
    hosts: Sequence[str] = ()  # each member's address, unless all are on loopback
    scheme: str = "http"  # with https, pass the certificates' flags to `command`; `up` needs http

    def host(self, index: int) -> str:
        return self.hosts[index] if self.hosts else LOOPBACK

    @property
    def port(self) -> int:
        return PORT + self.index

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.host(self.index)}:{self.port}"

    def ctl(self, *arguments: str | Path, program: str = "etcdctl", seconds: float = 3600) -> str:
        """Runs a command that must succeed, and returns its output."""
        command = [self.executable.with_name(program), *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=seconds)
        require(result.returncode == 0, f"`{program} {' '.join(map(str, arguments))}` failed: {result.stderr}")
        return result.stdout

    def restore(self, snapshot: Path) -> None:
        # etcd 3.6 has this command only in etcdutl, which some packages of 3.5 omit.
        program = "etcdutl" if self.executable.with_name("etcdutl").exists() else "etcdctl"
        self.ctl("snapshot", "restore", snapshot, "--data-dir", self.directory, program=program)

    def command(self, *flags: str) -> Command:
        """Returns the command that runs this member."""
        peers = [f"{self.scheme}://{self.host(index)}:{PEER_PORT + index}" for index in range(self.size)]
        return [
            self.executable,
            f"--name=member-{self.index}",
            f"--data-dir={self.directory}",
            f"--initial-cluster={','.join(f'member-{index}={url}' for index, url in enumerate(peers))}",
            f"--listen-client-urls={self.url}",
            f"--advertise-client-urls={self.url}",
            f"--listen-peer-urls={peers[self.index]}",
            f"--initial-advertise-peer-urls={peers[self.index]}",
            *flags,
        ]

    @contextlib.contextmanager
    def up(self, *flags: str, seconds: float = 180) -> Iterator[str]:
        """Runs the only member of a cluster during a block, and yields its URL."""

        def is_healthy() -> bool:
            require(process.poll() is None, f"etcd has exited with status {process.returncode}")
            response = request(self.port, "GET", "/health", host=self.host(self.index))
            return bool(response.require_success().json()["health"] == "true")

        with running(self.command(*flags), self.directory.with_suffix(".log")) as process:
            wait_for("etcd starts", is_healthy, seconds, interval=0.3, ignoring=(OSError,))
            yield self.url
