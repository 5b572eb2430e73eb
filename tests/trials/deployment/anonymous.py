"""A client without a token that keeps writing to every pod of tools/trials/kubernetes, ready or not."""

import contextlib
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

from harness import exchange, require, wait_for

from .load import LEDGER_PREFIX

# The node's network plugin keeps a file for each pod, named by its address, from before the pod's containers start.
ADDRESSES = Path("/var/lib/cni/networks/pods")
INTERVAL_SECONDS = 0.1
TIMEOUT_SECONDS = 1


@contextlib.contextmanager
def requiring_closed(replicas: int) -> Iterator[None]:
    """Requires that no write succeeds during a block, and that all nodes demand a token after it."""
    # An install may generate its authority during the block.
    tls = ssl.create_default_context()
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    has_ended = threading.Event()

    def keep_writing() -> None:
        while not has_ended.wait(INTERVAL_SECONDS):
            require(all(status >= 400 for status in write_to_pods(tls)), "a pod has accepted a write without a token")

    with ThreadPoolExecutor() as executor:
        writer = executor.submit(keep_writing)
        try:
            yield
        finally:
            has_ended.set()
            writer.result()

    wait_for("every node demands a token", lambda: write_to_pods(tls) == [401] * replicas, interval=1)


def write_to_pods(tls: ssl.SSLContext) -> list[int]:
    """Returns the status from each pod that responds. A write that commits too late for that spoils the ledger."""
    statuses = []
    for file in ADDRESSES.glob("[0-9a-f]*"):
        connection = HTTPSConnection(file.name, 4000, timeout=TIMEOUT_SECONDS, context=tls)
        with contextlib.suppress(OSError, HTTPException), contextlib.closing(connection):
            statuses.append(exchange(connection, "PUT", f"/v1/keys/{LEDGER_PREFIX.decode()}anonymous", "value").status)
    return statuses
