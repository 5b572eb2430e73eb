"""A node refuses a rolling upgrade that this release does not support, names the remedy, and leaves its data alone."""

import hashlib
import json
import shutil
from pathlib import Path

from harness import require, wait_for

from .cluster import Cluster

# The previous release founds clusters only at its newest format level.
GOLDEN = Path(__file__).resolve().parents[2] / "processes/golden/level-22.tar.gz"
UPGRADED, WITNESS = 0, 1


class GoldenCluster(Cluster):
    """The cluster in GOLDEN, which is unpacked into the directory `parent`."""

    def __init__(self, parent: Path, executable: Path) -> None:
        super().__init__(parent / "cluster", executable)
        self.values: dict[str, str | None] = json.loads((parent / "expected.json").read_text())["values"]

    def init(self, *_flags: str) -> None:
        shutil.unpack_archive(GOLDEN, self.directory.parent)

    def level(self) -> int:
        return int(self.insist(WITNESS, "/v1/config")["format_level"])

    def wait_for_command(self, *arguments: str) -> None:
        wait_for(f"`plinth {' '.join(arguments)}` succeeds", lambda: self.attempt(*arguments).returncode == 0)


def digests(node_directory: Path) -> dict[Path, str]:
    """Returns a hash of each file of the node's workers, which have one directory each."""
    files = (file for file in node_directory.glob("*/**/*") if file.is_file())
    return {file: hashlib.sha256(file.read_bytes()).hexdigest() for file in files}


def start_with(cluster: GoldenCluster, executable: Path) -> None:
    """Starts the upgraded node. Commands keep their executable."""
    commands, cluster.executable = cluster.executable, executable
    cluster.start(UPGRADED)
    cluster.executable = commands


def stop(cluster: GoldenCluster) -> None:
    """Stops the upgraded node, and waits until the others serve without it."""
    cluster.stop(UPGRADED)
    cluster.wait_for_command("put", "probe", "value")


def check_refused(cluster: GoldenCluster, new: Path, remedy: str) -> None:
    """Restarts one node with the new release, which must exit, and then with the previous one again."""
    data = cluster.directory / cluster.names[UPGRADED]
    log = data.with_suffix(".log")
    stop(cluster)
    before, logged = digests(data), log.stat().st_size
    require(before, f"{data} has no data")

    start_with(cluster, new)
    foreman = cluster.foremen[UPGRADED]
    wait_for("the new release refuses to start", lambda: foreman.poll() is not None)
    output = log.read_bytes()[logged:].decode(errors="replace")
    require(foreman.returncode == 1 and remedy in output, f"the node has exited with {foreman.returncode}: {output}")
    require(digests(data) == before, "the node has changed its data before it refused")

    cluster.start(UPGRADED)
    cluster.wait_until_ready()
    print(f"the new release refuses to join, and names `{remedy}`")


def check_accepted(cluster: GoldenCluster, new: Path) -> None:
    """Restarts the same node with the new release, reads the old keys through it, and rolls it back."""
    stop(cluster)
    start_with(cluster, new)
    cluster.wait_until_ready()

    for key, value in cluster.values.items():
        if value is not None:
            found = cluster.insist(UPGRADED, f"/v1/keys/{key}")["value"]
            require(found == value, f"the upgraded node reads another value of {key}")

    stop(cluster)
    cluster.start(UPGRADED)
    cluster.wait_until_ready()
    print("the same upgrade succeeds after the remedy")


def upgrade(directory: Path, old: Path, new: Path) -> None:
    cluster = GoldenCluster(directory, old)
    try:
        cluster.start_all()
        check_refused(cluster, new, "plinth config raise")
        require(cluster.level() == 22, "the format level has changed by itself")

        # A node reports the level of its workers some moments after they have started.
        cluster.wait_for_command("config", "raise")
        cluster.wait_until_ready()
        require(cluster.level() == 27, f"the previous release has raised the level to {cluster.level()}")
        check_accepted(cluster, new)

        cluster.run("config", "set", "legacy_versionstamps=1")
        check_refused(cluster, new, "legacy_versionstamps")
        cluster.run("config", "set", "legacy_versionstamps=0")
        check_accepted(cluster, new)
    finally:
        cluster.crash()
