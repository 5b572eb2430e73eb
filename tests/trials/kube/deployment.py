"""A Deployment, which exercises the controllers' watches, leases and conditional writes."""

from .control_plane import ControlPlane
from .processes import check, eventually

NAMESPACE = "/api/v1/namespaces/trial"
APPS = "/apis/apps/v1/namespaces/trial"


def deploy(kube: ControlPlane) -> None:
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "none"}]}}
    spec = {"replicas": 3, "selector": {"matchLabels": labels}, "template": template}
    kube.call("POST", "/api/v1/namespaces", {"metadata": {"name": "trial"}})
    kube.call("POST", f"{APPS}/deployments", {"metadata": {"name": "web"}, "spec": spec})
    await_pods(kube, 3)


def await_pods(kube: ControlPlane, count: int) -> None:
    def has_settled() -> bool:
        status = kube.call("GET", f"{APPS}/deployments/web")["status"]
        return status.get("replicas") == count and len(kube.items(f"{NAMESPACE}/pods")) == count

    eventually(f"the Deployment has {count} Pods", has_settled)
    check(len(kube.items(f"{APPS}/replicasets")) == 1, "the Deployment has one ReplicaSet")


def scale(kube: ControlPlane, count: int) -> None:
    kube.call("PATCH", f"{APPS}/deployments/web", {"spec": {"replicas": count}})
    await_pods(kube, count)


def delete_namespace(kube: ControlPlane) -> None:
    kube.call("DELETE", NAMESPACE)
    eventually("the namespace is removed", lambda: kube.status(NAMESPACE) == 404)
