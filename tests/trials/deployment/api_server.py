"""Enough of Kubernetes' API for Helm to render the chart as it does for a real install, with working lookups."""

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import urlsplit

KINDS = {
    "v1": ["ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service"],
    "apps/v1": ["StatefulSet"],
    "batch/v1": ["Job"],
    "policy/v1": ["PodDisruptionBudget"],
    "networking.k8s.io/v1": ["NetworkPolicy"],
    "cert-manager.io/v1": ["Certificate"],
    "monitoring.coreos.com/v1": ["PodMonitor"],
}


def documents(objects: list[Any]) -> dict[str, Any]:
    """Returns the response for each path, if `objects` are all that exists."""
    groups: dict[str, list[Any]] = {}
    found: dict[str, Any] = {"/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"}}

    for api, kinds in KINDS.items():
        group, _, version = api.rpartition("/")
        base = f"/apis/{api}" if group else f"/api/{api}"
        groups.setdefault(group, []).append({"groupVersion": api, "version": version})
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": []} for kind in kinds]
        found[base] = {"groupVersion": api, "resources": resources}

        for kind in kinds:
            path, items = f"{base}/namespaces/default/{kind.lower()}s", [it for it in objects if it["kind"] == kind]
            found[path] = {"apiVersion": api, "kind": f"{kind}List", "items": items}
            found |= {f"{path}/{it['metadata']['name']}": it for it in items}

    found["/api"] = {"versions": ["v1"]}
    found["/apis"] = {"groups": [{"name": name, "versions": versions} for name, versions in groups.items() if name]}
    return found


@contextlib.contextmanager
def serving(objects: list[Any]) -> Iterator[str]:
    """Serves `objects` during a block, and yields the URL."""
    responses = documents(objects)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            response = responses.get(urlsplit(self.path).path)
            self.send_response(200 if response else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(response or {}).encode())

        def log_message(self, *_: Any) -> None:
            """Keeps the requests out of the output."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
