"""A user whose lease must stay its own through every step, and must not pass to a later user with its name."""

import json
import secrets

from harness import wait_for

from .cluster import NODES, Cluster

NAME = "worker"
TOKEN = "plinth-" + secrets.token_hex(32)


def wait_for_leases(cluster: Cluster, leases: list[str]) -> None:
    """Waits until every gateway knows the user, and lists exactly these leases as its own."""

    def is_listed(node: int) -> bool:
        response = cluster.request(node, "/v1/leases", token=TOKEN)
        return "code" not in response and [entry["lease"] for entry in response["leases"]] == leases

    wait_for(f"{NAME} owns the leases {leases}", lambda: all(map(is_listed, NODES)))


class User:
    """Is declared in a file, which each release applies again."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.file = cluster.directory / "users.json"
        self.file.with_name("worker-token").write_text(TOKEN)
        self.file.write_text(json.dumps({NAME: {"read": ["jobs/"], "write": ["jobs/"], "token_file": "worker-token"}}))
        self.lease = self.add()

    def apply(self) -> None:
        self.cluster.run("users", "apply", str(self.file), f"--admin-token-file={self.cluster.directory}/admin-token")

    def add(self) -> str:
        """Adds the user, and returns its only lease."""
        self.apply()
        wait_for_leases(self.cluster, [])
        return str(self.cluster.insist(0, "/v1/leases", {"ttl": "2h"}, TOKEN)["lease"])

    def verify(self) -> None:
        self.apply()
        wait_for_leases(self.cluster, [self.lease])

    def replace(self) -> None:
        """Puts a namesake in the user's place, which needs format level 18."""
        self.cluster.run("users", "remove", NAME)
        self.lease = self.add()
