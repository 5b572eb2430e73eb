"""Runs programs that were written for etcd. Their ports are fixed, so run a trial under tools/isolate.

faults  Patroni, Traefik and CoreDNS keep working through a rolling restart and a frozen node
move    a protected etcd with Patroni moves to Plinth and back, and every password stays the same
follow  Plinth follows that etcd, and takes over while Patroni and its database keep writing

The trials need the programs and the Python environment that `tools/setup full` installs.
"""

import argparse
import signal
import sys
import tempfile
from pathlib import Path

from harness import CheckError

from .faults import faults
from .move import follow, move
from .stores import EtcdStore, PlinthStore, Store


def main() -> int:
    trials = {trial.__name__: trial for trial in (faults, move, follow)}
    parser = argparse.ArgumentParser("programs", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("plinth", help="the executable, or `etcd` to check the trial itself against etcd")
    parser.add_argument("trial", choices=trials)
    arguments = parser.parse_args()

    # Stop the servers on SIGTERM, as on Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary)
        if arguments.plinth == "etcd":
            store: Store = EtcdStore(work / "control", size=3 if arguments.trial == "faults" else 1)
        else:
            store = PlinthStore(Path(arguments.plinth).resolve(), work)

        try:
            trials[arguments.trial](store, work)
        except (CheckError, OSError) as error:
            print(f"FAIL: {error}")
            return 1
    print("PASS")
    return 0


if __name__ == "__main__":
    sys.exit(main())
