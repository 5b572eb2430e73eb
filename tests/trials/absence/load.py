"""Writers that record each acknowledged write, and the comparison of the cluster with their records."""

import contextlib
import functools
import hashlib
import itertools
import json
import random
import threading
import time
from collections.abc import Iterator
from http.client import HTTPException
from typing import Any
from urllib.parse import urlencode

from harness import Cluster, Response, request, require
from harness.background import beside

VALUE_BYTES = 100_000
LEDGER_WRITERS = 2
LEDGER_PAUSE_SECONDS = 0.04
REQUEST_SECONDS = 10
# A request fails the trial if no gateway has served it for this long.
OUTAGE_SECONDS = 90


class Load:
    """Small transactions that are never overwritten, and large values that cannot be compressed."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._node = 0
        self.ledger: dict[str, int] = {}  # the version of each key
        self.digests: dict[str, bytes] = {}  # of each large value
        self.acknowledged_at: list[float] = []

    def insist(self, method: str, path: str, body: str | bytes | None = None) -> Response:
        """Repeats a request at one gateway after another. A refusal for lack of space fails the trial."""
        deadline = time.monotonic() + OUTAGE_SECONDS
        while True:
            node = self._node
            try:
                response = request(self._cluster.gateway_port + node, method, path, body, timeout=REQUEST_SECONDS)
            except (OSError, HTTPException) as error:
                failure = repr(error)
            else:
                if response.status < 300:
                    return response
                failure = repr(response.body[:300])
                require(response.status != 507 and response.json()["retryable"], f"{method} {path}: {failure}")

            require(time.monotonic() < deadline, f"no gateway serves {method} {path}; the last error is {failure}")
            self._node = (node + 1) % self._cluster.nodes
            time.sleep(0.05)

    def get(self, path: str) -> Any:
        return self.insist("GET", path).json()

    def put_large(self, key: str) -> None:
        value = random.randbytes(VALUE_BYTES)
        self.insist("PUT", f"/v1/keys/{key}", value)
        self.digests[key] = hashlib.sha256(value).digest()

    @contextlib.contextmanager
    def writing(self, bytes_per_second: int) -> Iterator[Any]:
        """Runs the writers during a block, which gets a function that raises their errors."""
        ledger = (functools.partial(self._write_ledger, number) for number in range(LEDGER_WRITERS))
        with beside(functools.partial(self._overwrite, VALUE_BYTES / bytes_per_second), *ledger) as raise_errors:
            yield raise_errors

    def _overwrite(self, pause: float, ending: threading.Event) -> None:
        for key in itertools.cycle(list(self.digests)):
            if ending.wait(pause):
                return
            self.put_large(key)

    def _write_ledger(self, writer: int, ending: threading.Event) -> None:
        for number in itertools.count():
            if ending.wait(LEDGER_PAUSE_SECONDS):
                return
            key = f"ledger/{writer}/{number:08}"
            body = json.dumps({"mutations": [{"set": {"key": key, "value": key}}], "idempotency_id": key})
            self.ledger[key] = int(self.insist("POST", "/v1/transactions", body).json()["version"])
            self.acknowledged_at.append(time.monotonic())

    def longest_pause(self, since: float) -> float:
        """Returns the longest time without an acknowledgement in the ledger, from `since` until now."""
        times = [since, *sorted(at for at in self.acknowledged_at if at > since), time.monotonic()]
        return max(after - before for before, after in itertools.pairwise(times))

    def check(self) -> None:
        """Checks that the cluster has exactly the acknowledged writes. The writers must be stopped."""
        stored: dict[str, int] = {}
        selection = {"prefix": "ledger/"}
        while True:
            page = self.get(f"/v1/keys?{urlencode(selection)}")
            stored |= {item["key"]: int(item["mod_version"]) for item in page["items"]}
            if "cursor" not in page:
                break
            selection["cursor"] = page["cursor"]
        differing = sorted(set(stored.items()) ^ set(self.ledger.items()))
        require(not differing, f"the ledger differs in {len(differing)} entries, such as {differing[:3]}")

        for key, digest in self.digests.items():
            value = self.insist("GET", f"/v1/keys/{key}").body
            require(hashlib.sha256(value).digest() == digest, f"{key} does not have its last acknowledged value")
