"""Checks that a release works in either role, since a switch changes the role without an upgrade."""

import json
import os
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from harness import require

from .chart import ROOT, Values, find, render, render_release

URL = "s3://bucket/prod"
PRIMARY: Values = {
    "users": {"anonymous": {}, "billing": {"write": ["invoices/"], "existingSecret": "billing"}},
    "parameters": {"logs": 4},
    "bucket": {"credentialsSecret": "s3", "encryptionSecret": "backup-key"},
    "backup": {"url": URL},
}
STANDBY: Values = PRIMARY | {"standbyOf": URL}
# The containers whose commands a standby refuses. Its nodes and parameters are its own.
SKIPPED = {"await-restore", "users", "backup", "write", "delete"}

# Stands in for the executable. It prints $STATUS, or fails without it. Any other command prints its arguments.
STAND_IN = """#!/bin/sh
if [ "$*" = "status --json" ]; then [ -n "$STATUS" ] && echo "$STATUS"; exit; fi
printf '%s\\n' "$@"
exit 7
"""


def check_standby() -> None:
    check_flags()

    schemas = json.loads((ROOT / "openapi/gateway.json").read_text())["components"]["schemas"]
    require("standby" in schemas["ClusterStatus"]["properties"], "the hooks look for a field that the status lacks")

    # A former primary has no `standbyOf`, and may still have `restore`.
    former_primary = PRIMARY | {"restore": {"url": "s3://bucket/old"}}
    containers = hook_containers(STANDBY) + hook_containers(former_primary)
    guarded = [it for it in containers if it["name"] in SKIPPED]
    require({it["name"] for it in guarded} == SKIPPED, "a hook has lost or renamed a container")
    for container in guarded:
        check_skipped(container)


def check_flags() -> None:
    """The nodes have the access flags that the hook repeats after a promotion, so the backup keeps its timeline."""
    [node] = find(render(STANDBY), "StatefulSet")["spec"]["template"]["spec"]["containers"]
    backup = next(it for it in hook_containers(STANDBY) if it["name"] == "backup")
    access = [it for it in backup["args"] if it.startswith("--") and not it.startswith("--retention")]
    require(access and {f"--standby-of={URL}", *access} <= set(node["args"]), f"the nodes get {node['args']}")


def hook_containers(values: Values) -> list[Any]:
    pods = [it["spec"].get("template", it)["spec"] for it in render_release(values) if it["kind"] in ("Job", "Pod")]
    return [container for pod in pods for container in pod.get("initContainers", []) + pod["containers"]]


def check_skipped(container: Any) -> None:
    """The container succeeds on a standby. Otherwise it runs its command, and has that command's exit status."""
    name, arguments = container["name"], container["args"]
    require("command" in container, f"{name} would fail on a standby")

    status, output = start(container, {"ready": True, "standby": {"state": "replaced"}})
    require(status == 0 and output != arguments, f"{name} is not skipped on a standby: {output}")

    # Services of a primary can stand by too.
    for document in ({"ready": True, "services": [{"state": "standby"}]}, None):
        require(start(container, document) == (7, arguments), f"{name} does not run with the status {document}")


def start(container: Any, status: Any) -> tuple[int, list[str]]:
    """Runs a container with the stand-in, and returns its exit status and its lines of output."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "plinth").write_text(STAND_IN)
        Path(directory, "plinth").chmod(0o700)

        document = json.dumps(status, separators=(",", ":")) if status else ""
        environment = {"PATH": f"{directory}:{os.defpath}", "STATUS": document}
        command = container["command"] + container["args"]
        result = subprocess.run(command, env=environment, capture_output=True, text=True)
    return result.returncode, result.stdout.splitlines()
