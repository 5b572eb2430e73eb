#!/usr/bin/env python3
"""A job queue: jobs are taken in the order in which they were committed, each by one worker.

pip install ./clients/python
examples/python/jobs.py localhost:4000
"""

import sys
from concurrent.futures import ThreadPoolExecutor

import plinth

db = plinth.Database(*sys.argv[1:])


def add(jobs: list[str]) -> None:
    batch = plinth.Batch()
    for job in jobs:
        batch.append("python-jobs/", job)  # the keys sort by commit, then in the order of these calls
    db.commit(batch)


@db.transactional
def take(tx: plinth.Transaction) -> bytes | None:
    for key, job in tx.list("python-jobs/", limit=1):
        tx.delete(key)  # another worker that took it too retries, and takes the next one
        return job
    return None


for first in range(0, 20, 5):
    add([f"job {number}" for number in range(first, first + 5)])
with ThreadPoolExecutor(4) as workers:
    done = [job for jobs in workers.map(lambda _: list(iter(take, None)), range(4)) for job in jobs]
print(f"{len(done)} jobs done, {len(set(done))} different ones")
