"""Clients continue while processes of the cluster are killed."""

import os
import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import bank
import plinth
import pytest
from conftest import PATIENCE, Cluster, eventually


def kill(cluster: Cluster, victim: Callable[[Cluster], int]) -> None:
    """Kills a process of the cluster. After an earlier kill, the cluster may still report the dead one."""

    def attempt() -> bool:
        try:
            pid = victim(cluster)
            if b"plinth" not in Path(f"/proc/{pid}/cmdline").read_bytes():
                return False
            os.kill(pid, signal.SIGKILL)
        except (FileNotFoundError, ProcessLookupError, StopIteration):
            return False
        return True

    eventually(f"a running {victim.__name__}", attempt)


def test_a_bank_keeps_its_money_while_processes_are_killed(database: plinth.Database, cluster: Cluster) -> None:
    bank.open_accounts(database)
    closed = threading.Event()
    # Some branches know only the gateway that is killed.
    branches = [
        kind(urls, closed)
        for kind in (bank.BlockingBranch, bank.AsyncBranch)
        for urls in ([cluster.url], cluster.gateways())
    ]
    with ThreadPoolExecutor(len(branches)) as threads:
        work = [threads.submit(branch.work) for branch in branches]

        def wait_for_progress() -> None:
            before = {branch: len(branch.acknowledged) for branch in branches}

            def progressed() -> bool:
                for future in work:
                    if future.done():
                        future.result()
                return all(len(branch.acknowledged) > count + bank.TELLERS for branch, count in before.items())

            eventually("more transfers at every branch", progressed)

        try:
            wait_for_progress()
            kill(cluster, Cluster.gateway)
            wait_for_progress()
            for victim in (Cluster.commit_proxy, Cluster.log):
                epoch = eventually("the epoch", cluster.epoch)
                kill(cluster, victim)
                eventually("a recovery", lambda epoch=epoch: cluster.epoch() > epoch)
                wait_for_progress()
            kill(cluster, Cluster.storage)
            wait_for_progress()
        finally:
            closed.set()
        for future in work:
            future.result()
    bank.reconcile(database, branches)


@pytest.mark.parametrize("victim", [Cluster.gateway, Cluster.commit_proxy])
def test_watches_and_locks_continue_after_a_failure(
    db: Any, cluster: Cluster, victim: Callable[[Cluster], int]
) -> None:
    values, changes = db.watch("k"), db.watch_prefix("k")
    assert next(values) is None
    db.put("k", "before")
    assert next(values) == next(changes).value == b"before"
    with ThreadPoolExecutor() as threads:
        with db.lock("lock", ttl=PATIENCE) as lock:
            waiter = threads.submit(db.lock, "lock")
            kill(cluster, victim)
            db.put("k", "after")
            assert next(values) == next(changes).value == b"after"
            assert not waiter.done()
        with waiter.result() as successor:
            assert successor.token > lock.token
