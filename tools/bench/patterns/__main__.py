"""Compares Plinth with etcd on skewed loads. Run it under tools/isolate.

Each pattern runs on three new members of etcd, and then on three new nodes of Plinth with one process each.
The exit status is 1 if Plinth misses a target or fails a request, or if a pattern stops.
"""

import argparse
import asyncio
import os
import random
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from harness.tasks import cancel_on_sigterm

from .loads import PATTERNS
from .report import Report
from .results import ResultsFile
from .row import Rows, medians
from .servers import Etcd, Plinth, Servers
from .session import Session


def parse_arguments() -> argparse.Namespace:
    listing = "\n".join(f"{name:10} {pattern.__doc__}" for name, pattern in PATTERNS.items())
    parser = argparse.ArgumentParser(
        "patterns", description=__doc__, epilog=listing, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("plinth", type=Path, help="the executable")
    parser.add_argument("etcd", type=Path, help="the executable")
    parser.add_argument("--only", default=",".join(PATTERNS), help="names of patterns, separated by commas")
    parser.add_argument("--seconds", type=float, help="the length of a timed load (1, or 0.2 with --quick)")
    parser.add_argument("--runs", type=int, default=1, help="the runs of each pattern; the report has their medians")
    parser.add_argument("--quick", action="store_true", help="a tenth of the data; missed targets are no failure")
    parser.add_argument("--output", type=Path, default=Path("target/bench"), help="for the data and the report")
    parser.add_argument("--json", type=Path, help="the results file of `make bench`, to which the figures are added")
    arguments = parser.parse_args()

    arguments.only = arguments.only.split(",")
    arguments.seconds = arguments.seconds or (0.2 if arguments.quick else 1)
    if arguments.runs < 1:
        parser.error("--runs must be at least 1")
    if unknown := [name for name in arguments.only if name not in PATTERNS]:
        parser.error(f"there is no pattern {unknown[0]!r}; choose from {', '.join(PATTERNS)}")
    for executable in arguments.plinth, arguments.etcd:
        if not shutil.which(executable):
            parser.error(f"{executable} is not an executable")
    return arguments


def describe(arguments: argparse.Namespace) -> str:
    plinth, etcd = (
        subprocess.check_output([executable, "--version"], text=True).splitlines()[0].replace(" Version:", "")
        for executable in (arguments.plinth, arguments.etcd)
    )
    return (
        f"{plinth} beside {etcd}, on {len(os.sched_getaffinity(0))} processors with a load average of "
        f"{os.getloadavg()[0]:.1f}. Timed loads last {arguments.seconds:g} s. Runs: {arguments.runs}."
        + (" This is a quick run, with a tenth of the data." if arguments.quick else "")
    )


async def measure(pattern: str, system: type[Servers], executable: Path, arguments: argparse.Namespace) -> Rows:
    # Both systems get the same values in the same order.
    random.seed(0)
    with tempfile.TemporaryDirectory(prefix="patterns-", dir=arguments.output.resolve()) as directory:
        servers = system(executable, Path(directory))
        try:
            await servers.start()
            async with Session(servers, arguments.seconds, arguments.quick) as session:
                await PATTERNS[pattern](session)
            return session.rows
        finally:
            servers.kill()


async def compare(report: Report, arguments: argparse.Namespace) -> None:
    cancel_on_sigterm()
    file = ResultsFile(arguments.json, arguments.seconds, arguments.quick)
    systems: list[tuple[type[Servers], Path]] = [(Etcd, arguments.etcd), (Plinth, arguments.plinth)]
    for pattern in arguments.only:
        report.begin_pattern(pattern, PATTERNS[pattern].__doc__)
        results = []
        for system, executable in systems * arguments.runs:
            try:
                results.append(await measure(pattern, system, executable, arguments))
            except Exception as error:
                # A failing server also causes timeouts of commands and malformed responses.
                report.add_error(system.__name__, error)
                file.add_stopped(pattern, system.__name__)
                break
        else:
            etcd, plinth = results[::2], results[1::2]
            report.add_table(medians(etcd), medians(plinth))
            file.add(pattern, etcd, plinth)


def main() -> int:
    arguments = parse_arguments()
    arguments.output.mkdir(parents=True, exist_ok=True)
    with (arguments.output / "report-patterns.md").open("w") as file:
        report = Report(file, describe(arguments))
        asyncio.run(compare(report, arguments))
        return 0 if report.finish(set(arguments.only) == set(PATTERNS), arguments.quick) else 1


if __name__ == "__main__":
    sys.exit(main())
