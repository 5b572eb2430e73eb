#!/usr/bin/env python3
"""Writes the processes of a cluster to a file from which Prometheus takes its targets.

usage: targets.py FILE URL...

Only set-ups from release 0.4.0 or earlier need this script. A new one scrapes /metrics/node, as prometheus.yml does.

The URLs are those of gateways. Processes come back at other ports, so the file is renewed every
10 s. While no gateway answers it stays as it is, and Prometheus sees its targets down.
For https URLs, PLINTH_CA names the file with the cluster's certificate authority.
"""

import json
import os
import ssl
import sys
import time
import urllib.request
from pathlib import Path

SECONDS = 10


def targets(urls: list[str]) -> list[dict[str, list[str] | dict[str, str]]]:
    """Asks the gateways, one after the other, for all processes."""
    failures = []
    # Read each time, so that a replaced authority takes effect.
    context = ssl.create_default_context(cafile=os.environ.get("PLINTH_CA"))
    # Like the other clients, this ignores the environment's proxy.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    for url in urls:
        try:
            with opener.open(f"{url.rstrip('/')}/v1/processes", timeout=SECONDS) as answer:
                processes = json.load(answer)["processes"]
            urls_of_all = [process["url"].partition("://") for process in processes]
            labels = {"__scheme__": urls_of_all[0][0]} if urls_of_all else {}
            return [{"targets": [address for _, _, address in urls_of_all], "labels": labels}]
        except (OSError, ValueError) as error:
            failures.append(f"{url}: {error}")
    raise OSError("; ".join(failures))


def main() -> None:
    """Renews the file until it is ended."""
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    if os.environ.get("PLINTH_CA") == "":
        sys.exit("PLINTH_CA is empty; give it a value, or unset it")
    file = Path(sys.argv[1])
    # Prometheus must never see a half of it.
    draft = file.with_name(f".{file.name}.draft")
    while True:
        try:
            draft.write_text(json.dumps(targets(sys.argv[2:])))
            draft.replace(file)
        except OSError as error:
            print(f"targets: {error}", file=sys.stderr, flush=True)
        time.sleep(SECONDS)


if __name__ == "__main__":
    main()
