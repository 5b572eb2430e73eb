"""Keeps one node of three away during writes, and lets it return as another one fails. All parameters are defaults.

1. Fills each node's disk to 60 %, so that no second copy fits.
2. Kills the third node. No write may be refused, no node may get a second copy, and memory must level off.
3. Kills the first node, and starts the third. Commits must resume, and the third node must get a current copy.
4. Kills the second node, and starts the first. The third node's copy must then have every acknowledged write.

The disks are file systems in memory. Run it as root in new network and mount namespaces, as `make test-absence` does.
"""

import argparse
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import CheckError, Cluster, Nodes, require, wait_for

from .load import Load

FIRST, SECOND, THIRD = range(3)
FILL = 0.6
# During the absence, the writers overwrite this share of a disk. The logs cannot keep that much beside the data.
OVERWRITTEN = 0.4
NODE_MEMORY_MIB = 512
SAMPLE_SECONDS = 5


class Trial:
    def __init__(self, nodes: Nodes) -> None:
        self.nodes, self.load = nodes, Load(nodes.cluster)

    def used(self, node: int) -> float:
        usage = shutil.disk_usage(self.nodes.disk(node))
        return usage.used / usage.total

    def holders(self) -> list[str]:
        """Returns the nodes that have a copy of the data. Fails if any team has two members on one node."""
        teams = self.load.get("/v1/config")["layout"]["storage_teams"]
        holders = {team["tag"]: [member["service"].split("@")[1] for member in team["members"]] for team in teams}
        require(all(len(set(nodes)) == len(nodes) for nodes in holders.values()), f"copies share a node: {holders}")
        return holders[1]

    def fill(self) -> None:
        print("1. fill")
        with ThreadPoolExecutor(4) as pool:
            while self.used(THIRD) < FILL:
                count = len(self.load.digests)
                list(pool.map(self.load.put_large, (f"large/{count + number:08}" for number in range(40))))
        print(f"   {len(self.load.digests)} large values take {self.used(THIRD):.0%} of each disk")

    def stay_away(self, seconds: float, raise_errors: Callable[[], None]) -> None:
        print("2. the third node stays away")
        began = time.monotonic()
        self.nodes.kill(THIRD)

        fullest, has_copy = 0.0, True
        memory: list[int] = []
        while (elapsed := time.monotonic() - began) < seconds:
            raise_errors()
            fullest = max(fullest, self.used(FIRST), self.used(SECOND))
            memory.append(max(self.nodes.memory(FIRST), self.nodes.memory(SECOND)) >> 20)
            if self.nodes.names[THIRD] not in self.holders() and has_copy:
                print(f"   the logs gave up its backlog after {elapsed:.0f} s, with disks up to {fullest:.0%} full")
                has_copy = False
            time.sleep(SAMPLE_SECONDS)

        third = len(memory) // 3
        peaks = [max(memory[part * third : (part + 1) * third]) for part in range(3)]
        print(f"   fullest disk {fullest:.0%}; a node's peak memory in each third of the time {peaks} MiB")
        print(f"   longest pause {self.load.longest_pause(began):.1f} s")
        require(not has_copy, "the logs still keep all writes for the absent node")
        require(peaks[2] < 1.25 * max(peaks[:2]), "a node's memory keeps growing")

    def swap(self, failing: int, returning: int, raise_errors: Callable[[], None]) -> None:
        """Replaces one running node with another, and waits until commits resume."""
        began = time.monotonic()
        self.nodes.kill(failing)
        self.nodes.start(returning)
        goal = len(self.load.ledger) + 50

        def has_resumed() -> bool:
            raise_errors()
            return len(self.load.ledger) >= goal

        wait_for("commits resume", has_resumed)
        print(f"   commits paused for {self.load.longest_pause(began):.1f} s, including the node's start")

    def await_copy(self, raise_errors: Callable[[], None]) -> None:
        began, fullest = time.monotonic(), 0.0

        def has_copy() -> bool:
            nonlocal fullest
            raise_errors()
            fullest = max(fullest, self.used(THIRD))
            return self.nodes.names[THIRD] in self.holders()

        wait_for("the third node has a copy again", has_copy, 600, interval=0.5)
        print(f"   it had a new copy after {time.monotonic() - began:.0f} s, with its disk up to {fullest:.0%} full")

    def run(self, seconds: float) -> None:
        self.fill()
        rate = OVERWRITTEN * shutil.disk_usage(self.nodes.disk(FIRST)).total / seconds

        with self.load.writing(int(rate)) as raise_errors:
            self.stay_away(seconds, raise_errors)
            print("3. it returns as the first node fails")
            self.swap(FIRST, THIRD, raise_errors)
            self.await_copy(raise_errors)
            print("4. the first node returns as the second fails")
            self.swap(SECOND, FIRST, raise_errors)

        self.load.check()
        print(f"   the ledger of {len(self.load.ledger)} writes holds, and so does every large value")


def main() -> None:
    parser = argparse.ArgumentParser("absence", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("plinth", type=Path, help="the executable")
    parser.add_argument("--minutes", type=float, default=30, help="how long the node stays away")
    parser.add_argument("--disk-mib", type=int, default=2048, help="the size of each node's disk")
    arguments = parser.parse_args()
    if arguments.minutes < 1:
        parser.error("--minutes must be at least 1")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))

    # The nodes' logs stay there after a failure. The disks end with the mount namespace.
    directory = Path(tempfile.mkdtemp(prefix="plinth-absence-"))
    nodes = Nodes(Cluster(arguments.plinth.resolve(), directory / "cluster"), f"--memory={NODE_MEMORY_MIB}MiB")
    disks = [nodes.disk(node) for node in (FIRST, SECOND, THIRD)]
    for disk in disks:
        disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={arguments.disk_mib}m", "disk", disk], check=True)

    try:
        with nodes.up():
            Trial(nodes).run(60 * arguments.minutes)
    except (CheckError, OSError) as error:
        sys.exit(f"FAIL: {error}\nThe nodes' logs are in {directory}.")
    subprocess.run(["umount", *disks], check=True)
    shutil.rmtree(directory)
    print("PASS")


if __name__ == "__main__":
    main()
