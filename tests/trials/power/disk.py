"""A file system on a disk whose writes are noted, and which can be put back to any state."""

import os
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path

from .trace import BLOCK, Trace

SOURCE = Path(__file__).with_name("recorder.c")
# Three nodes write some 300 MB before a round ends. The image has holes where nothing was written.
SIZE = 4 << 30
FORMAT = {
    # Nothing is left to be done in the background, and root gets no more space than the file system reports.
    "ext4": ["mkfs.ext4", "-q", "-m", "0", "-E", "lazy_itable_init=0,lazy_journal_init=0"],
    "xfs": ["mkfs.xfs", "-q"],
}


def run(*command: str | Path) -> str:
    """Runs a command to its end. What it prints comes back; what it complains of is raised."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))}: {done.stderr.strip()}")
    return done.stdout.strip()


def unmount(path: Path) -> None:
    """A process that was just killed, or a loop device that is let go, may hold it for a moment."""
    deadline = time.monotonic() + 30
    while True:
        try:
            run("umount", path)
            return
        except RuntimeError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.02)


class Disk:
    """Off, it is the file `image`; on, it is mounted at `mount`."""

    def __init__(self, work: Path, filesystem: str) -> None:
        self.work, self.filesystem = work, filesystem
        self.image, self.mount, self.device = work / "disk.img", work / "disk", work / "device"
        self.server = work / "recorder"
        self.process: subprocess.Popen[str] | None = None
        for path in (self.mount, self.device):
            path.mkdir(exist_ok=True)
        flags = run("pkg-config", "--cflags", "--libs", "fuse3").split()
        run("cc", "-O2", "-o", self.server, SOURCE, *flags)

    def format(self, size: int = SIZE) -> None:
        """Makes it an empty file system."""
        self.image.unlink(missing_ok=True)
        with self.image.open("wb") as file:
            file.truncate(size)
        run(*FORMAT[self.filesystem], self.image)

    def on(self, trace: Path, flush_microseconds: int) -> None:
        """Mounts it, by which the file system recovers. Every write from now on is noted in `trace`."""
        command = [*map(str, (self.server, self.device, self.image, trace, flush_microseconds))]
        # In a session of its own it outlives the signal that ends this process, which then unmounts it.
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True)
        if not self.process.stdout or self.process.stdout.readline() != "on\n":
            raise RuntimeError("there is no disk: FUSE can't be used")
        # The loop device goes when it is unmounted.
        run("mount", "-t", self.filesystem, "-o", "loop", self.device / "disk", self.mount)

    def off(self) -> None:
        """Unmounts it. Nobody may use it any more."""
        if not self.process:
            return
        if os.path.ismount(self.mount):
            unmount(self.mount)
        unmount(self.device)
        self.process.wait(30)
        self.process = None

    def patch(self, trace: Trace, places: Mapping[int, int]) -> dict[int, bytes]:
        """Has blocks hold what a trace has at these places. Answers what they held."""
        return self.write({block: trace.held(place) for block, place in places.items()})

    def write(self, blocks: Mapping[int, bytes]) -> dict[int, bytes]:
        """Has blocks hold this. Answers what they held."""
        before = {}
        image = os.open(self.image, os.O_RDWR)
        try:
            for block, new in blocks.items():
                old = os.pread(image, BLOCK, block * BLOCK)
                if old != new:
                    before[block] = old
                    os.pwrite(image, new, block * BLOCK)
        finally:
            os.close(image)
        return before

    def copy(self, to: Path) -> None:
        """Keeps the image, holes and all."""
        run("cp", "--reflink=auto", "--sparse=always", self.image, to)

    def restore(self, source: Path) -> None:
        """Takes an image that was kept."""
        run("cp", "--reflink=auto", "--sparse=always", source, self.image)
