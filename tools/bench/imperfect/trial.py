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

from harness import CheckError, require

from .figures import Figures
from .ledger import Ledger
from .machines import NODES, Machines, cgroups
from .scenarios import ROLES, SCENARIOS, Stage
from .systems import ENDPOINTS, SYSTEMS, Plinth, System, retry

# The time that a trial may take beyond its fault, in seconds.
SPARE_SECONDS = 300
WARM_UP_SECONDS = 0.5
# The time before the fault in which the healthy median is measured.
HEALTHY_SECONDS = 2
# How long the cluster may take to become whole after the repair, if the row has a target for that, and otherwise.
RETURN_SECONDS, SHORT_RETURN_SECONDS = 60, 5
# Frequent requests for the status would disturb the puts.
STATUS_PAUSE = 0.5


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
    return Stage(machines, system, victims, entry, trial.seconds)


async def bring_back(machines: Machines, system: System, seconds: float) -> bool:
    """Ends every fault, and restarts killed nodes. Returns true if every node takes part again within the time."""
    await asyncio.to_thread(machines.repair)
    for node in sorted(machines.killed):
        machines.start(node, system.command(node))

    try:
        await retry(system.require_whole, seconds, STATUS_PAUSE)
    except (OSError, CheckError):
        return False

    # A cluster that has not noticed the fault is whole at once, although its node still has a backlog to work off.
    await asyncio.sleep(1)
    return True


async def run(trial: Trial, machines: Machines, system: System) -> Figures:
    scenario, stage = SCENARIOS[trial.scenario], await set_stage(trial, machines, system)
    await scenario.prepare(stage)

    async with asyncio.TaskGroup() as tasks:
        ledger = Ledger(ENDPOINTS[stage.entry], tasks, scenario.value_bytes)
        await ledger.start(scenario.puts_per_second)
        await asyncio.sleep(WARM_UP_SECONDS)
        first_term = await retry(lambda: system.term(stage.entry))
        healthy = time.monotonic()
        await asyncio.sleep(HEALTHY_SECONDS)

        began = time.monotonic()
        await asyncio.gather(scenario.fault(stage), asyncio.sleep(trial.seconds))
        ended = time.monotonic()
        await ledger.settle(ended)

        # The return may cause a recovery of its own, so count them first.
        recoveries = await retry(lambda: system.term(stage.entry)) - first_term
        require(recoveries >= 0, "the epoch or term has gone back")

        repaired = time.monotonic()
        limit = RETURN_SECONDS if scenario.targets.awaits_return else SHORT_RETURN_SECONDS
        is_whole = await bring_back(machines, system, limit)
        returned = time.monotonic()
        await ledger.stop()
        violations = await ledger.audit(ENDPOINTS)

    figures = ledger.figures(began, ended)
    figures.healthy_put_p50 = ledger.figures(healthy, began).put_p50
    figures.return_pause = ledger.figures(repaired, returned).pause if is_whole else None
    figures.recoveries, figures.violations = recoveries, violations
    figures.goodput, figures.lock_gap = stage.goodput, stage.lock_gap
    figures.notes += stage.notes + [f"not whole {limit} s after the repair"] * (not is_whole)
    return figures


async def run_start(trial: Trial, machines: Machines, system: System) -> Figures:
    """Starts the cluster on limited nodes, and measures the time until a put succeeds. That put begins the ledger."""
    scenario, began = SCENARIOS[trial.scenario], time.monotonic()
    for node in NODES:
        machines.limit_processor(node, scenario.start_share)
        machines.start(node, system.command(node))

    async with asyncio.TaskGroup() as tasks:
        ledger = Ledger(ENDPOINTS[0], tasks, scenario.value_bytes)
        try:
            # Frequent attempts would use up the node's share.
            await ledger.put_first(trial.seconds, pause=1)
            outcome = "first commit"
        except CheckError as error:
            outcome = f"no commit ({error})"
        seconds = time.monotonic() - began

        # Without the limit, the status arrives before further epochs can begin.
        machines.repair()
        epochs = await retry(lambda: system.term(0))

        await ledger.start(scenario.puts_per_second)
        await bring_back(machines, system, SHORT_RETURN_SECONDS)
        await ledger.stop()
        violations = await ledger.audit(ENDPOINTS)

    notes = [f"{outcome} after {seconds:.1f} s, in epoch {epochs}"]
    return Figures(first_commit=seconds, epochs=epochs, violations=violations, notes=notes)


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
