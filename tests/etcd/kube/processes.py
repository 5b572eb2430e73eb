"""The servers of a trial. They use fixed ports, so run a trial under tools/isolate."""

import contextlib
import json
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
ETCD_PORT = 22379
GATEWAY_PORT = 4000
NO_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class TrialError(Exception):
    """An expectation does not hold."""


def check(holds: object, expectation: str, seen: object = "") -> None:
    if not holds:
        raise TrialError(f"expected that {expectation}; saw {str(seen)[:600]}")


def eventually(expectation: str, probe: Callable[[], T | None], seconds: float = 180) -> T:
    """Returns the first true result of `probe`. A refused connection counts as false."""
    deadline = time.monotonic() + seconds
    while True:
        with contextlib.suppress(OSError):
            if result := probe():
                return result
        check(time.monotonic() < deadline, expectation, f"no change in {seconds} s")
        time.sleep(0.3)


def get_json(url: str) -> Any:
    with NO_PROXY.open(url, timeout=10) as response:
        return json.load(response)


@contextlib.contextmanager
def running(
    command: list[str | Path], log: Path, grace_seconds: float = 10, **options: Any
) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a server during a block, and prints the end of its log if the block fails."""
    with log.open("a") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, **options)
    try:
        yield process
    except Exception:
        print(f"{log}:", *(line[:300] for line in log.read_text(errors="replace").splitlines()[-8:]), sep="\n  ")
        raise
    finally:
        process.terminate()
        try:
            process.wait(grace_seconds)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


class Plinth:
    """A cluster of `plinth up`, whose nodes serve etcd's API on consecutive ports."""

    def __init__(self, executable: Path, work: Path, nodes: int = 3) -> None:
        self.executable, self.data, self.log, self.nodes = executable, work / "plinth", work / "plinth.log", nodes
        self.endpoints = [f"http://127.0.0.1:{ETCD_PORT + node}" for node in range(nodes)]

    @contextlib.contextmanager
    def up(self, *flags: str) -> Iterator[None]:
        command: list[str | Path] = [self.executable, "up", "--json", "--no-jaeger", "--data-dir", self.data]
        with running([*command, f"--nodes={self.nodes}", f"--etcd-port={ETCD_PORT}", *flags], self.log) as process:
            eventually("Plinth starts", lambda: process.poll() is not None or "ready_ms" in self.log.read_text())
            check(process.poll() is None, "Plinth starts", f"exit status {process.returncode}")
            yield

    def run(self, *arguments: str) -> str:
        """Runs a command as the administrator."""
        scheme = "https" if (self.data / "tls").exists() else "http"
        urls = ",".join(f"{scheme}://127.0.0.1:{GATEWAY_PORT + node}" for node in range(self.nodes))
        environment = {"PLINTH_DATA_DIR": str(self.data), "PLINTH_URL": urls}
        environment["PLINTH_ADMIN_TOKEN_FILE"] = f"{self.data}/admin-token"
        if scheme == "https":
            environment["PLINTH_CA"] = f"{self.data}/tls/ca.pem"
        result = subprocess.run([self.executable, *arguments], capture_output=True, text=True, env=environment)
        check(result.returncode == 0, f"plinth {' '.join(arguments)} succeeds", result.stderr)
        return result.stdout

    def peak_memory(self) -> dict[str, int]:
        """Returns, for each node, the sum of its processes' peak resident bytes."""
        peaks: dict[str, int] = {}
        for row in get_json(f"http://127.0.0.1:{GATEWAY_PORT}/v1/processes")["processes"]:
            status = Path(f"/proc/{row['os_pid']}/status").read_text()
            peaks[row["node"]] = peaks.get(row["node"], 0) + int(status.split("VmHWM:")[1].split()[0]) * 1024
        return peaks


@contextlib.contextmanager
def etcd(executable: Path, work: Path) -> Iterator[str]:
    """Runs a real etcd, and yields its URL."""
    url = "http://127.0.0.1:12379"
    flags = [f"--data-dir={work}/etcd", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    with running([executable, *flags, "--listen-peer-urls=http://127.0.0.1:12380"], work / "etcd.log"):
        eventually("etcd starts", lambda: get_json(f"{url}/health")["health"] == "true")
        yield url
