#!/usr/bin/env python3
"""A scheduler on plain HTTP. Run `scheduler.py URL NAME [JOB...]` once for each worker, with the jobs to submit.

One worker leads, and assigns jobs from its cache. Each write checks what it relies on, so a stale cache does no harm.
"""

import http.client
import json
import sys
import threading
import time
import urllib.error
import urllib.request
import uuid
from typing import Any

URL, NAME, *JOBS = sys.argv[1:]
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
cache: dict[str, str] = {}


def post(path: str, **body: Any) -> Any:
    """Sends a request until it has taken effect once. Returns None if a check does not hold."""
    request = urllib.request.Request(URL + path, json.dumps(body).encode(), {"Idempotency-Key": uuid.uuid4().hex})
    while True:
        try:
            return json.load(HTTP.open(request, timeout=10))
        except urllib.error.HTTPError as error:
            problem = json.load(error) if error.code < 500 else {"code": "unavailable", "retryable": True}
            if problem["code"] == "check_failed":
                return None
            if not problem["retryable"]:
                sys.exit(str(problem["detail"]))  # for example, this worker's lease has expired
        except (OSError, http.client.HTTPException):
            pass
        time.sleep(0.2)


def follow() -> None:
    """Keeps `cache` current. Each connection begins with the present keys."""
    global cache
    url = f"{URL}/v1/keys?prefix=queue/&prefix=workers/&prefix=assigned/&watch&initial"
    while True:
        keys: dict[str, str] = {}
        try:
            for line in HTTP.open(urllib.request.Request(url, headers={"Accept": "text/event-stream"}), timeout=30):
                data = json.loads(line[5:]) if line.startswith(b"data:") else {}
                keys = keys | {row["key"]: row["value"] for row in data.get("items", data.get("changes", []))}
                if "changes" in data:  # the listing is complete
                    cache = keys = {key: value for key, value in keys.items() if value is not None}
        except (OSError, ValueError, http.client.HTTPException):
            pass
        time.sleep(0.2)


def below(prefix: str) -> list[tuple[str, str]]:
    return sorted((key, value) for key, value in cache.items() if key.startswith(prefix))


def move(job: str, state: str, old: str, new: Any, *checks: Any) -> Any:
    """Replaces a job's entry in the queue or in the index by worker, if no other process has done so."""
    mutations = [{"delete": {"key": old}}, new, {"put": {"key": f"jobs/{job}", "value": state}}]
    return post("/v1/transactions", checks=[{"key": old, "absent": False}, *checks], mutations=mutations)


def enqueue(job: str) -> Any:
    return {"set_versionstamped_key": {"key": "queue/", "value": job, "text": True}}


def lead(fence: Any) -> None:
    workers = [name for _, name in below("workers/")]
    for turn, (entry, job) in enumerate(below("queue/")[:20] if workers else []):
        assign = {"put": {"key": f"assigned/{workers[turn % len(workers)]}/{job}", "value": job}}
        move(job, "running", entry, assign, fence)
    for entry, job in [row for row in below("assigned/") if row[0].split("/")[1] not in workers][:20]:
        move(job, "waiting", entry, enqueue(job), fence, {"key": f"workers/{entry.split('/')[1]}", "absent": True})


for job in JOBS:
    record = {"put": {"key": f"jobs/{job}", "value": "waiting"}}
    post("/v1/transactions", checks=[{"key": f"jobs/{job}", "absent": True}], mutations=[record, enqueue(job)])
lease = post("/v1/leases", ttl=10)["lease"]
post("/v1/transactions", mutations=[{"put": {"key": f"workers/{NAME}", "value": NAME, "lease": lease}}])
threading.Thread(target=follow, daemon=True).start()
while True:
    if lock := post("/v1/locks/leader?if_free", lease=lease, value=NAME):  # this also renews the lease
        lead({"key": "leader", "mod_version": lock["token"]})
    for entry, job in below(f"assigned/{NAME}/")[:20]:
        if move(job, "done", entry, {"add": {"key": "finished", "operand": 1}}):
            print(NAME, "has finished", job, flush=True)
    time.sleep(0.2)
