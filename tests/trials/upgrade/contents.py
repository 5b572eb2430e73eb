"""Data that each release leaves for the other: large values, history, leases, shards and parameters."""

import os
from pathlib import Path
from typing import Any

from harness import require, wait_for

from .cluster import NODES, Cluster
from .load import TRANSACTIONS

# Together these exceed RocksDB's write buffer, so each release writes table files, and blob files if it has them.
LARGE_VALUES = 40
LARGE_BYTES = 500_000
KEYS = [f"{kind}/{number:02}" for kind in ("large", "small") for number in range(LARGE_VALUES)]


def read(cluster: Cluster, key: str, version: str | None = None, node: int = 0) -> str | None:
    at = f"&at={version}" if version else ""
    items = cluster.insist(node, f"/v1/keys?prefix={key}{at}")["items"]
    return str(items[0]["value"]) if items else None


def verify_values(cluster: Cluster, values: dict[str, str], version: str | None = None) -> None:
    for number, key in enumerate(KEYS):
        found = read(cluster, key, version, number % len(NODES))
        require(found == values.get(key), f"{key} is wrong at version {version or 'latest'}")


class Contents:
    """A model of the keys at the end of each round of changes."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.values: dict[str, str] = {}
        self.history: dict[str, dict[str, str]] = {}  # by version
        self.changes: list[tuple[str, str, str | None]] = []  # of the small keys: version, key and value
        self.lease: str | None = None
        self.commits = 0
        self.history_ms = 3_600_000

        # A node that is slow to restart must keep its storage.
        cluster.run("config", "set", f"history_ms={self.history_ms}", "storage_lost_ms=600000")
        cluster.wait_until_ready()
        self.first_version = self.commit({"set": {"key": "first", "value": ""}})
        self.stores = self.read_manifests()

    def read_manifests(self) -> dict[Path, str]:
        return {path: path.read_text() for path in self.cluster.directory.glob("node-*/storage-*/manifest.json")}

    def commit(self, *mutations: dict[str, Any]) -> str:
        self.commits += 1
        body = {"mutations": mutations, "idempotency_id": f"contents-{self.commits}"}
        return str(self.cluster.insist(self.commits % len(NODES), TRANSACTIONS, body)["version"])

    def change(self) -> None:
        """Overwrites most keys, deletes some, and leaves the rest as an earlier round wrote them."""
        turn = len(self.history)
        for number, key in enumerate(KEYS):
            is_large = key.startswith("large/")
            if key in self.values and number % 20 == turn:
                continue
            if key in self.values and number % 20 == 10 + turn:
                del self.values[key]
                version = self.commit({"clear": {"key": key}})
            else:
                self.values[key] = os.urandom(LARGE_BYTES // 2 if is_large else 8).hex()
                version = self.commit({"set": {"key": key, "value": self.values[key]}})
            if not is_large:
                self.changes.append((version, key, self.values.get(key)))
        self.history[version] = dict(self.values)

        self.replace_lease()

        # The children of a split inherit the history. The parameter's change goes through Raft and a recovery.
        self.cluster.run("shards", "split", f"small/{5 + 7 * turn:02}")
        self.history_ms += 1
        self.cluster.run("config", "set", f"history_ms={self.history_ms}")
        self.cluster.wait_until_ready()

    def replace_lease(self) -> None:
        """Ends the lease of the last round, and leaves one with an attached and a detached key."""
        self.commit({"set": {"key": "expiring", "value": "1", "ttl": "1s"}})
        wait_for("a key with a TTL expires", lambda: read(self.cluster, "expiring") is None)

        if self.lease:
            self.cluster.run("lease", "revoke", self.lease)
            require(read(self.cluster, "attached") is None, "a key has outlived its lease")
            require(read(self.cluster, "detached") == "2", "a lease has removed a key that no longer had it")

        self.lease = self.cluster.run("lease", "grant", "2h").strip()
        self.commit(*({"set": {"key": key, "value": "1", "lease": self.lease}} for key in ("attached", "detached")))
        self.commit({"set": {"key": "detached", "value": "2"}})

    def replay(self) -> list[tuple[str, str, str | None]]:
        changes: list[tuple[str, str, str | None]] = []
        after = self.first_version

        def has_caught_up() -> bool:
            nonlocal after
            page = self.cluster.insist(0, f"/v1/keys?prefix=small/&watch&wait=1s&after={after}")
            changes.extend((change["version"], change["key"], change["value"]) for change in page["changes"])
            after = page["version"]
            return int(after) >= int(self.changes[-1][0])

        wait_for("a watch reaches the last change", has_caught_up)
        return changes

    def verify(self) -> None:
        verify_values(self.cluster, self.values)
        for version, values in self.history.items():
            verify_values(self.cluster, values, version)
        require(self.replay() == self.changes, "a watch from the first version has the wrong changes")
        require(read(self.cluster, "attached") == "1", "a lease has ended early")
        parameters = self.cluster.insist(0, "/v1/config")["parameters"]
        require(int(parameters["history_ms"]) == self.history_ms, f"a parameter was lost: {parameters}")

        # A storage that cannot read its directory is rebuilt from the others, which would hide the failure.
        self.cluster.run("check")
        require(self.stores and self.stores.items() <= self.read_manifests().items(), "a storage was replaced")
