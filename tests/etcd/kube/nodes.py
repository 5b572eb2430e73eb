"""A cluster of separate `plinth node` processes, and a disk that a trial can fill."""

import contextlib
import ctypes
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from .processes import ETCD_PORT, GATEWAY_PORT, Plinth, check, eventually, get_json, running

COORDINATOR_PORT = 4400
FOREMAN_PORT = 4500
CLONE_NEWNS = 0x20000
# Large enough that free space does not limit the history.
DISK_BYTES = 8 << 30


class Nodes:
    """Starts and stops single nodes, with default settings, at the ports and paths that `plinth` expects."""

    def __init__(self, plinth: Plinth) -> None:
        self.plinth = plinth
        self.names = [f"node-{node + 1}" for node in range(plinth.nodes)]
        self.processes = [contextlib.ExitStack() for _ in self.names]

    def disk(self, node: int) -> Path:
        return self.plinth.data.parent / self.names[node]

    @contextlib.contextmanager
    def up(self) -> Iterator[None]:
        ports = enumerate(self.names, COORDINATOR_PORT)
        members = ",".join(f"coordinator-1@{name}=http://127.0.0.1:{port}" for port, name in ports)
        self.plinth.run(
            "init", f"--dir={self.plinth.data}", f"--nodes={','.join(self.names)}", f"--coordinators={members}"
        )

        with contextlib.ExitStack() as stack:
            for node, process in enumerate(self.processes):
                stack.enter_context(process)
                self.start(node)
            self.await_ready()
            yield

    def start(self, node: int) -> None:
        files = self.plinth.data
        command: list[str | Path] = [
            self.plinth.executable,
            "node",
            f"--node={self.names[node]}",
            f"--data-dir={self.disk(node)}/data",
            f"--bind=127.0.0.1:{FOREMAN_PORT + node}",
            f"--gateway-bind=127.0.0.1:{GATEWAY_PORT + node}",
            f"--etcd-bind=127.0.0.1:{ETCD_PORT + node}",
            f"--cluster-file={files}/cluster.json",
            f"--secret-file={files}/secret",
            f"--admin-token-file={files}/admin-token",
        ]
        # Workers outlive a foreman that is killed, so it gets time to stop them.
        self.processes[node].enter_context(running(command, self.disk(node).with_suffix(".log"), grace_seconds=90))

    def stop(self, node: int) -> None:
        self.processes[node].close()

    def await_ready(self) -> None:
        urls = [f"http://127.0.0.1:{GATEWAY_PORT + node}/v1/status" for node in range(len(self.names))]
        eventually("every node is ready", lambda: all(get_json(url)["health"] == "ready" for url in urls))


@contextlib.contextmanager
def memory_disk(path: Path) -> Iterator[None]:
    """Mounts a file system that only this process and its later children see."""
    status = ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS)
    check(status == 0, "mount namespaces are allowed", os.strerror(ctypes.get_errno()))
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)

    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


@contextlib.contextmanager
def full(disk: Path) -> Iterator[None]:
    """Keeps a memory disk full during a block, even if its node frees space by dropping history."""
    space, filler = os.statvfs(disk), disk / "filler"
    # Shrinking the disk first saves memory. The margin allows for writes in progress.
    resize(disk, (space.f_blocks - space.f_bfree) * space.f_frsize + (256 << 20))
    fill = 'while :; do cat /dev/zero >>"$0" 2>/dev/null; sleep 0.1; done'
    with running(["sh", "-c", fill, filler], disk.parent / "filler.log"):
        eventually("the disk is full", lambda: os.statvfs(disk).f_bavail == 0)
        yield

    filler.unlink()
    resize(disk, DISK_BYTES)


def resize(disk: Path, size: int) -> None:
    subprocess.run(["mount", "-o", f"remount,size={size}", disk], check=True)
