"""Restarts nodes and replaces their disks as an orchestrator does, while etcd clients keep a ledger of their writes.

With --image, the trials use the Helm chart; tools/trials/test-helm runs them so. Otherwise they use plain processes,
make no demands on speed, and should run under tools/isolate.
"""

import argparse
import signal
import sys
import tempfile
from pathlib import Path

from harness import CheckError

from .processes import Processes
from .release import Release
from .trials import ChartTrials, Trials


def run_trials(deployment: Processes | Release, names: list[str], previous_chart: Path | None) -> bool:
    with deployment.running():
        if isinstance(deployment, Release):
            return ChartTrials(deployment, previous_chart).run(names)
        return Trials(deployment, checks_speed=False).run(names)


def main() -> int:
    parser = argparse.ArgumentParser("deployment", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("plinth", type=Path, help="the executable")
    parser.add_argument("trials", nargs="*", help=f"{', '.join(ChartTrials.NAMES)}; by default all but ipv6")
    parser.add_argument("--image", help="the executable's image, as REPOSITORY:TAG")
    parser.add_argument("--previous-chart", type=Path, help="the chart of 0.5.0, whose image has the tag `previous`")
    parser.add_argument("--logs", type=Path, help="a directory in which to keep the nodes' logs")
    arguments = parser.parse_args()

    known = ChartTrials.NAMES if arguments.image else Trials.NAMES
    if not set(arguments.trials) <= set(known):
        parser.error(f"the trials are {', '.join(known)}")
    names = [name for name in known if name in arguments.trials] or [name for name in known if name != "ipv6"]

    # Stop the servers on SIGTERM, as on Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    status = 0
    with tempfile.TemporaryDirectory() as temporary:
        directory, logs = Path(temporary), arguments.logs or Path(temporary)
        logs.mkdir(parents=True, exist_ok=True)
        plinth, image = arguments.plinth.resolve(), arguments.image
        deployment = Release(plinth, image, directory, logs) if image else Processes(plinth, directory, logs)
        try:
            status = 0 if run_trials(deployment, names, arguments.previous_chart) else 1
            print("FAIL" if status else "PASS")
        except* (CheckError, OSError) as errors:
            print(f"FAIL: {errors.exceptions[0]}")
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
