"""Checks the chart without a Kubernetes. Usage: python -m deployment.lint EXECUTABLE"""

import json
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness import CheckError, require
from harness.cluster import FOREMAN_PORT

from .certificates import check_certificates
from .chart import (
    CHART,
    CHOICES,
    HELM,
    MANUAL,
    PARSER,
    ROOT,
    Values,
    documented_ports,
    find,
    hooks_of,
    projected_files,
    refusal,
    render,
    render_release,
    run,
    template,
)
from .founding import check_founding
from .openshift import check_openshift
from .settings import check_settings
from .standby import SKIPPED, STANDBY, check_standby
from .upgrades import check_upgrades

ALL_OPTIONS: Values = PARSER.load(Path(__file__).with_name("all-options.yaml"))
# The choices that exclude those of ALL_OPTIONS.
ALTERNATIVES: Values = {
    "replicas": 1,
    "zones": "host",
    "etcd": {"enabled": False},
    "tls": {"existingSecret": "own-tls"},
    "bucket": {"instanceCredentials": True},
    "backup": {"url": "gs://bucket/prefix", "noEncryption": True},
    "networkPolicy": {"enabled": True, "clients": []},
}
PLAINTEXT: Values = {"tls": {"enabled": False}}
POD_MONITOR: Values = {
    "podMonitor": {"enabled": True},
    "networkPolicy": {"enabled": True, "monitors": [{"namespaceSelector": {}}]},
}
# Wrong values, each with a part of its error.
REFUSALS: list[tuple[Values, str]] = [
    ({"replica": 3}, "'replica' not allowed"),
    ({"replicas": 0}, "/replicas"),
    ({"replicas": 2}, "/replicas"),
    ({"fullnameOverride": "a" * 53}, "set fullnameOverride"),
    ({"hooks": {"label": {}}}, "'label' not allowed"),
    ({"openshift": "true"}, "/openshift"),
    ({"zones": "rack"}, "/zones"),
    ({"volume": {"size": "20"}}, "/volume/size"),
    ({"volume": {"size": "1.2.3Gi"}}, "/volume/size"),
    ({"backup": {"url": "s3://a/b/", "noEncryption": True}, "restore": {"url": "s3://a/b"}}, "must differ"),
    ({"etcd": None}, "missing property 'etcd'"),
    ({"etcd": {"port": 4000}}, "/etcd/port"),
    ({"tls": {"enabled": False, "existingSecret": "a"}}, "tls.enabled is false"),
    ({"open": "true"}, "/open"),
    ({"open": True, "users": {"ada": {}}}, "Set open=false"),
    ({"open": True, "defaultUser": True}, "set open=false"),
    ({"users": {"ada": {"write": ["a/", ""]}}}, "`write: true`, or pass --set users.ada.write=true"),
    ({"users": {"ada": {"read": [None]}}}, "/users/ada/read"),
    ({"backup": {"url": "s3://a/b"}}, "or else backup.noEncryption=true"),
    (ALTERNATIVES | {"bucket": {"encryptionSecret": "a"}}, "either bucket.encryptionSecret or"),
    ({"tls": {"existingSecret": "a", "issuerRef": {"name": "b"}}}, "either tls.existingSecret or"),
    ({"users": {"Ada": {}}}, "Ada"),
    ({"users": {"ada": {"read": "a/"}}}, "/users/ada/read"),
    ({"users": {"ada": {"exempt": ["rate"]}}}, "/users/ada/exempt"),
    ({"parameters": {"logs": "many"}}, "/parameters/logs"),
    ({"backup": {"url": "file:///data"}}, "/backup/url"),
    ({"backup": {"url": "az://container/prefix", "noEncryption": True}}, "needs bucket.endpoint"),
    ({"restore": {"at": "1"}}, "need restore.url"),
    ({"standbyOf": "file:///data"}, "/standbyOf"),
    (STANDBY | {"restore": {"url": "s3://bucket/old"}}, "either restore.url or standbyOf"),
    (STANDBY | {"backup": {"url": "s3://bucket/other"}}, "must be empty or equal standbyOf"),
    (STANDBY | {"defaultUser": True}, "leave defaultUser unset"),
    (STANDBY | {"users": {"ada": {}}}, "set users.ada.existingSecret"),
    (ALTERNATIVES | {"bucket": {"instanceCredentials": True, "credentialsSecret": "a"}}, "either bucket."),
    ({"otlpEndpoint": "collector:4318"}, "/otlpEndpoint"),
    (POD_MONITOR | {"tls": {"existingSecret": "a"}}, "set podMonitor.tlsSecret"),
    ({"serviceMonitor": {"enabled": True}}, "set podMonitor.enabled=true"),
]


def leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, dict | list):
        for child in value.values() if isinstance(value, dict) else value:
            yield from leaves(child)
    else:
        yield value


def admitted_ports(rules: list[Any]) -> set[int]:
    ranges = [ports for rule in rules for ports in rule["ports"]]
    return {port for it in ranges for port in range(it["port"], it.get("endPort", it["port"]) + 1)}


def check_pod(pod: Any, objects: list[Any], plinth: str) -> None:
    require(pod["securityContext"]["runAsNonRoot"], "a pod may run as root")
    mounted = projected_files(pod, objects)

    for container in pod.get("initContainers", []) + pod["containers"]:
        name = container["name"]
        require(container["securityContext"]["readOnlyRootFilesystem"], f"{name} has a writable file system")
        # `check_standby` and `check_founding` run the entry points of the others.
        require(name in {*SKIPPED, "prepare"} or "command" not in container, f"{name} replaces the image's entry point")
        # The executable refuses an unknown flag or a malformed value before it sees --help.
        run(plinth, *container["args"], "--help")

        # The files that `backup start` names are read by the nodes.
        used = container["env"], [] if name == "backup" else container["args"]
        for path in re.findall(r'/secrets/[^"]+', json.dumps(used)):
            require(any(Path(file).is_relative_to(path) for file in mounted), f"{name} lacks {path}")


def check_valid(values: Values, plinth: str) -> None:
    run(HELM, "lint", "--strict", CHART, "--values=-", stdin=json.dumps(CHOICES | values))

    objects = render_release(values)
    for it in objects:
        if it["kind"] in ("StatefulSet", "Job", "Pod"):
            check_pod(it["spec"].get("template", it)["spec"], objects, plinth)
        elif it["kind"] == "NetworkPolicy":
            require(all(rule["from"] for rule in it["spec"]["ingress"]), "the NetworkPolicy admits everyone")


def check_all_options() -> None:
    require(ALL_OPTIONS.keys() == PARSER.load(CHART / "values.yaml").keys(), "all-options.yaml lacks a value")
    objects = render(ALL_OPTIONS)

    # This also finds large integers that a template prints as floats.
    text = json.dumps(objects)
    ignored = [leaf for leaf in leaves(ALL_OPTIONS) if not isinstance(leaf, bool) and str(leaf) not in text]
    require(not ignored, f"the chart ignores the values {ignored}")

    shop = json.loads(find(objects, "ConfigMap")["data"]["users.json"])["shop"]
    limits = {"bytes_per_second": 20_000_000, "watches": 5432, "exempt": ["storage_bytes"]}
    require(all(shop.get(name) == limit for name, limit in limits.items()), f"a user lacks its limits: {shop}")
    billing = json.loads(find(objects, "ConfigMap")["data"]["users.json"])["billing"]
    require(limits.keys() <= billing.keys(), "a limit that is removed from the values would stay in the cluster")

    admitted = admitted_ports(find(objects, "NetworkPolicy")["spec"]["ingress"])
    require(admitted == documented_ports(), "the NetworkPolicy and the manual have different ports")

    require(ALL_OPTIONS["clusterDomain"] not in json.dumps(find(objects, "ConfigMap")), "a wrong domain stops the pods")

    resized = render(ALL_OPTIONS | {"replicas": 1, "users": {}, "parameters": {}, "backup": {}})
    before, after = (find(it, "StatefulSet")["spec"]["template"] for it in (objects, resized))
    require(before == after, "a change of replicas, users, parameters or backup would restart the pods")


def names(objects: list[Any]) -> list[tuple[str, str]]:
    return [(it["kind"], it["metadata"]["name"]) for it in objects]


def check_applicable() -> None:
    """`kubectl apply` takes the output of `helm template` all at once, and again after any change of the values."""
    values: Values = ALL_OPTIONS | {"fullnameOverride": "a" * 52}
    objects = render(values)
    require(len(set(names(objects))) == len(objects), f"two objects have one name: {names(objects)}")
    require(all(not hooks_of(it) or "post-install" in hooks_of(it) for it in objects), "a hook would run out of turn")

    def jobs(values: Values) -> dict[str, Any]:
        return {it["metadata"]["name"]: it["spec"] for it in render(values) if it["kind"] == "Job"}

    before = jobs(values)
    require(all(len(name) <= 63 for name in before), f"a Job's name is too long for its pods' label: {list(before)}")
    require(jobs(values) == before, "the same values give other Jobs")
    changes: list[Values] = [{"replicas": 7}, {"parameters": {"logs": 4}}, {"image": {"tag": "2"}}, {"hooks": {}}]
    for change in changes:
        after = jobs(values | change)
        require(after.keys() != before.keys(), f"no Job runs after the change {change}")
        require(all(before.get(name, spec) == spec for name, spec in after.items()), f"{change} edits a Job")

    # Grants are not in the Jobs' templates.
    granted = jobs(values | {"users": values["users"] | {"anonymous": {"read": ["a"]}}})
    require(not granted.keys() & before.keys(), "a Job does not run after a change of grants")


def check_fenced() -> None:
    """A Job that `kubectl apply` has left behind cannot start a container that would undo newer values."""
    objects = render(ALL_OPTIONS)
    pods = [it["spec"]["template"]["spec"] for it in objects if it["kind"] == "Job"]
    containers = [it for pod in pods for it in pod.get("initContainers", []) + pod["containers"]]

    def starting(rendered: list[Any]) -> list[bool]:
        keys = find(rendered, "ConfigMap")["data"]
        sources = ([it["valueFrom"] for it in container["env"] if "valueFrom" in it] for container in containers)
        return [all(it["configMapKeyRef"]["key"] in keys for it in each) for each in sources]

    require(all(starting(objects)), "a Job cannot start with its own values")
    changes: list[Values] = [{"replicas": 7}, {"users": {"ada": {}}}, {"parameters": {"logs": 4}}, {"backup": {}}]
    for change in changes:
        require(not any(starting(render(ALL_OPTIONS | change))), f"an earlier Job could undo {change}")


def check_hooks() -> None:
    """Hooks take their values, and have defaults without them."""
    installed = render_release(ALL_OPTIONS)
    wanted = ALL_OPTIONS["hooks"]
    for it in (it for it in installed if it["kind"] in ("Job", "Pod")):
        pod = it["spec"].get("template", it)
        for field, pod_field in (("labels", "podLabels"), ("annotations", "podAnnotations")):
            require(wanted[field].items() <= it["metadata"][field].items(), f"{names([it])} lacks hooks.{field}")
            require(wanted[pod_field].items() <= pod["metadata"][field].items(), f"{names([it])} lacks {pod_field}")
        containers = pod["spec"].get("initContainers", []) + pod["spec"]["containers"]
        require(all(each["resources"] == wanted["resources"] for each in containers), "hooks.resources is ignored")

    # With --reuse-values, an existing release has none of the newer values, and still has a removed one.
    newer = ["hooks", "nameOverride", "fullnameOverride", "stopWaitSeconds", "traceUi", "standbyOf", "openshift"]
    newer += ["open", "defaultUser", "podMonitor"]
    removed = {"serviceMonitor": {"enabled": False, "interval": "15s", "labels": {}, "tlsSecret": ""}}
    reused = render_release(dict.fromkeys(newer) | removed)
    fresh = render_release({})
    for kind in ("Job", "StatefulSet"):
        require(find(reused, kind) == find(fresh, kind), f"an existing release gets another {kind}")


def check_names() -> None:
    """Existing releases keep their names and selectors, also as subcharts. Overrides keep two clusters apart."""

    def identities(objects: list[Any]) -> dict[str, str]:
        sets = (it for it in objects if it["kind"] == "StatefulSet")
        return {it["metadata"]["name"]: it["spec"]["selector"]["matchLabels"]["app.kubernetes.io/name"] for it in sets}

    selector = find(render({}), "StatefulSet")["spec"]["selector"]["matchLabels"]
    expected = {"name": "plinth", "instance": "db", "component": "node"}
    require(selector == {f"app.kubernetes.io/{key}": value for key, value in expected.items()}, "a selector changed")

    with tempfile.TemporaryDirectory() as directory:
        parent = Path(directory)
        shutil.copytree(CHART, parent / "charts/plinth")
        dependencies = [{"name": "plinth", "version": "*", "alias": alias} for alias in ("a", "b", "c")]
        description = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
        (parent / "Chart.yaml").write_text(json.dumps(description))

        users: Values = CHOICES | {"users": {"billing": {}}}
        values = {"a": users, "b": users | {"nameOverride": "locks"}, "c": users | {"fullnameOverride": "keys"}}
        objects = template(values, chart=parent)

    found = identities(objects)
    require(found == {"db-plinth": "plinth", "db-locks": "locks", "keys": "c"}, f"the subcharts are {found}")
    require(len(set(names(objects))) == len(objects), f"two subcharts share an object: {names(objects)}")


def check_client_certificate(tls: Any, objects: list[Any], monitor: Any) -> None:
    issued = [it["spec"] for it in objects if it["kind"] == "Certificate"]
    clients = [it["secretName"] for it in issued if "server auth" not in it["usages"]]
    clients += [it["metadata"]["name"] for it in objects if it["metadata"]["name"].endswith("-monitor-certificate")]
    clients.append(monitor.get("tlsSecret"))
    require(tls["keySecret"]["name"] in clients, "Prometheus has no certificate of its own")


def check_pod_monitor(values: Values) -> None:
    """Prometheus reaches each node's foreman, without a token or the nodes' key."""
    objects = render(values)
    monitor, policy, nodes = (find(objects, it)["spec"] for it in ("PodMonitor", "NetworkPolicy", "StatefulSet"))
    require(monitor["selector"] == nodes["selector"], "the PodMonitor does not select the nodes")

    [endpoint] = monitor["podMetricsEndpoints"]
    route = json.loads((ROOT / "openapi/foreman.json").read_text())["paths"].get(endpoint["path"])
    require(route and route["get"]["x-plinth-caller"] == "anyone", "openapi/ has no such path without a token")

    ports = {it["name"]: it["containerPort"] for it in nodes["template"]["spec"]["containers"][0]["ports"]}
    rules = [rule for rule in policy["ingress"] if rule["from"] == values["networkPolicy"]["monitors"]]
    require(ports[endpoint["port"]] == FOREMAN_PORT, "the PodMonitor does not scrape the foreman")
    # /v1/scrape_targets lists every service. etcd's port repeats the gateway's metrics, and that for joining has none.
    scraped = documented_ports() - {2379, 4401}
    require(admitted_ports(rules) == scraped, "the NetworkPolicy and Prometheus have different ports")

    labels = {it["targetLabel"]: it.get("replacement") for it in endpoint["relabelings"]}
    cluster = "{namespace}/{name}".format(**find(objects, "StatefulSet")["metadata"])
    require(labels["job"] == "plinth" and labels["plinth_cluster"] == cluster, f"the targets have the labels {labels}")

    has_tls = values.get("tls") != PLAINTEXT["tls"]
    require(endpoint["scheme"] == ("https" if has_tls else "http"), f"Prometheus uses {endpoint['scheme']}")
    if has_tls:
        check_client_certificate(endpoint["tlsConfig"], objects, values["podMonitor"])


def check_refused(values: Values, expected: str) -> None:
    error = refusal(lambda: render(values))
    require(expected in error, f"expected {expected!r} in the refusal of {values}: {error}")


def main(plinth: str) -> None:
    version = PARSER.load(CHART / "Chart.yaml")["appVersion"]
    require(version in run(plinth, "--version").split(), f"the chart's appVersion {version} is not the executable's")

    examples = re.findall(r"```yaml\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    for values in ({}, PLAINTEXT | {"open": True}, ALL_OPTIONS, ALTERNATIVES, STANDBY, *map(PARSER.load, examples)):
        check_valid(values, plinth)

    check_all_options()
    check_applicable()
    check_fenced()
    check_hooks()
    check_standby()
    check_openshift(ALL_OPTIONS)
    check_upgrades()
    check_settings()
    check_certificates(plinth)
    check_names()
    check_pod_monitor(POD_MONITOR)
    check_pod_monitor(POD_MONITOR | PLAINTEXT)
    check_pod_monitor(POD_MONITOR | {"tls": ALL_OPTIONS["tls"]})
    check_pod_monitor(ALL_OPTIONS | {"tls": ALTERNATIVES["tls"]})
    for values, expected in REFUSALS:
        check_refused(values, expected)

    check_founding(plinth)


if __name__ == "__main__":
    try:
        main(sys.argv[1])
    except CheckError as error:
        sys.exit(f"chart: {error}")
