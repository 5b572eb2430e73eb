"""A disk that a trial can fill."""

import contextlib
import ctypes
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from harness import running

from .processes import check, eventually

CLONE_NEWNS = 0x20000
# Large enough that free space does not limit the history.
DISK_BYTES = 8 << 30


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
