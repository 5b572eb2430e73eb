"""A real etcd with one member, and its etcdctl. It has fixed ports, so run it under tools/isolate."""

import contextlib
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from .checks import require, wait_for
from .network import request
from .processes import running

PORT = 12379
URL = f"http://127.0.0.1:{PORT}"


@dataclass
class RealEtcd:
    executable: Path  # with etcdctl beside it
    directory: Path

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

    @contextlib.contextmanager
    def up(self, *flags: str, seconds: float = 180) -> Iterator[str]:
        """Runs the server during a block, and yields its URL."""
        urls = [f"--listen-client-urls={URL}", f"--advertise-client-urls={URL}"]
        urls.append(f"--listen-peer-urls=http://127.0.0.1:{PORT + 1}")

        def is_healthy() -> bool:
            require(process.poll() is None, f"etcd has exited with status {process.returncode}")
            return bool(request(PORT, "GET", "/health").require_success().json()["health"] == "true")

        log = self.directory.with_suffix(".log")
        with running([self.executable, f"--data-dir={self.directory}", *urls, *flags], log) as process:
            wait_for("etcd starts", is_healthy, seconds, interval=0.3, ignoring=(OSError,))
            yield URL
