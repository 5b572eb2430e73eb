"""Starts, awaits and stops real Plinth clusters, for the trials and tools that are written in Python.

    cluster = Cluster(executable, directory, gateway_port=free_port())
    with cluster.detached("--memory=1GiB"):
        request(cluster.gateway_port, "PUT", "/v1/keys/hello", "world").require_success()
        print(cluster.run("get", "hello"))

`harness.grpc` and `harness.etcd` are a client of etcd's API, and `harness.etcd_client` adds reconnection.
`harness.s3` runs a bucket, and `harness.sites` a primary and its standby.

The package uses only the standard library, so that its callers need no virtual environment. The tests of the Python
client do not import it, because they are distributed with the client. Rust tests use tests/launcher.
"""

from .checks import CheckError, require, wait_for
from .cluster import Cluster
from .network import Response, StatusError, connect, exchange, free_port, request
from .nodes import Nodes
from .processes import frozen, kill_trees, running, spawn

__all__ = [
    "CheckError",
    "Cluster",
    "Nodes",
    "Response",
    "StatusError",
    "connect",
    "exchange",
    "free_port",
    "frozen",
    "kill_trees",
    "request",
    "require",
    "running",
    "spawn",
    "wait_for",
]
