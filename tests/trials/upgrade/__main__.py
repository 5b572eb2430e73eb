"""Upgrades three nodes one after the other under load, rolls them back, and upgrades them again.

The previous release founds the cluster and starts a backup. Each release must read all that the other has stored, and
nothing acknowledged may be lost or applied twice. Then the format level is raised, after which the previous release
must refuse the data and leave it intact. Each release also restores the backup that both have written.

Two shorter trials follow, in the modules `reachable` and `refusals`.
"""

import argparse
import shutil
import signal
import sys
import tempfile
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from harness import CheckError, require, wait_for

from . import majority, reachable, refusals
from .cluster import NODES, Cluster
from .contents import Contents, verify_values
from .load import PREFIXES, TRANSACTIONS, Load, differences, transaction
from .users import User, wait_for_leases


@dataclass
class Backup:
    """A copy of the backup, the release that must restore it, and the expected contents."""

    directory: Path
    reader: Path
    ledger: dict[str, str]
    values: dict[str, str]
    lease: str


def level(cluster: Cluster) -> int:
    return int(cluster.insist(0, "/v1/config")["format_level"])


def wait_for_backup(cluster: Cluster, version: int) -> None:
    def has_version() -> bool:
        latest = (cluster.insist(0, "/v1/backup")["continuous"] or {}).get("latest")
        return latest is not None and int(latest["version"]) >= version

    wait_for(f"the backup reaches version {version}", has_version)


def compare(cluster: Cluster, ledger: dict[str, str], what: str) -> None:
    found = differences(cluster, ledger)
    require(not found, f"{what} has {len(found)} differences: {'; '.join(found[:10])}")
    print(f"{what} has all {len(ledger)} acknowledged transactions, each once")


def check_findings(cluster: Cluster, absent: int) -> None:
    """Each remaining gateway must blame the absent node alone, whichever releases it and the director run."""
    findings: list[dict[str, Any]] = []

    def blames_absent_node(node: int) -> bool:
        findings[:] = cluster.insist(node, "/v1/status")["findings"]
        return {name for finding in findings for name in finding.get("nodes", [])} == {cluster.names[absent]}

    for node in set(NODES) - {absent}:
        try:
            wait_for(f"{cluster.names[node]} blames only {cluster.names[absent]}", partial(blames_absent_node, node))
        except CheckError:
            print(f"the last findings were {findings}")
            raise


def roll(cluster: Cluster, load: Load, executable: Path, name: str, killed: int) -> None:
    """Moves each node to another release. One is killed, so that the other release replays its logs."""
    old_level = level(cluster)
    cluster.executable = executable

    for node in NODES:
        if node == killed:
            cluster.kill(node)
        else:
            cluster.stop(node)
        load.advance()
        check_findings(cluster, node)
        cluster.start(node)
        cluster.wait_until_ready()
        load.advance()

        if node != NODES[-1]:
            early = cluster.attempt("config", "raise", str(old_level + 1))
            require(early.returncode != 0, "the format level was raised beside a node of the previous release")
        require(level(cluster) == old_level, "the format level has changed by itself")
        print(f"node-{node + 1} runs the {name} release")


def raise_level(cluster: Cluster, load: Load) -> None:
    old_level = level(cluster)

    # A node reports the level of its workers some moments after they have started.
    wait_for("the format level can be raised", lambda: cluster.attempt("config", "raise").returncode == 0)
    require(level(cluster) > old_level, "the previous release already has the newest format level")

    load.advance()
    cluster.wait_until_ready()
    print(f"the format level is raised to {level(cluster)}")


def check_refusal(cluster: Cluster, old: Path) -> None:
    """Starts the previous release on the data of a raised level, and then the new one again."""
    new = cluster.executable
    cluster.crash()
    cluster.executable = old
    for node in NODES:
        cluster.start(node)

    def is_refused(name: str) -> bool:
        logs = (cluster.directory / name).glob("*.log")
        return any("run a newer release" in log.read_text(errors="replace") for log in logs)

    wait_for("every node asks for a newer release", lambda: all(map(is_refused, cluster.names)))
    for node in NODES:
        response = cluster.request(node, TRANSACTIONS, transaction("refused"))
        require("code" in response, f"the previous release has committed at the raised level: {response}")
    print("the previous release refuses the raised level")

    cluster.crash()
    cluster.executable = new
    cluster.start_all()


def upgrade(cluster: Cluster, new: Path, backup: str) -> list[Backup]:
    """Returns the backup as it was before the level was raised, and at the end."""
    old = Path(cluster.executable)
    cluster.start_all()
    cluster.run("shards", "split", PREFIXES[1])
    cluster.wait_until_ready()
    cluster.run("backup", "start", backup)
    wait_for_backup(cluster, 0)
    contents, user = Contents(cluster), User(cluster)

    load = Load(cluster)
    try:
        contents.change()
        # Each pass kills another node. One that dies three times within minutes is kept out of commits for 120 s.
        for executable, name, killed in (new, "new", 1), (old, "previous", 2), (new, "new", 0):
            roll(cluster, load, executable, name, killed)
            contents.verify()
            user.verify()
            contents.change()
        early = back_up(cluster, load, contents, user, old, backup)

        load.start()
        raise_level(cluster, load)
        majority.freeze_follower(cluster, load)
        user.verify()
        user.replace()
        contents.change()

        check_refusal(cluster, old)
        load.advance()
        contents.verify()
        user.verify()
        return [early, back_up(cluster, load, contents, user, new, backup)]
    finally:
        load.ending.set()


def back_up(cluster: Cluster, load: Load, contents: Contents, user: User, reader: Path, backup: str) -> Backup:
    """Ends the load, and copies the backup once it has every commit. All nodes restart, so that the copy is whole."""
    load.advance()
    ledger = load.finish()
    compare(cluster, ledger, "the cluster")
    wait_for_backup(cluster, max(map(int, ledger.values())))

    copy = cluster.directory.with_name(f"backup-{len(ledger)}")
    cluster.crash()
    shutil.copytree(backup.removeprefix("file://"), copy)
    cluster.start_all()
    return Backup(copy, reader, ledger, dict(contents.values), user.lease)


def restore(cluster: Cluster, backup: Backup) -> None:
    cluster.start_all()
    compare(cluster, backup.ledger, f"the cluster that {backup.reader} has restored")
    verify_values(cluster, backup.values)
    wait_for_leases(cluster, [backup.lease])

    # The control: the comparison must notice a loss.
    key = PREFIXES[0] + next(iter(backup.ledger))
    cluster.run("delete", key)
    require(differences(cluster, backup.ledger) == [f"{key} is lost"], "the comparison has missed a deleted key")


def main() -> None:
    parser = argparse.ArgumentParser(prog="upgrade", description=__doc__)
    parser.add_argument("old", type=Path, help="the executable of the previous release")
    parser.add_argument("new", type=Path, help="the executable of this release")
    arguments = parser.parse_args()
    old, new = arguments.old.resolve(), arguments.new.resolve()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("the test was ended"))
    work = Path(tempfile.mkdtemp(prefix="plinth-upgrade-"))
    backup = f"file://{work}/backup"
    cluster = Cluster(work / "original", old)
    try:
        for copy in upgrade(cluster, new, backup):
            cluster.crash()
            cluster = Cluster(work / f"restored-{copy.directory.name}", copy.reader, f"--from=file://{copy.directory}")
            # The previous release needs no permission to found a cluster, and ignores this one.
            cluster.prepare(cluster.directory / cluster.names[0], new)
            restore(cluster, copy)
        cluster.crash()
        reachable.upgrade(work / "reachable", old, new)
        refusals.upgrade(work / "refusals", old, new)
    except CheckError as error:
        sys.exit(f"FAILED: {error}\nthe data and logs are in {work}")
    finally:
        cluster.crash()
    shutil.rmtree(work)


if __name__ == "__main__":
    main()
