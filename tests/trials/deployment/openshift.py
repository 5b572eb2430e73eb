"""Imitates OpenShift's security context constraint restricted-v2: its rules for the lint, and its ids for a trial."""

import contextlib
import json
from collections.abc import Iterator
from typing import Any

from harness import require, wait_for

from .chart import Values, render_release
from .release import NAME, kubectl

VOLUME_TYPES = {
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "persistentVolumeClaim",
    "projected",
    "secret",
}
# Each project has its own values for these, so a chart cannot know one that is allowed.
ASSIGNED = {"runAsUser", "fsGroup", "seLinuxOptions"}

# Stands in for the constraint's admission. The container runtime gives group 0 to a user that the image does not know.
POLICY = """
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicy
metadata: {name: assign-ids}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  matchConditions: [{name: has-no-user, expression: "!has(object.spec.securityContext.runAsUser)"}]
  reinvocationPolicy: Never
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >
          [JSONPatch{op: "add", path: "/spec/securityContext/runAsUser", value: FIRST_ID},
           JSONPatch{op: "add", path: "/spec/securityContext/fsGroup", value: FIRST_ID}]
---
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicyBinding
metadata: {name: assign-ids}
spec: {policyName: assign-ids}
"""


def check_openshift(all_options: Values) -> None:
    """With `openshift`, the constraint admits every pod. Without it, the ids are the only obstacle."""
    for values in ({}, all_options):
        for pod in pods_of(values | {"openshift": True}):
            require(not violations(pod), f"restricted-v2 would refuse a pod because of {violations(pod)}")
        for pod in pods_of(values):
            require(violations(pod) == {"runAsUser", "fsGroup"}, f"an ordinary pod violates {violations(pod)}")


def pods_of(values: Values) -> list[Any]:
    objects = [it for it in render_release(values) if it["kind"] in ("StatefulSet", "Job", "Pod")]
    require(len(objects) == 5, "expected the nodes, three Jobs and the test's pod")
    return [it["spec"].get("template", it)["spec"] for it in objects]


def violations(pod: Any) -> set[str]:
    """Returns the fields for which the constraint would refuse a pod."""
    found = {field for field in ("hostNetwork", "hostPID", "hostIPC") if pod.get(field)}
    for volume in pod["volumes"]:
        found |= volume.keys() - VOLUME_TYPES - {"name"}

    containers = pod.get("initContainers", []) + pod["containers"]
    for context in (it["securityContext"] for it in (pod, *containers)):
        found |= context.keys() & ASSIGNED
        found |= {field for field in ("privileged", "allowPrivilegeEscalation") if context.get(field)}
        if context.get("seccompProfile", {}).get("type") not in (None, "RuntimeDefault"):
            found.add("seccompProfile")
        if set(context.get("capabilities", {}).get("add", [])) - {"NET_BIND_SERVICE"}:
            found.add("capabilities")

    if any("hostPort" in port for container in containers for port in container.get("ports", [])):
        found.add("hostPort")
    return found


@contextlib.contextmanager
def assigning(first_id: int) -> Iterator[None]:
    """During a block, new pods without a user get the first id of a project's range, as user and as `fsGroup`."""
    policy = POLICY.replace("FIRST_ID", str(first_id))
    kubectl("create", "--filename=-", stdin=policy)
    try:
        wait_for("the policy is in force", lambda: assigned_user() == first_id, interval=1)
        yield
    finally:
        kubectl("delete", "--filename=-", stdin=policy)


def assigned_user() -> int | None:
    """Returns the user that a new pod would get."""
    [test] = (it for it in render_release({"openshift": True}) if it["kind"] == "Pod")
    pod = json.loads(kubectl("create", "--filename=-", "--dry-run=server", "--output=json", stdin=json.dumps(test)))
    user: int | None = pod["spec"]["securityContext"].get("runAsUser")
    return user


def require_ids(first_id: int) -> None:
    ids = kubectl("exec", f"{NAME}-0", "--", "sh", "-c", "id -u; id -G").split()
    require(ids == [str(first_id), "0", str(first_id)], f"a node has the user and groups {ids}")
