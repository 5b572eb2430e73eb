"""The trial `kubeadm`: the preflight checks of `kubeadm init` accept Plinth as an external etcd."""

import argparse
import contextlib
import json
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer

from .control_plane import ControlPlane
from .processes import ETCD_PORT, TIMEOUT_SECONDS, Plinth, check, get_json

OLD_VERSION = "3.0.0"


class OldEtcd(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(json.dumps({"etcdserver": OLD_VERSION, "etcdcluster": OLD_VERSION}).encode())


@contextlib.contextmanager
def old_etcd() -> Iterator[str]:
    """Yields the URL of a server that reports an outdated version."""
    with TCPServer(("127.0.0.1", 0), OldEtcd) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def run_kubeadm(kube: ControlPlane, *arguments: str) -> str:
    # With no program on its PATH, kubeadm can neither load a kernel module nor call the service manager.
    # A dry run would by default write below /etc/kubernetes.
    home = kube.work / "kubeadm"
    home.mkdir(exist_ok=True)
    environment = dict.fromkeys(("PATH", "HOME", "TMPDIR", "KUBEADM_INIT_DRYRUN_DIR"), str(home))
    # Go's own resolver finds localhost without asking a daemon.
    environment["GODEBUG"] = "netdns=go"

    command = [str(kube.programs.resolve() / "kubeadm"), *arguments]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    check(result.returncode == 0, f"kubeadm {arguments[0]} succeeds", result.stderr[-600:])
    return result.stdout + result.stderr


def objections(kube: ControlPlane, version: str, endpoints: list[str]) -> list[str]:
    """Runs the preflight checks, and returns their findings about etcd."""
    node = {
        "kind": "InitConfiguration",
        # kubeadm refuses a loopback address. This one is reserved for documentation, and is never called.
        "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},
        # Without a socket, kubeadm would look for the machine's container runtime.
        "nodeRegistration": {"name": "localhost", "criSocket": f"unix://{kube.work}/no-runtime.sock"},
    }
    cluster = {
        "kind": "ClusterConfiguration",
        # Without a version, kubeadm would look up the latest one on the internet.
        "kubernetesVersion": version,
        "etcd": {"external": {"endpoints": endpoints}},
    }
    documents = (json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4", **it}) for it in (node, cluster))
    configuration = kube.work / "kubeadm.yaml"
    configuration.write_text("\n---\n".join(documents))

    # A dry run pulls no image. The machine need not be fit for a node, so errors are only printed, as warnings.
    flags = ["--dry-run", f"--config={configuration}", "--ignore-preflight-errors=all"]
    output = run_kubeadm(kube, "init", "phase", "preflight", *flags)
    return [line.strip() for line in output.splitlines() if "ExternalEtcd" in line]


def kubeadm(plinth: Plinth, kube: ControlPlane, _: argparse.Namespace) -> None:
    version = run_kubeadm(kube, "version", "--output=short").strip()

    # kubeadm is silent about a check that passes, so a control shows that this one runs.
    with old_etcd() as url:
        found = objections(kube, version, [url])
    check(any(OLD_VERSION in line for line in found), f"kubeadm refuses etcd {OLD_VERSION}", found)

    with plinth.up():
        reported = get_json(ETCD_PORT, "/version")["etcdserver"]
        found = objections(kube, version, plinth.endpoints)
    check(not found, f"kubeadm {version} accepts Plinth", found)
    print(f"kubeadm {version} accepts Plinth as etcd {reported}")
