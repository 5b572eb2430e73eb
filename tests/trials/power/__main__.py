"""Cuts the power of a cluster's disk at many moments, and starts the cluster on what the disk may have kept.

A recording is one cluster on one disk: it starts, and clients write to it. Each round takes a moment of that, makes the
disk one that lost its power then, starts the cluster there and checks that it becomes ready by itself, with everything
that was acknowledged and nothing else. A disk may lose any of the 4 KiB blocks that were written since it was last
flushed, and may hold any of what they held since. So a round costs a start, and no second load. In some
recordings a storage is wiped first. The power is then cut during its rebuild, and the replicas must agree afterwards.

In others, the history is short, and clients overwrite large values until every storage has filled a value file, moved
its live values and removed it. That takes about half a minute. Most cuts are close to a file's creation or removal.

Two kinds of recording give a new cluster a fault to overcome, which it must also do after each cut. In `repair`, every
replica has flipped bytes in live values, and a read or the replica check starts their repair. In `reserve`, the disk
is full, and a deletion frees space so that writes resume.

In the remaining ones, one log is frozen for a while, so that commits reach only the other two. The power may be cut
then, or while that log catches up. In half of those rounds one node also loses its whole disk. Every acknowledged
commit must survive even that.

Needs root, loop devices, FUSE and a C compiler, and runs in namespaces of its own: no port, process or mount of the
machine is touched, and nothing is left when it ends.
"""

import argparse
import fcntl
import os
import random
import shutil
import signal
import socket
import struct
import subprocess
import sys
from pathlib import Path

from harness import CheckError

from .cluster import UnreadableError
from .disk import FORMAT
from .trial import Options, Trial

ISOLATED = "PLINTH_POWER_ISOLATED"
PHASES = ["load", "lag", "files", "repair", "reserve", "recovery", "rebuild", "first"]
SIOCSIFFLAGS, IFF_UP = 0x8914, 1


def isolate() -> None:
    """Goes on in namespaces of its own, with a loopback that is up."""
    if ISOLATED not in os.environ:
        os.environ[ISOLATED] = "yes"
        alone = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvp(alone[0], [*alone, sys.executable, "-m", __package__, *sys.argv[1:]])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sH14x", b"lo", IFF_UP))


def parse() -> argparse.Namespace:
    form = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="power", description=__doc__, formatter_class=form)
    parser.add_argument("executable", type=Path, help="plinth")
    parser.add_argument("work", type=Path, help="a directory for the disk, of some GB; may be removed afterwards")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--limit", type=float, default=86_400, help="seconds, after which no round begins")
    parser.add_argument("--filesystem", choices=list(FORMAT), default="ext4")
    parser.add_argument("--seed", type=int, help="of everything but the time that things take")
    parser.add_argument("--seconds", type=float, default=3, help="how long clients write, about")
    parser.add_argument("--states", type=int, default=10, help="how many rounds a recording is good for")
    parser.add_argument("--only", choices=PHASES, help="during what every cut is")
    parser.add_argument("--filler-mb", type=int, default=0, help="stored first; from 40 on, rebuilds ingest files")
    parser.add_argument("--again", type=Path, metavar="KEPT", help="start on a disk that was kept, with a shell beside")
    return parser.parse_args()


def main() -> int:
    arguments = parse()
    isolate()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    arguments.work.mkdir(parents=True, exist_ok=True)
    seed = random.randrange(1 << 32) if arguments.seed is None else arguments.seed
    # A copy, which no build replaces meanwhile.
    executable = Path(shutil.copy(arguments.executable, arguments.work / "plinth"))
    options = Options(
        executable=executable.resolve(),
        work=arguments.work.resolve(),
        filesystem=arguments.filesystem,
        seed=seed,
        rounds=arguments.rounds,
        seconds=arguments.seconds,
        states=arguments.states,
        limit=arguments.limit,
        only=arguments.only,
        filler_mb=arguments.filler_mb,
    )
    trial = Trial(options)
    try:
        if arguments.again:
            took = trial.again(arguments.again)
            print("not ready" if took is None else f"ready after {took:.2f} s", trial.cluster.directory, flush=True)
            return subprocess.run([os.environ.get("SHELL", "sh")], check=False).returncode
        print(f"power: seed {seed}, {options.filesystem}", flush=True)
        trial.run()
        print(f"power: {trial.report.summary()}", flush=True)
        return 1 if trial.report.failures() else 0
    except (RuntimeError, CheckError, UnreadableError) as error:
        print(f"power: {error}", file=sys.stderr)
        return 1
    finally:
        trial.off()
        for name in ("plinth", "disk.img", "recorded", "recorded.blocks", "trace", "trace.blocks"):
            (options.work / name).unlink(missing_ok=True)


if __name__ == "__main__":
    sys.exit(main())
