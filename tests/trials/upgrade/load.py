"""Writers that keep a ledger of what the cluster has acknowledged, and the comparison with that ledger."""

import base64
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import quote

from harness import require, wait_for

from .cluster import NODES, Cluster

TRANSACTIONS = "/v1/transactions"
# The test puts a shard boundary between these, so every transaction writes to two shards.
PREFIXES = ("left/", "right/")
COUNTER = "count"


def transaction(name: str) -> dict[str, Any]:
    sets = [{"set": {"key": prefix + name, "value": name}} for prefix in PREFIXES]
    return {"mutations": [*sets, {"add": {"key": COUNTER, "operand": 1}}], "idempotency_id": name}


class Load:
    """One writer for each gateway. Each retries a transaction until it is acknowledged, so no outcome stays unknown."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        # The version of each acknowledged transaction, for each writer.
        self.ledgers: list[dict[str, str]] = [{} for _ in NODES]
        self.ending = threading.Event()
        self.pool = ThreadPoolExecutor(len(NODES))
        self.start()

    def start(self) -> None:
        """Starts the writers, or lets them continue after `finish`."""
        self.ending.clear()
        self.writers = [self.pool.submit(self.write, node) for node in NODES]

    def write(self, node: int) -> None:
        for number in itertools.count(len(self.ledgers[node])):
            name = f"{node}-{number:06}"
            # Retries go to the other gateways too, which may run the other release.
            for gateway in itertools.islice(itertools.cycle(NODES), node, None):
                if self.ending.is_set() and not self.cluster.foremen:
                    return
                response = self.cluster.request(gateway, TRANSACTIONS, transaction(name))
                if "code" not in response:
                    break
                require(response.get("retryable"), f"the write of {name} was refused: {response}")
                time.sleep(0.05)
            self.ledgers[node][name] = response["version"]
            read = self.cluster.request((gateway + 1) % len(NODES), f"/v1/keys/{PREFIXES[0]}{name}")
            require(read.get("value") == name or read.get("retryable"), f"a read after writing {name} gave {read}")
            if self.ending.wait(0.02):
                return

    def advance(self, commits: int = 50) -> None:
        """Waits until each writer has made so many more commits."""
        goals = [len(ledger) + commits for ledger in self.ledgers]

        def has_advanced() -> bool:
            for writer in self.writers:
                if writer.done():
                    writer.result()
            return all(len(ledger) >= goal for ledger, goal in zip(self.ledgers, goals, strict=True))

        wait_for("each writer makes more commits", has_advanced)

    def finish(self) -> dict[str, str]:
        """Lets each writer complete its transaction, and returns the ledger."""
        self.ending.set()
        wait_for("each writer finishes", lambda: all(writer.done() for writer in self.writers))
        for writer in self.writers:
            writer.result()
        return {name: version for ledger in self.ledgers for name, version in ledger.items()}


def read_prefix(cluster: Cluster, node: int, prefix: str) -> dict[str, str]:
    found: dict[str, str] = {}
    start, end = prefix, prefix[:-1] + "0"
    while items := cluster.insist(node, f"/v1/keys?from={quote(start)}&to={quote(end)}")["items"]:
        found.update((item["key"].removeprefix(prefix), item["value"]) for item in items)
        start = items[-1]["key"] + "\0"
    return found


def differences(cluster: Cluster, ledger: dict[str, str]) -> list[str]:
    """Returns how the cluster differs from the ledger."""
    found = []
    # A repeated transaction must return its first version, and leave the counter alone.
    for node, name in zip(itertools.cycle(NODES), list(ledger)[::10], strict=False):
        version = cluster.insist(node, TRANSACTIONS, transaction(name))["version"]
        if version != ledger[name]:
            found.append(f"{name} committed at version {ledger[name]}, and again at {version}")
    for node, prefix in itertools.product(NODES, PREFIXES):
        stored = read_prefix(cluster, node, prefix)
        found += [f"{prefix}{name} is lost" for name in ledger if stored.get(name) != name]
        found += [f"{prefix}{name} was never written" for name in stored.keys() - ledger.keys()]
    counter = cluster.insist(0, f"/v1/keys/{COUNTER}")["value"]
    count = int.from_bytes(counter.encode() if isinstance(counter, str) else base64.b64decode(counter["b64"]), "little")
    if count != len(ledger):
        found.append(f"{len(ledger)} transactions were counted as {count}")
    return sorted(set(found))
