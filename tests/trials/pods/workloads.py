"""Changes that keep Kubernetes' controllers busy. Each step waits until the real pods show its result."""

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from harness import require, wait_for
from harness.background import beside

from .node import TIMEOUT_SECONDS, Node, eventually

IMAGE = "localhost/busybox:1"
CHART = Path(__file__).with_name("chart")
PORT = 8080
WIDGETS = "/apis/trial.example/v1/namespaces/default/widgets"
# The Deployment that no step changes.
STEADY = "steady"

# A workload creates, changes and deletes objects whose names begin with its argument, and yields after each step.
Workload = Callable[[Node, str], Iterator[None]]


def pod_template(app: str, script: str, version: int = 0, **container: Any) -> dict[str, Any]:
    main = {"name": "main", "image": IMAGE, "args": ["sh", "-c", script], **container}
    return {
        "metadata": {"labels": {"app": app, "version": str(version)}},
        "spec": {"terminationGracePeriodSeconds": 1, "containers": [main]},
    }


def web_servers(kind: str, name: str, replicas: int, version: int) -> dict[str, Any]:
    """Returns a Deployment or a StatefulSet whose pods serve their version."""
    script = f"/busybox mkdir -p /pages; echo {version} >/pages/index.html; exec /busybox httpd -f -p {PORT} -h /pages"
    template = pod_template(name, script, version, readinessProbe={"httpGet": {"port": PORT}, "periodSeconds": 2})
    spec: dict[str, Any] = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}

    if kind == "StatefulSet":
        template["spec"]["containers"][0]["volumeMounts"] = [{"name": "pages", "mountPath": "/pages"}]
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
        spec["volumeClaimTemplates"] = [{"metadata": {"name": "pages"}, "spec": claim}]
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def roll_out(node: Node, kind: str, name: str, replicas: int, version: int) -> None:
    def is_current(pod: Any) -> bool:
        is_ready = any(container["ready"] for container in pod["status"].get("containerStatuses", []))
        return is_ready and pod["metadata"]["labels"]["version"] == str(version)

    def has_settled() -> bool:
        pods = node.pods(name)
        return len(pods) == replicas and all(map(is_current, pods))

    node.apply(web_servers(kind, name, replicas, version))
    eventually(f"{name} has {replicas} ready pods of version {version}", has_settled)


def remove(node: Node, kind: str, name: str) -> None:
    node.delete(f"{kind}/{name}")
    eventually(f"the pods of {name} are gone", lambda: not node.pods(name))


def cycle_replicas(node: Node, kind: str, name: str) -> Iterator[None]:
    for replicas, version in (1, 1), (2, 1), (2, 2), (1, 2):
        roll_out(node, kind, name, replicas, version)
        yield
    remove(node, kind, name)
    yield


def deployments(node: Node, name: str) -> Iterator[None]:
    yield from cycle_replicas(node, "Deployment", name)


def stateful_sets(node: Node, name: str) -> Iterator[None]:
    yield from cycle_replicas(node, "StatefulSet", name)
    node.delete(*(f"persistentvolumeclaim/pages-{name}-{ordinal}" for ordinal in range(2)))


def jobs(node: Node, name: str) -> Iterator[None]:
    """The pods succeed only after the endpoints controller, kube-proxy and CoreDNS have all seen a new Service."""
    service = {"selector": {"app": STEADY}, "ports": [{"port": PORT}]}
    node.apply({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": service})

    fetch = f"/busybox timeout 3 /busybox wget -q -O - http://{name}.default.svc.cluster.local:{PORT}"
    template = pod_template(name, f"until {fetch}; do /busybox sleep 1; done")
    template["spec"]["restartPolicy"] = "OnFailure"
    spec = {"completions": 2, "parallelism": 2, "template": template}
    node.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec})

    path = f"/apis/batch/v1/namespaces/default/jobs/{name}"
    eventually(f"{name} completes", lambda: "completionTime" in node.get(path)["status"])
    require(len(node.pods(name)) == 2, f"{name} has run more pods than it needs")
    yield

    node.delete(f"service/{name}")
    remove(node, "Job", name)
    yield


def custom_resources(node: Node, name: str) -> Iterator[None]:
    """The garbage collector must follow the custom resources, to delete those whose owner is gone."""

    def widget(name: str, size: int, **metadata: Any) -> dict[str, Any]:
        head = {"apiVersion": "trial.example/v1", "kind": "Widget"}
        return {**head, "metadata": {"name": name, **metadata}, "spec": {"size": size}}

    def sizes() -> list[int]:
        return [item["spec"]["size"] for item in node.get(WIDGETS)["items"]]

    node.apply(widget(name, 0))
    uid = node.get(f"{WIDGETS}/{name}")["metadata"]["uid"]
    owners = [{"apiVersion": "trial.example/v1", "kind": "Widget", "name": name, "uid": uid}]

    for count in 3, 6:
        node.apply(*(widget(f"{name}-{number}", count, ownerReferences=owners) for number in range(count)))
        require(sizes() == [0] + [count] * count, f"a list of {name} lacks its latest changes")
        yield

    node.delete(f"widget/{name}")
    eventually(f"the dependents of {name} are gone", lambda: not sizes())
    yield


def helm_releases(node: Node, name: str) -> Iterator[None]:
    def uninstall() -> bool:
        return node.attempt("helm", "uninstall", name, "--ignore-not-found") is not None

    def upgrade(replicas: int) -> bool:
        values = f"--set=image={IMAGE},replicas={replicas}"
        if node.attempt("helm", "upgrade", "--install", "--wait", name, CHART, values) is not None:
            return True
        # A failed write can leave the release pending, and Helm then refuses to upgrade it.
        uninstall()
        return False

    eventually(f"{name} is installed", lambda: upgrade(1))
    yield
    eventually(f"{name} is upgraded", lambda: upgrade(2))
    yield
    eventually(f"{name} is uninstalled", uninstall)
    eventually(f"the pods of {name} are gone", lambda: not node.pods(name))
    yield


WORKLOADS: list[Workload] = [deployments, stateful_sets, jobs, custom_resources, helm_releases]


def prepare(node: Node) -> None:
    """Creates the objects that outlast all steps. The custom kind is one, because deleting it would end informers."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": "trial.example",
        "scope": "Namespaced",
        "names": {"kind": "Widget", "plural": "widgets"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    head = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
    node.apply({**head, "metadata": {"name": "widgets.trial.example"}, "spec": spec})
    node.kubectl("wait", "--for=condition=Established", "crd/widgets.trial.example")
    roll_out(node, "Deployment", STEADY, replicas=2, version=1)


class Workloads:
    """Repeats all workloads side by side."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.steps = {workload.__name__: 0 for workload in WORKLOADS}
        self._raise_errors: Callable[[], None] = lambda: None

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Runs the workloads during a block. If the block succeeds, each then finishes its round."""
        has_failed = threading.Event()

        def repeat(workload: Workload) -> Callable[[threading.Event], None]:
            def client(ending: threading.Event) -> None:
                for number in itertools.takewhile(lambda _: not ending.is_set(), itertools.count()):
                    for _ in workload(self._node, f"{workload.__name__.replace('_', '-')}-{number}"):
                        self.steps[workload.__name__] += 1
                        # The pause leaves a small machine's processors to the control plane.
                        if has_failed.wait(1):
                            return

            return client

        with beside(*map(repeat, WORKLOADS)) as self._raise_errors:
            try:
                yield
            except BaseException:
                has_failed.set()
                raise

    def await_progress(self) -> None:
        """Waits until every workload has completed another step."""
        before = dict(self.steps)

        def has_progressed() -> bool:
            self._raise_errors()
            lost = self._node.former_leaders()
            require(not lost, f"{' and '.join(lost)} lost the leadership")
            return all(self.steps[name] > count for name, count in before.items())

        wait_for("every workload completes a step", has_progressed, 2 * TIMEOUT_SECONDS)
