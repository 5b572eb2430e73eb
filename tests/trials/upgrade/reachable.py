"""An open cluster without TLS keeps its anonymous clients through an upgrade, although it listens beyond loopback."""

import socket
from pathlib import Path

from harness import request, require, wait_for
from harness.processes import Command

from .cluster import NODES, Cluster


class ReachableCluster(Cluster):
    def node_command(self, node: int, data: Path) -> Command:
        flags = super().node_command(node, data)
        others = [flag for flag in flags if not str(flag).startswith("--gateway-bind=")]
        public = [f"--gateway-bind=0.0.0.0:{self.gateway_port + node}", f"--advertise={self.host(node)}"]
        return [*others, *public, "--state-reads=anyone"]

    def anonymous_statuses(self) -> set[int]:
        """Reads a key without a token at every gateway."""
        return {request(self.gateway_port + node, "GET", "/v1/keys/key").status for node in NODES}


def upgrade(directory: Path, old: Path, new: Path) -> None:
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        print("the upgrade of a reachable cluster is left out, because it needs a network namespace")
        return

    cluster = ReachableCluster(directory, old)
    try:
        cluster.start_all()
        cluster.run("put", "key", "value")

        cluster.executable = new
        for node in NODES:
            cluster.stop(node)
            cluster.start(node)
            cluster.wait_until_ready()
            require(cluster.anonymous_statuses() == {200}, f"the upgrade of node-{node + 1} has locked clients out")

        # The previous command line always sends a prefix, which the new gateways refuse as empty only after the raise.
        cluster.executable = old
        cluster.run("export", "--format=etcd-snapshot", "-o", str(directory / "snapshot.db"))
        cluster.executable = new

        def asks_for_a_choice() -> bool:
            attempt = cluster.attempt("config", "raise")
            require(attempt.returncode != 0, "the level was raised without a choice")
            return "plinth users disable" in attempt.stderr

        wait_for("the operator is asked whether the cluster stays open", asks_for_a_choice)
        cluster.run("users", "disable")
        wait_for("the format level can be raised", lambda: cluster.attempt("config", "raise").returncode == 0)
        cluster.wait_until_ready()
        require(cluster.anonymous_statuses() == {200}, "raising the level has locked clients out")

        # The control: these reads do notice a closed cluster.
        cluster.run("users", "enable")
        wait_for("every gateway refuses anonymous callers", lambda: cluster.anonymous_statuses() == {401})
        print("an open cluster without TLS has served anonymous clients at every step")
    finally:
        cluster.crash()
