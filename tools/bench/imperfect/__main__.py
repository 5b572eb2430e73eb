"""Measures Plinth, and optionally etcd, on faulty or overloaded machines. Needs root.

The exit status is 1 if Plinth breaks the ledger or misses a target, or if a trial stops.
"""

import argparse
import fnmatch
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from harness import CheckError

from .figures import Figures
from .report import Report
from .scenarios import SCENARIOS
from .trial import Trial, measure


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("imperfect", description=__doc__, epilog=f"Rows: {', '.join(SCENARIOS)}")
    parser.add_argument("plinth", type=Path, help="the executable")
    parser.add_argument("--etcd", type=Path, help="the executable; without it, only Plinth is measured")
    parser.add_argument("--only", default="*", help="names of rows, separated by commas, with * as a wildcard")
    parser.add_argument("--seconds", type=float, help="another length for every fault; targets are then not judged")
    parser.add_argument("--runs", type=int, default=1, help="the runs of all rows; each is reported and judged")
    parser.add_argument("--output", type=Path, default=Path("target/bench"), help="for the report and the logs")
    parser.add_argument("--json", type=Path, help="the results file of `make bench`, to which the figures are added")
    arguments = parser.parse_args()

    arguments.rows = []
    for pattern in arguments.only.split(","):
        if not (rows := fnmatch.filter(SCENARIOS, pattern)):
            parser.error(f"no row matches {pattern!r}; choose from {', '.join(SCENARIOS)}")
        arguments.rows += [row for row in rows if row not in arguments.rows]
    if arguments.runs < 1:
        parser.error("--runs must be at least 1")
    if arguments.seconds is not None and not 0 < arguments.seconds <= 600:
        parser.error("--seconds must be above 0 and at most 600")

    if os.geteuid():
        parser.error("this needs root, for cgroups and network namespaces")
    for program in filter(None, [arguments.plinth, arguments.etcd, "ip", "nft", "nsenter", "unshare"]):
        if not shutil.which(program):
            parser.error(f"{program} is not an executable")
    return arguments


def describe(executables: dict[str, str]) -> str:
    versions = (subprocess.check_output([it, "--version"], text=True).splitlines()[0] for it in executables.values())
    return (
        f"{' beside '.join(versions).replace(' Version:', '')}, on {len(os.sched_getaffinity(0))} processors with a "
        f"load average of {os.getloadavg()[0]:.1f}."
    )


def compare(report: Report, executables: dict[str, str], arguments: argparse.Namespace, run: int) -> None:
    outcomes: dict[tuple[str, str], Figures | CheckError] = {}
    for row in arguments.rows:
        for system, executable in executables.items():
            if system == "etcd" and SCENARIOS[row].start_share:
                continue

            # etcd's two followers are alike, so their rows share a trial.
            name = row.replace("-third", "-director") if system == "etcd" else row
            if (system, name) not in outcomes:
                logs = arguments.output.resolve() / "imperfect" / row / f"{system}-{run}"
                trial = Trial(row, system, executable, arguments.seconds or SCENARIOS[row].seconds, str(logs))
                try:
                    outcomes[system, name] = measure(trial)
                except CheckError as error:
                    outcomes[system, name] = error
            report.add(row, system, outcomes[system, name], SCENARIOS[row])


def main() -> int:
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    arguments = parse_arguments()
    # Like Ctrl-C, this ends the current trial and removes its cgroups.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    given = {"plinth": arguments.plinth, "etcd": arguments.etcd}
    executables = {system: str(Path(shutil.which(path) or path).absolute()) for system, path in given.items() if path}
    arguments.output.mkdir(parents=True, exist_ok=True)
    with (arguments.output / "report-imperfect.md").open("w") as file:
        report = Report(file, arguments.json, describe(executables), judges_targets=arguments.seconds is None)
        for run in range(1, arguments.runs + 1):
            compare(report, executables, arguments, run)
        return 0 if report.finish() else 1


if __name__ == "__main__":
    sys.exit(main())
