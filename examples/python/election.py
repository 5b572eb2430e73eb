#!/usr/bin/env python3
"""A leader election: one process leads, and another one follows soon after it has stopped.

pip install ./clients/python
examples/python/election.py localhost:4000
"""

import sys
from concurrent.futures import ThreadPoolExecutor

import plinth

db = plinth.Database(*sys.argv[1:])


@db.transactional
def announce(tx: plinth.Transaction, leadership: plinth.Lock, name: str) -> None:
    tx.check_lock(leadership)  # a deposed leader cannot commit
    tx.put("python-election/last-leader", name)


def campaign(name: str) -> None:
    # The lock is renewed in the background. If the leader crashes, it expires after the TTL.
    with db.lock("python-election/lock", ttl=5) as leadership:
        announce(leadership, name)
        print(f"{name} leads", flush=True)
        leadership.wait_lost(timeout=1)  # resign after one second


with ThreadPoolExecutor() as candidates:
    list(candidates.map(campaign, ["ada", "bert"]))
