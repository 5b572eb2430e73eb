"""Runs an API server on a cluster that another program has started, for the benchmark's large trial.

It prints the seconds until /readyz succeeded. For each line of input, it then creates, watches and reads some objects,
and prints the seconds that this took. It stops the server at the end of the input, and exits with 1 once a check fails.
"""

import argparse
import contextlib
import json
import secrets
import sys
import time
from pathlib import Path

from harness import free_port

from .control_plane import ControlPlane
from .processes import check, eventually

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
OBJECTS_PER_PROBE = 10


def probe(kube: ControlPlane, stored: dict[str, object]) -> None:
    """Adds objects to `stored`, and checks their events and all objects of earlier probes."""
    # A cache whose watch has fallen behind a compaction refuses requests until it is filled again.
    eventually("kube-apiserver is ready", lambda: kube.status("/readyz") == 200)
    eventually("the cache is filled", lambda: kube.status(CONFIG_MAPS, resourceVersion=0, labelSelector="a") == 200)

    version = kube.call("GET", CONFIG_MAPS)["metadata"]["resourceVersion"]
    with kube.open("GET", CONFIG_MAPS, watch=1, resourceVersion=version) as watch:
        for _ in range(OBJECTS_PER_PROBE):
            name = f"probe-{len(stored)}"
            body = {"metadata": {"name": name}, "data": {"content": secrets.token_hex(1_000)}}
            stored[name] = kube.call("POST", CONFIG_MAPS, body)
            line = watch.readline()
            check(line and json.loads(line)["object"] == stored[name], f"the watch reports {name}", line)

    for name, created in stored.items():
        check(kube.call("GET", f"{CONFIG_MAPS}/{name}") == created, f"{name} is unchanged")
    listed = {item["metadata"]["name"] for item in kube.items(CONFIG_MAPS)}
    check(listed == stored.keys(), "the list has all objects", listed)


def main() -> None:
    parser = argparse.ArgumentParser("kube.probed", description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory with kube-apiserver")
    parser.add_argument("work", type=Path, help="a directory for its keys and its log")
    parser.add_argument("endpoints", nargs="+", help="the URLs of etcd's API")
    arguments = parser.parse_args()
    kube = ControlPlane(arguments.programs, arguments.work, free_port())
    stored: dict[str, object] = {}

    # The harness prints the end of the server's log after a failure, which must not pass for a response.
    responses = sys.stdout
    began = time.monotonic()
    with contextlib.redirect_stdout(sys.stderr), kube.api_server(arguments.endpoints):
        print(time.monotonic() - began, file=responses, flush=True)
        eventually("the namespace exists", lambda: kube.status("/api/v1/namespaces/default") == 200)

        for _ in sys.stdin:
            began = time.monotonic()
            probe(kube, stored)
            print(time.monotonic() - began, file=responses, flush=True)


if __name__ == "__main__":
    main()
