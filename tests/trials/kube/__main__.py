"""Runs a real Kubernetes control plane on Plinth.

controllers  a Deployment gets its ReplicaSet and Pods, and deleting its namespace removes them
move         a cluster moves from etcd to Plinth and back by snapshot, with its objects, versions and leases
kubeadm      kubeadm's preflight checks accept Plinth as an external etcd
large        an API server holds --gigabytes, restarts, and stays ready through a rolling restart of Plinth
quiet        watches, locks and elections miss nothing after --minutes of silence, a rolling restart and a full disk
standby      an API server keeps running through a planned switch to a standby, and a forced promotion
tenants      three API servers and 100 imitated ones share Plinth, and then etcd, with a tenant that misbehaves
"""

import argparse
import signal
import sys
import tempfile
from pathlib import Path

from harness import CheckError, s3

from .control_plane import ControlPlane
from .deployment import delete_namespace, deploy, scale
from .kubeadm import kubeadm
from .large import large
from .move import move
from .processes import Plinth, check
from .quiet import quiet
from .standby import standby
from .tenants import add_options, tenants


def controllers(plinth: Plinth, kube: ControlPlane, _: argparse.Namespace) -> None:
    with plinth.up(), kube.api_server(plinth.endpoints), kube.controllers():
        deploy(kube)
        scale(kube, 10)
        delete_namespace(kube)
        for kind in ("pods", "replicasets", "deployments", "events"):
            left = plinth.run("list", f"/registry/{kind}/trial/", "--keys-only")
            check(not left, f"no {kind} are left", left)


def main() -> int:
    trials = {trial.__name__: trial for trial in (controllers, move, kubeadm, large, quiet, standby, tenants)}
    parser = argparse.ArgumentParser("kube", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("plinth", type=Path, help="the executable")
    parser.add_argument("programs", type=Path, help="the directory with Kubernetes' executables")
    parser.add_argument("trials", nargs="+", choices=trials)
    parser.add_argument("--etcd", type=Path, default=Path("target/tools/bin/etcd"), help="etcd, with etcdctl beside it")
    parser.add_argument("--s3", type=Path, default=s3.PROGRAMS, help="the directory with minio or s3s-fs")
    parser.add_argument("--gigabytes", type=float, default=3, help="needs 5 times the memory, and 8 times the disk")
    parser.add_argument("--minutes", type=float, default=20, help="the minimum time for which clients stay quiet")
    add_options(parser)
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    for name in arguments.trials:
        with tempfile.TemporaryDirectory() as directory:
            work = Path(directory)
            try:
                trials[name](Plinth(arguments.plinth, work), ControlPlane(arguments.programs, work), arguments)
            except (CheckError, OSError) as error:
                print(f"FAIL: {name}: {error}")
                return 1
        print(f"ok: {name}")
    print("PASS")
    return 0


if __name__ == "__main__":
    sys.exit(main())
