"""The servers of a trial. They use fixed ports, so run a trial under tools/isolate."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from harness import CheckError, Cluster, request, running, wait_for

ETCD_PORT = 22379
TIMEOUT_SECONDS = 180


def check(holds: object, expectation: str, seen: object = "") -> None:
    if not holds:
        raise CheckError(f"expected that {expectation}; saw {str(seen)[:600]}")


def eventually(expectation: str, probe: Callable[[], object], seconds: float = TIMEOUT_SECONDS) -> None:
    """Waits until `probe` is true. A refused connection or an error status counts as false."""
    wait_for(expectation, probe, seconds, interval=0.3, ignoring=(OSError,))


def get_json(port: int, path: str) -> Any:
    return request(port, "GET", path).require_success().json()


class Plinth(Cluster):
    """A cluster whose nodes serve etcd's API on consecutive ports."""

    def __init__(self, executable: Path, work: Path) -> None:
        super().__init__(executable, work / "plinth", etcd_port=ETCD_PORT)
        self.endpoints = [f"http://127.0.0.1:{ETCD_PORT + node}" for node in range(self.nodes)]

    @contextlib.contextmanager
    def up(self, *flags: str) -> Iterator[None]:
        command = self.up_command("--one-process", *flags)
        with running(command, self.directory.with_suffix(".log"), pipe_stdout=True) as process:
            is_ready = self.reports_ready(process, TIMEOUT_SECONDS)
            check(is_ready and process.poll() is None, "Plinth starts", f"exit status {process.poll()}")
            yield
