"""Three machines, each a network namespace and a cgroup, and the faults that they can have.

The trial's own network namespace is the client's machine, and routes between the others. It has no way out.
"""

import contextlib
import functools
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from harness import require, spawn, wait_for
from harness.processes import Command

NODES = range(3)
HOSTS = [f"10.79.{node}.2" for node in NODES]

CGROUP_V1 = Path("/sys/fs/cgroup/cpu")
IS_CGROUP_V1 = (CGROUP_V1 / "cpu.shares").exists()


def run(*command: str | Path, script: str = "") -> None:
    result = subprocess.run(command, input=script, capture_output=True, text=True)
    require(result.returncode == 0, f"`{' '.join(map(str, command))}` failed: {result.stderr}")


@contextlib.contextmanager
def cgroups() -> Iterator[Path]:
    """Yields a new cgroup with a child for each node and one for the clients. Their processes must end in the block."""
    root = (CGROUP_V1 if IS_CGROUP_V1 else CGROUP_V1.parent) / f"plinth-bench-{os.getpid()}"
    children = [root / str(name) for name in ("clients", *NODES)]

    def remove(group: Path) -> bool:
        if group.exists():
            group.rmdir()
        return True

    try:
        root.mkdir()
        if not IS_CGROUP_V1:
            (root / "cgroup.subtree_control").write_text("+cpu")
        for child in children:
            child.mkdir()

        # Other programs must not delay the nodes, nor the nodes the clients.
        for group in root, root / "clients":
            (group / ("cpu.shares" if IS_CGROUP_V1 else "cpu.weight")).write_text("10000" if IS_CGROUP_V1 else "1000")
        yield root
    finally:
        for group in *children, root:
            wait_for(f"{group} becomes empty", functools.partial(remove, group), seconds=30, ignoring=(OSError,))


class Machines:
    """Must be created in new network, mount and process namespaces. Everything ends with those."""

    def __init__(self, cgroup: Path, disks: Path, logs: Path) -> None:
        self._cgroup, self._disks, self._logs = cgroup, disks, logs
        self.killed: set[int] = set()  # the nodes that are down
        (cgroup / "clients/cgroup.procs").write_text("0")

        # A real disk's stalls would be a second fault.
        run("mount", "-t", "tmpfs", "-o", "size=6g", "disks", disks)
        run("ip", "link", "set", "lo", "up")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        for node in NODES:
            self._connect(node)

    def _connect(self, node: int) -> None:
        network, router = self._network(node), f"10.79.{node}.1"
        network.touch()
        run("unshare", f"--net={network}", "true")

        outside = f"""link add node{node} type veth peer name eth0 netns {network}
            address add {router}/24 dev node{node}
            link set node{node} up
            """
        inside = f"""link set lo up
            address add {HOSTS[node]}/24 dev eth0
            link set eth0 up
            route add 10.79.0.0/16 via {router}
            """
        run("ip", "-batch", "-", script=outside)
        run("nsenter", f"--net={network}", "ip", "-batch", "-", script=inside)

    def _network(self, node: int) -> Path:
        return self._disks / f"network-{node}"

    def start(self, node: int, command: Command) -> None:
        join_cgroup = ["sh", "-c", 'echo 0 >"$0" && exec "$@"', str(self._cgroup / f"{node}/cgroup.procs")]
        wrapped = [*join_cgroup, "nsenter", f"--net={self._network(node)}", *command]
        spawn(wrapped, self._logs / f"node-{node + 1}.log", {"PATH": os.environ["PATH"]})
        self.killed.discard(node)

    def freeze(self, node: int) -> None:
        # A process may have forked during the first pass.
        for _ in range(2):
            self._signal(node, signal.SIGSTOP)

    def kill(self, node: int) -> None:
        # No process of a machine that loses power reacts to the end of another.
        self.freeze(node)
        self._signal(node, signal.SIGKILL)
        self.killed.add(node)

    def _signal(self, node: int, number: signal.Signals) -> None:
        for pid in map(int, (self._cgroup / f"{node}/cgroup.procs").read_text().split()):
            # 0 stands for a process of another namespace, and would signal our own group.
            if pid:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

    def limit_processor(self, node: int, share: float | None, period_ms: int = 100) -> None:
        """Gives a node a share of one processor in each period, or lifts the limit."""
        group, period = self._cgroup / str(node), period_ms * 1000
        quota = share and int(share * period)
        if IS_CGROUP_V1:
            (group / "cpu.cfs_period_us").write_text(str(period))
            (group / "cpu.cfs_quota_us").write_text(str(quota or -1))
        else:
            (group / "cpu.max").write_text(f"{quota or 'max'} {period}")

    def drop_packets(self, *matches: str) -> None:
        """Drops only the packets between nodes that match, in nft's syntax. The client still reaches every node."""
        rules = "".join(f"add rule ip faults links {match} drop\n" for match in matches)
        chain = "add chain ip faults links { type filter hook forward priority 0 ; }"
        run("nft", "-f", "-", script=f"add table ip faults\n{chain}\nflush chain ip faults links\n{rules}")

    def repair(self) -> None:
        """Ends every fault, except that killed nodes stay down."""
        self.drop_packets()
        for node in NODES:
            self.limit_processor(node, None)
            self._signal(node, signal.SIGCONT)


def sent_by(node: int) -> str:
    return f"iifname node{node}"


def sent_to(node: int) -> str:
    return f"oifname node{node}"
