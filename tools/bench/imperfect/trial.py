"""Runs one scenario on one system. `measure` starts this module in namespaces whose processes end with it."""

import asyncio
import dataclasses
import json
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from harness import CheckError, etcd, require

from .figures import Figures
from .ledger import Ledger
from .machines import NODES, Machines, cgroups
from .scenarios import ROLES, SCENARIOS, Stage
from .systems import ENDPOINTS, SYSTEMS, Plinth, System, call_once, retry

# The time that a trial may take beyond its fault, in seconds.
SPARE_SECONDS = 240
WARM_UP_SECONDS = 0.5


@dataclass(frozen=True)
class Trial:
    scenario: str
    system: str
    executable: str
    seconds: float
    logs: str  # a directory for the nodes' logs and the figures


def measure(trial: Trial) -> Figures:
    """Raises CheckError if the trial does not run to its end."""
    logs = Path(trial.logs)
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)

    # The shell is the namespace's first process, and reaps the workers of killed foremen.
    isolated = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", "sh", "-c", '"$@"; exit $?', "trial"]
    with cgroups() as cgroup, tempfile.TemporaryDirectory() as disks, (logs / "trial.log").open("wb") as log:
        arguments = [json.dumps(dataclasses.asdict(trial)), str(cgroup), disks]
        command = [*isolated, sys.executable, "-B", "-m", __name__, *arguments]
        try:
            subprocess.run(command, stdout=log, stderr=log, timeout=trial.seconds + SPARE_SECONDS, check=True)
        except subprocess.SubprocessError as error:
            raise CheckError(f"{type(error).__name__}; see {logs / 'trial.log'}") from error
    return Figures(**json.loads((logs / "figures.json").read_bytes()))


async def set_stage(trial: Trial, machines: Machines, system: System) -> Stage:
    """Starts the cluster, and finds the scenario's victims."""
    for node in NODES:
        machines.start(node, system.command(node))
    await retry(system.leaders)
    await asyncio.sleep(system.settling_seconds)
    leader, director = await retry(system.leaders)

    followers = sorted((node for node in NODES if node != leader), key=lambda node: node != director)
    nodes = dict(zip(ROLES, [leader, *followers], strict=True))
    victims = [nodes[role] for role in SCENARIOS[trial.scenario].victims]
    entry = next(node for node in reversed(nodes.values()) if node not in victims)

    notes = ["the director is on the leader's node"] if director == leader else []
    return Stage(machines, system, victims, entry, trial.seconds, notes=notes)


async def run(trial: Trial, machines: Machines, system: System) -> Figures:
    scenario, stage = SCENARIOS[trial.scenario], await set_stage(trial, machines, system)
    await scenario.prepare(stage)

    async with asyncio.TaskGroup() as tasks:
        ledger = Ledger(ENDPOINTS[stage.entry], tasks, scenario.value_bytes)
        await ledger.start(scenario.puts_per_second)
        await asyncio.sleep(WARM_UP_SECONDS)
        first_term = await retry(lambda: system.term(stage.entry))

        began = time.monotonic()
        await asyncio.gather(scenario.fault(stage), asyncio.sleep(trial.seconds))
        figures = await ledger.stop(began, time.monotonic())

        # The repair may cause a recovery of its own, so count them first.
        figures.recoveries = await retry(lambda: system.term(stage.entry)) - first_term
        require(figures.recoveries >= 0, "the epoch or term has gone back")
        machines.repair()
        figures.violations = await ledger.audit()

    figures.goodput, figures.lock_gap = stage.goodput, stage.lock_gap
    figures.notes += stage.notes
    return figures


async def run_start(trial: Trial, machines: Machines, system: System) -> Figures:
    """Starts the cluster on limited nodes, and measures the time until a put succeeds."""
    began = time.monotonic()
    for node in NODES:
        machines.limit_processor(node, SCENARIOS[trial.scenario].start_share)
        machines.start(node, system.command(node))

    try:
        # Frequent attempts would use up the node's share.
        await retry(lambda: call_once(0, etcd.PUT, etcd.put(b"first", b"")), trial.seconds, pause=1)
        outcome = "first commit"
    except (OSError, CheckError) as error:
        outcome = f"no commit ({str(error)[:100]})"
    seconds = time.monotonic() - began

    # Without the limit, the status arrives before further epochs can begin.
    machines.repair()
    epochs = await retry(lambda: system.term(0))
    return Figures(first_commit=seconds, epochs=epochs, notes=[f"{outcome} after {seconds:.1f} s, in epoch {epochs}"])


def main() -> None:
    trial, cgroup, disks = Trial(**json.loads(sys.argv[1])), Path(sys.argv[2]), Path(sys.argv[3])
    machines = Machines(cgroup, disks, Path(trial.logs))
    scenario, executable = SCENARIOS[trial.scenario], Path(trial.executable)
    if scenario.start_share:
        figures = asyncio.run(run_start(trial, machines, Plinth(executable, disks, scenario.has_tls)))
    else:
        figures = asyncio.run(run(trial, machines, SYSTEMS[trial.system](executable, disks)))
    Path(trial.logs, "figures.json").write_text(json.dumps(dataclasses.asdict(figures)))


if __name__ == "__main__":
    main()
