"""The Kubernetes of tools/trials/kubernetes, seen from inside its node. The trial runs the API server itself."""

import collections
import contextlib
import json
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from harness import CheckError, require, running, wait_for

SCRIPT = Path(__file__).resolve().parents[3] / "tools/trials/kubernetes"
TIMEOUT_SECONDS = 300
ELECTED = ("kube-controller-manager", "kube-scheduler")
# The log has every request that can begin an informer.
AUDIT_POLICY = {
    "apiVersion": "audit.k8s.io/v1",
    "kind": "Policy",
    "omitStages": ["RequestReceived"],
    "rules": [{"level": "Metadata", "verbs": ["list", "watch"]}],
}


def eventually(expectation: str, probe: Callable[[], object]) -> None:
    wait_for(expectation, probe, TIMEOUT_SECONDS, interval=1)


class Node:
    def __init__(self, logs: Path) -> None:
        self.logs = logs
        self.audit_log = logs / "audit.log"
        # How often each error has made a command fail.
        self.errors: collections.Counter[str] = collections.Counter()

    @contextlib.contextmanager
    def api_server(self, store_flags: Sequence[str]) -> Iterator[None]:
        """Runs the API server during a block. The other components start with the first one, and outlive it."""
        policy = self.logs / "audit-policy.json"
        policy.write_text(json.dumps(AUDIT_POLICY))
        audit = [f"--audit-policy-file={policy}", f"--audit-log-path={self.audit_log}", "--audit-log-maxsize=0"]

        def is_ready() -> bool:
            require(process.poll() is None, f"kube-apiserver has exited with status {process.returncode}")
            return subprocess.run(["kubectl", "get", "--raw", "/readyz"], capture_output=True).returncode == 0

        # The API server would wait a minute for its watchers to leave.
        command: list[str | Path] = [SCRIPT, "api-server", *store_flags, *audit]
        with running(command, self.logs / "kube-apiserver.log", grace_seconds=2) as process:
            eventually("kube-apiserver is ready", is_ready)
            yield

    @staticmethod
    def finish_start() -> None:
        """Waits until the node can run pods, and creates its volumes. Call this once, with an API server."""
        subprocess.run([SCRIPT, "finish"], check=True)

    @staticmethod
    def former_leaders() -> list[str]:
        """Returns the components that have exited because they could not renew their lease. Nothing restarts them."""
        return [name for name in ELECTED if b"leaderelection lost" in Path(f"/var/log/{name}.log").read_bytes().lower()]

    def attempt(self, *command: str | Path, text: str | None = None) -> str | None:
        """Returns a command's output, or None if it has failed."""
        result = subprocess.run(command, input=text, capture_output=True, text=True, timeout=2 * TIMEOUT_SECONDS)
        if result.returncode == 0:
            return result.stdout
        self.errors[f"{command[0]} {command[1]}: {result.stderr.strip()[-300:]}"] += 1
        return None

    def kubectl(self, *arguments: str, text: str | None = None) -> str:
        """Repeats a command until it succeeds, because a write in flight at a killed member fails in any store."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while (output := self.attempt("kubectl", *arguments, text=text)) is None:
            if time.monotonic() > deadline:
                raise CheckError(f"`kubectl {' '.join(arguments)}` keeps failing: {self.errors.most_common(1)}")
            time.sleep(1)
        return output

    def get(self, path: str) -> Any:
        return json.loads(self.kubectl("get", "--raw", path))

    def apply(self, *objects: dict[str, Any]) -> None:
        manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        self.kubectl("apply", "--server-side", "--validate=false", "--filename=-", text=manifest)

    def delete(self, *names: str) -> None:
        """Deletes objects such as `job/a`, and leaves their dependents to the garbage collector."""
        self.kubectl("delete", "--ignore-not-found", "--wait=false", *names)

    def pods(self, app: str) -> list[Any]:
        return list(self.get(f"/api/v1/namespaces/default/pods?labelSelector=app%3D{app}")["items"])
