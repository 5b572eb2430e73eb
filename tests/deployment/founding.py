"""Runs a rendered release of one replica as plain processes. No hook runs, as when a parent chart is not ready yet."""

import base64
import contextlib
import secrets
import tempfile
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from harness import exchange, require, running, wait_for

from .chart import find, hooks_of, projected_files, render, run

# The node has its own address, and so uses the default ports.
HOST = "127.0.66.1"
USERS = {"billing": {"write": ["invoices/"]}, "shop": {"write": ["carts/"], "existingSecret": "shop"}}


def check_founding(plinth: str) -> None:
    """The cluster is closed from its first epoch, and all users work without a hook."""
    shop_token = f"plinth-{secrets.token_hex()}"
    own_secret = {
        "kind": "Secret",
        "metadata": {"name": "shop"},
        "data": {"token": base64.b64encode(shop_token.encode())},
    }
    objects = [it for it in render({"replicas": 1, "users": USERS}) if not hooks_of(it)] + [own_secret]
    billing_token = base64.b64decode(find(objects, "Secret", "db-plinth-user-billing")["data"]["token"]).decode()

    with tempfile.TemporaryDirectory() as temporary:
        node, job = Path(temporary, "node"), Path(temporary, "job")
        command = [plinth, *mount(find(objects, "StatefulSet"), objects, node)]
        command += [f"--join=db-plinth-0={HOST}", f"--bind={HOST}", "--node=db-plinth-0", "--one-process"]
        command.append(f"--admin-token-file={node}/secrets/admin-token")

        with running(command, node / "log"):
            # A node that is still starting refuses every write.
            wait_for("the gateway is ready", lambda: write("invoices/1", billing_token) == 200, ignoring=(OSError,))
            require(write("invoices/1", None) == 401, "the new cluster is open")
            require(write("carts/1", billing_token) == 403, "a founding user exceeds its grants")

            arguments = mount(find(objects, "Job"), objects, job)
            run(plinth, *arguments, f"--url={HOST}:4000", f"--admin-token-file={job}/secrets/admin-token")
            wait_for("the user with its own Secret may write", lambda: write("carts/1", shop_token) == 200)
            require(write("invoices/1", billing_token) == 200, "the Job has replaced a generated token")


def mount(workload: Any, objects: list[Any], root: Path) -> list[str]:
    """Writes the files of a workload's pod below `root`, and returns its container's arguments for them."""
    pod = workload["spec"]["template"]["spec"]
    for name, (source, key) in projected_files(pod, objects).items():
        data = find(objects, *source)["data"][key]
        path = root / name.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(0o600)
        path.write_bytes(base64.b64decode(data) if source[0] == "Secret" else data.encode())

    [container] = pod["containers"]
    moves = {"/secrets/": f"{root}/secrets/", "=/data": f"={root}/data"}
    arguments: list[str] = container["args"]
    for old, new in moves.items():
        arguments = [argument.replace(old, new) for argument in arguments]
    return arguments


def write(key: str, token: str | None) -> int:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    with contextlib.closing(HTTPConnection(HOST, 4000, timeout=30)) as connection:
        return exchange(connection, "PUT", f"/v1/keys/{key}", "value", headers).status
