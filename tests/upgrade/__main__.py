"""Upgrades three nodes one after the other under load, and checks that nothing acknowledged is lost or applied twice.

The previous release founds the cluster, splits a shard and starts a backup. Both releases then run side by side, the
format level is raised, and all processes are killed. Finally the backup that both have written is restored.
"""

import argparse
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from harness import CheckError, require, wait_for

from .cluster import NODES, Cluster
from .load import PREFIXES, Load, differences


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


def roll(cluster: Cluster, load: Load, new: Path) -> None:
    old_level = level(cluster)
    cluster.executable = new

    for node in NODES:
        cluster.stop(node)
        load.advance()
        cluster.start(node)
        cluster.wait_until_ready()
        load.advance()
        if node != NODES[-1]:
            early = cluster.attempt("config", "raise", str(old_level + 1))
            require(early.returncode != 0, "the format level was raised beside a node of the previous release")
        require(level(cluster) == old_level, "the format level has changed by itself")
        print(f"node-{node + 1} runs the new release")

    # A node reports the level of its workers some moments after they have started.
    wait_for("the format level can be raised", lambda: cluster.attempt("config", "raise").returncode == 0)
    load.advance()
    print(f"the format level was {old_level}, and is {level(cluster)}")


def upgrade(cluster: Cluster, new: Path, backup: str) -> dict[str, str]:
    """Returns the ledger, all of which is in the backup."""
    cluster.start_all()
    cluster.run("shards", "split", PREFIXES[1])
    cluster.wait_until_ready()
    cluster.run("backup", "start", backup)
    wait_for_backup(cluster, 0)

    load = Load(cluster)
    try:
        load.advance()
        roll(cluster, load, new)
        cluster.crash()
        cluster.start_all()
        load.advance()
        ledger = load.finish()
    finally:
        load.ending.set()

    compare(cluster, ledger, "the upgraded cluster")
    wait_for_backup(cluster, max(map(int, ledger.values())))
    return ledger


def restore(cluster: Cluster, ledger: dict[str, str]) -> None:
    cluster.start_all()
    compare(cluster, ledger, "the restored cluster")

    # The control: the comparison must notice a loss.
    key = PREFIXES[0] + next(iter(ledger))
    cluster.run("delete", key)
    require(differences(cluster, ledger) == [f"{key} is lost"], "the comparison has missed a deleted key")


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
        ledger = upgrade(cluster, new, backup)
        cluster.crash()
        cluster = Cluster(work / "restored", new, f"--from={backup}")
        restore(cluster, ledger)
    except CheckError as error:
        sys.exit(f"FAILED: {error}\nthe data and logs are in {work}")
    finally:
        cluster.crash()
    shutil.rmtree(work)


if __name__ == "__main__":
    main()
