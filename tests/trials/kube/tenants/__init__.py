"""Many tenants share one store, and one of them misbehaves. docs/internals/benchmarks.md describes the method."""

import argparse
import asyncio
import contextlib
import json
import multiprocessing
import os
import shutil
import subprocess
import tempfile
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from harness import require
from harness.authority import Authority

from ..control_plane import PORT, ControlPlane
from ..processes import TIMEOUT_SECONDS, Plinth
from . import imitated, noisy
from .access import prefix_of
from .phases import NEED_LIMITS, NEED_PLINTH, PHASES
from .real import ControllerManager, RealTenant
from .results import Figures, Row, Systems, table
from .stage import LIMITS, Stage
from .stores import etcd_store, plinth_store

SYSTEMS = ("plinth", "etcd")


def add_options(parser: argparse.ArgumentParser) -> None:
    options = parser.add_argument_group("the trial tenants")
    options.add_argument("--seconds", type=float, default=20, help="the length of a phase, at least 20")
    options.add_argument("--phases", nargs="+", choices=PHASES, default=PHASES, help="quiet is always included")
    options.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    options.add_argument("--runs", type=int, default=1, help="how often each system is measured, on a new cluster")
    options.add_argument("--no-limits", action="store_true", help="set no limits for Plinth's users")
    options.add_argument("--results", type=Path, default=Path("target/tenants.json"), help="its other parts are kept")


def tenants(_plinth: Plinth, _kube: ControlPlane, arguments: argparse.Namespace) -> None:
    require(arguments.seconds >= 20, "--seconds must be at least 20, or the tenant cannot reach its limits")
    require(arguments.runs >= 1, "--runs must be at least 1")
    conditions = describe(arguments)
    systems: Systems = {system: [] for system in arguments.systems}
    failures: list[str] = []

    # The systems take turns, so that a slow minute of the machine cannot favour one in all runs.
    for system in list(systems) * arguments.runs:
        work = Path(tempfile.mkdtemp(prefix=f"tenants-{system}-"))
        print(f"{system}: the data and logs are in {work}")
        rows: dict[str, Row] = {}
        try:
            found = run_phases(system, work, arguments, rows)
        finally:
            # An interrupted run keeps its figures so far.
            systems[system].append({name: row.figures(rows.get("quiet", Row())) for name, row in rows.items()})
            save(arguments.results, conditions, systems)

        if found:
            failures += [*found, f"{system}: the data and logs are kept in {work}"]
        else:
            shutil.rmtree(work)

    print(f"\n{table(systems)}\nThe results are in {arguments.results}.")
    require(not failures, "\n  ".join(["", *failures]))


def run_phases(system: str, work: Path, arguments: argparse.Namespace, rows: dict[str, Row]) -> list[str]:
    """Adds a row for each phase, and returns the reasons for which the trial fails."""
    is_plinth = system == "plinth"
    is_limited = is_plinth and not arguments.no_limits
    skipped: set[str] = (set() if is_plinth else NEED_PLINTH) | (set() if is_limited else NEED_LIMITS)
    names = [name for name in PHASES if name in {"quiet", *arguments.phases} - skipped]
    failures: list[str] = []

    try:
        with set_up(work, arguments, is_plinth, is_limited, has_move="move" in names) as stage:
            for name in names:
                row = rows[name] = stage.run(PHASES[name])
                print(f"{system}, {name}: {row.facts}", *filter(None, [row.failure, *row.harm()[:10]]), sep="\n  ")

                # etcd promises no isolation, so the harm to its tenants is only recorded.
                causes = [row.failure, *(row.harm()[:3] if is_plinth else [])]
                failures += [f"{system}, {name}: {cause}" for cause in causes if cause]
    except Exception as error:
        traceback.print_exc()
        failures.append(f"{system}, outside the phases: {type(error).__name__}: {error}")
    return failures


@contextlib.contextmanager
def set_up(
    work: Path, arguments: argparse.Namespace, is_plinth: bool, is_limited: bool, has_move: bool
) -> Iterator[Stage]:
    authority = Authority(work / "certificates")
    authority.create()

    with contextlib.ExitStack() as stack:
        plinth = Plinth(arguments.plinth, work) if is_plinth else None
        if plinth:
            plinth.command_timeout = TIMEOUT_SECONDS
            access = stack.enter_context(plinth_store(plinth, authority))
            if is_limited:
                plinth.run("users", "limit", "--default", *(f"--{name}={limit}" for name, limit in LIMITS.items()))
        else:
            access = stack.enter_context(etcd_store(arguments.etcd, work, authority, 3))
        source = stack.enter_context(etcd_store(arguments.etcd, work, authority, 1)) if has_move else access

        print("adding the users, and starting the API servers")
        asyncio.run(access.add_tenants(noisy.USER, *imitated.USERS))
        real: list[RealTenant] = []
        for number, (user, store) in enumerate({"controlled": access, "restored": access, "moved": source}.items()):
            asyncio.run(store.add_tenants(user))
            real.append(RealTenant(user, arguments.programs, work, PORT + number))
            stack.callback(real[-1].stop)
            real[-1].start(store)

        controlled, restored, moved = real
        manager = ControllerManager(controlled)
        stack.callback(manager.stop)
        manager.ensure_leading()

        # The process starts with its first task, which must not happen during a measurement.
        noisy_process = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
        noisy_process.submit(prefix_of, noisy.USER).result()
        take = stack.enter_context(imitated.imitated_tenants(access))
        yield Stage(
            access, plinth, is_limited, arguments.seconds, controlled, restored, moved, manager, take, noisy_process
        )


def describe(arguments: argparse.Namespace) -> Figures:
    def version(program: Path) -> str:
        return subprocess.run([program, "--version"], check=True, capture_output=True, text=True).stdout.split("\n")[0]

    programs = {"plinth": arguments.plinth, "etcd": arguments.etcd, "kubernetes": arguments.programs / "kube-apiserver"}
    models = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    return {
        "date": time.strftime("%Y-%m-%d"),
        "cores": len(os.sched_getaffinity(0)),
        "processor": models[0].partition(": ")[2] if models else None,
        "versions": {name: version(program) for name, program in programs.items()},
        "imitated_tenants": len(imitated.USERS),
        "seconds": arguments.seconds,
        "limits": None if arguments.no_limits else LIMITS,
    }


def save(file: Path, conditions: Figures, systems: Systems) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    # In the results of `make bench`, each name at the top level is a part of the benchmark.
    results = json.loads(file.read_bytes()) if file.exists() else {}
    results["tenants"] = conditions | {"systems": systems}
    file.write_text(json.dumps(results, indent=2) + "\n")
    file.with_name("report-tenants.md").write_text(table(systems))
