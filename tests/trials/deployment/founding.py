"""Runs a rendered release of one replica as plain processes. No hook runs, as when a parent chart is not ready yet."""

import base64
import contextlib
import os
import secrets
import ssl
import subprocess
import tempfile
import time
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from harness import exchange, require, running, wait_for
from harness.cluster import FOREMAN_PORT

from .chart import PREPARES, find, projected_files, render_release

# The node has its own address, and so uses the default ports.
HOST = "127.0.66.1"
USERS = {"billing": {"write": ["invoices/"]}, "shop": {"write": ["carts/"], "existingSecret": "shop"}}
VALUES = {"replicas": 1, "users": USERS, "podMonitor": {"enabled": True}, "tls": {"dnsNames": [HOST]}}


def check_founding(plinth: str) -> None:
    """The cluster is founded only with the install's permission, is closed from its first epoch, and needs no hook."""
    shop_token = f"plinth-{secrets.token_hex()}"
    own_secret = {
        "kind": "Secret",
        "metadata": {"name": "shop"},
        "data": {"token": base64.b64encode(shop_token.encode())},
    }
    objects = [*render_release(VALUES), own_secret]
    billing_token = base64.b64decode(find(objects, "Secret", "db-plinth-user-billing")["data"]["token"]).decode()

    with tempfile.TemporaryDirectory() as temporary:
        node, job = Path(temporary, "node"), Path(temporary, "job")
        prepare, arguments = mount(find(objects, "StatefulSet"), objects, node)
        command = [plinth, *arguments, f"--join=db-plinth-0={HOST}", f"--bind={HOST}", "--node=db-plinth-0"]
        command += ["--one-process", f"--admin-token-file={node}/secrets/admin-token"]

        def write(key: str, token: str | None) -> int:
            headers = {"Authorization": f"Bearer {token}"} if token else {}
            with contextlib.closing(connect(4000, trusting(node))) as connection:
                return exchange(connection, "PUT", f"/v1/keys/{key}", "value", headers).status

        for variables in ({}, {"FOUND_UNTIL": str(int(time.time()) - 1)}):
            start(prepare, plinth, variables)
        with running(command, node / "log"):
            wait_for("the node waits for a permission", lambda: PREPARES in (node / "log").read_text())
            start(prepare, plinth, {"FOUND_UNTIL": str(int(time.time()) + 3600)})

            # A node that is still starting refuses every write.
            wait_for("the gateway is ready", lambda: write("invoices/1", billing_token) == 200, ignoring=(OSError,))
            require(write("invoices/1", None) == 401, "the new cluster is open")
            require(write("carts/1", billing_token) == 403, "a founding user exceeds its grants")
            check_scraped(find(objects, "Secret", "db-plinth-monitor-certificate"), node)

            # The Job removes a user that the chart has created, also if it is gone already, and no other.
            [apply] = mount(find(objects, "Job"), objects, job)
            client = {"PLINTH_URL": f"https://{HOST}:4000", "PLINTH_CA": f"{job}/secrets/tls/ca.crt"}
            client["PLINTH_ADMIN_TOKEN_FILE"] = f"{job}/secrets/admin-token"
            other, former = (start([plinth, "users", "add", it, "--write"], plinth, client) for it in ("a", "ab"))
            start(apply, plinth, client | {"CREATED_USERS": "ab billing gone", "DECLARED_USERS": "billing shop"})

            wait_for("the user with its own Secret may write", lambda: write("carts/1", shop_token) == 200)
            require(write("invoices/1", billing_token) == 200, "the Job has replaced a generated token")
            require((write("a", other), write("a", former)) == (200, 401), "the Job has removed the wrong users")


def check_scraped(secret: Any, node: Path) -> None:
    """The foreman accepts the certificate that the chart has generated for Prometheus."""
    (node / "client.pem").write_bytes(b"".join(base64.b64decode(secret["data"][it]) for it in ("tls.crt", "tls.key")))
    tls = trusting(node)
    tls.load_cert_chain(node / "client.pem")
    with contextlib.closing(connect(FOREMAN_PORT, tls)) as connection:
        exchange(connection, "GET", "/metrics/node").require_success()


def start(command: list[str], plinth: str, variables: dict[str, str]) -> str:
    """Runs a container's command, which must succeed, and returns its output."""
    with tempfile.TemporaryDirectory() as programs:
        Path(programs, "plinth").symlink_to(Path(plinth).resolve())
        environment = {"PATH": f"{programs}:{os.defpath}"} | variables
        result = subprocess.run(command, env=environment, capture_output=True, text=True)
    require(result.returncode == 0, f"{command} failed: {result.stderr}")
    return result.stdout.strip()


def mount(workload: Any, objects: list[Any], root: Path) -> list[list[str]]:
    """Writes the files of a workload's pod below `root`, and returns each container's command line for them."""
    pod = workload["spec"]["template"]["spec"]
    for name, (source, key) in projected_files(pod, objects).items():
        data = find(objects, *source)["data"][key]
        path = root / name.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(0o600)
        path.write_bytes(base64.b64decode(data) if source[0] == "Secret" else data.encode())

    def moved(word: str) -> str:
        return word.replace("/secrets/", f"{root}/secrets/").replace("=/data", f"={root}/data")

    containers = pod.get("initContainers", []) + pod["containers"]
    return [list(map(moved, it.get("command", []) + it["args"])) for it in containers]


def trusting(root: Path) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=root / "secrets/tls/ca.crt")


def connect(port: int, tls: ssl.SSLContext) -> HTTPSConnection:
    return HTTPSConnection(HOST, port, timeout=30, context=tls)
