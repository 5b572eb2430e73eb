"""The steps of the trials for a release that has generated its own user and certificates."""

import contextlib
import json
import re
import shlex
import socket
import ssl
import tempfile
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from harness import exchange, require, running, wait_for

from .chart import run
from .release import STATUS_SECONDS, TIMEOUT_SECONDS, Release, get, kubectl, read_secret

NEW_HOST = "keys.example.com"


def follow_notes(notes: str) -> None:
    """Runs the commands that an install has printed, which write a key with curl and read it with etcdctl."""
    forward, *commands = re.findall(r"^    (\S.*)$", notes, re.MULTILINE)
    with tempfile.TemporaryDirectory() as directory:
        log = Path(directory, "log")
        with running(shlex.split(forward), log):
            wait_for("the ports are forwarded", lambda: ":22379" in log.read_text())
            output = run("sh", "-ec", "\n".join([f"cd {directory}", *commands]))
    require(output.split()[-1] == "world", f"the commands of the notes have printed {output!r}")


def require_encrypted(release: Release) -> None:
    """Neither API serves a valid token in plaintext."""
    headers = {"Authorization": f"Bearer {release.generated_token('default')}"}
    for port, method, path, body in ((4000, "GET", "/v1/keys", None), (2379, "POST", "/v3/kv/range", '{"key":"YQ=="}')):
        connection = HTTPConnection(release.host, port, timeout=STATUS_SECONDS)
        with contextlib.suppress(ConnectionResetError, HTTPException), contextlib.closing(connection):
            require(exchange(connection, method, path, body, headers).status != 200, f"port {port} serves plaintext")


def renew_certificates(release: Release) -> None:
    """An upgrade renews an old authority and adds a name. No pod restarts, and clients keep their authority."""
    secret, before = f"{release.name}-authority", release.container_ids(release.replicas)
    authority = read_secret(secret, "ca.crt")
    kubectl("patch", "secret", secret, f"--patch={json.dumps({'stringData': {'renew-after': '1'}})}")
    release.helm("upgrade", f"--set=tls.dnsNames={{{NEW_HOST}}}")
    require(read_secret(secret, "ca.crt") != authority, "the upgrade has not renewed the authority")

    def has_new_name(address: str) -> bool:
        with socket.create_connection((address, 4000), STATUS_SECONDS) as stream:
            release.tls().wrap_socket(stream, server_hostname=NEW_HOST).close()
        return True

    addresses = [get("pod", f"{release.name}-{node}")["status"]["podIP"] for node in range(release.replicas)]
    expectation = "every node serves the new certificate"
    wait_for(
        expectation, lambda: all(map(has_new_name, addresses)), TIMEOUT_SECONDS, 1, (ssl.SSLCertVerificationError,)
    )
    require(release.container_ids(release.replicas) == before, "a renewal has restarted a pod")
