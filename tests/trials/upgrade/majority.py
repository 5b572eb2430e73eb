"""An upgraded cluster commits on a majority of its logs."""

from typing import Any

from harness import require, wait_for

from .cluster import NODES, Cluster
from .load import Load


def layout(cluster: Cluster, node: int = 0) -> dict[str, Any]:
    return dict(cluster.insist(node, "/v1/config")["layout"])


def find_follower(cluster: Cluster, current: dict[str, Any]) -> int:
    """Returns a node on which the epoch has only a log and a storage, if possible without Raft's leader."""
    resolvers = [resolver["service"] for resolver in current["resolvers"]]
    needed = [current["director"], current["sequencer"], *current["commit_proxies"], *resolvers]
    leader = cluster.insist(0, "/v1/status")["coordinator"]["leader"]

    def runs(node: int, service: str) -> bool:
        return service.endswith(f"@{cluster.names[node]}")

    followers = [node for node in NODES if not any(runs(node, service) for service in needed)]
    require(followers, f"every node has one of {needed}")
    return min(followers, key=lambda node: runs(node, leader))


def freeze_follower(cluster: Cluster, load: Load) -> None:
    """Commits must continue in the same epoch, and the follower's log must catch up within it."""
    before = layout(cluster)
    follower = find_follower(cluster, before)
    witness, name = (follower + 1) % len(NODES), cluster.names[follower]

    def is_log_given_up() -> bool:
        director = cluster.insist(witness, "/v1/status")["director"] or {}
        return any(f"@{name} lacks recent commits: it makes no progress" in it for it in director.get("degraded", []))

    def require_same_epoch(when: str) -> None:
        epoch = cluster.insist(witness, "/v1/status")["epoch"]
        require(epoch == before["epoch"], f"epoch {before['epoch']} has ended {when}, and the latest is {epoch}")

    with cluster.frozen(follower):
        load.advance()
        require_same_epoch(f"after {name} froze")

        wait_for(f"the director gives up the log of {name}", is_log_given_up)
        load.advance()
        require_same_epoch(f"while {name} was frozen")

    # A cluster is only degraded while one of its logs is behind.
    cluster.wait_until_ready()
    load.advance()
    require_same_epoch(f"after {name} resumed")
    print(f"{name} was frozen, and has caught up within the epoch")
