"""Checks the chart without a Kubernetes. Usage: python -m deployment.lint EXECUTABLE"""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from harness import CheckError, require
from ruamel.yaml import YAML

from .chart import CHART, HELM, MANUAL, ROOT, documented_ports, run

Values = dict[str, Any]

PARSER = YAML(typ="safe")
ALL_OPTIONS: Values = PARSER.load(Path(__file__).with_name("all-options.yaml"))
# The choices that exclude those of ALL_OPTIONS.
ALTERNATIVES: Values = {
    "replicas": 1,
    "zones": "host",
    "etcd": {"enabled": False},
    "tls": {"existingSecret": "own-tls"},
    "bucket": {"instanceCredentials": True},
    "backup": {"url": "s3://bucket/prefix"},
    "networkPolicy": {"enabled": True, "clients": []},
}
MONITORED: Values = {
    "serviceMonitor": {"enabled": True},
    "networkPolicy": {"enabled": True, "monitors": [{"namespaceSelector": {}}]},
}
# Wrong values, each with a part of its error.
REFUSALS: list[tuple[Values, str]] = [
    ({"replica": 3}, "'replica' not allowed"),
    ({"replicas": 0}, "/replicas"),
    ({"replicas": 2}, "/replicas"),
    ({"zones": "rack"}, "/zones"),
    ({"volume": {"size": "20"}}, "/volume/size"),
    ({"volume": {"size": "1.2.3Gi"}}, "/volume/size"),
    ({"backup": {"url": "s3://a/b/"}, "restore": {"url": "s3://a/b"}}, "must differ"),
    ({"etcd": None}, "missing property 'etcd'"),
    ({"etcd": {"port": 4000}}, "/etcd/port"),
    ({"tls": {"enabled": True}}, "'enabled' not allowed"),
    ({"tls": {"existingSecret": "a", "issuerRef": {"name": "b"}}}, "either tls.existingSecret or"),
    ({"users": {"Ada": {}}}, "Ada"),
    ({"users": {"ada": {"read": "a/"}}}, "/users/ada/read"),
    ({"parameters": {"logs": "many"}}, "/parameters/logs"),
    ({"backup": {"url": "file:///data"}}, "/backup/url"),
    ({"restore": {"at": "1"}}, "need restore.url"),
    (ALTERNATIVES | {"bucket": {"instanceCredentials": True, "credentialsSecret": "a"}}, "either bucket."),
    ({"otlpEndpoint": "collector:4318"}, "/otlpEndpoint"),
    (MONITORED | {"tls": {"existingSecret": "a"}}, "set serviceMonitor.tlsSecret"),
]


def render(values: Values) -> list[Any]:
    text = run(HELM, "template", "db", CHART, "--values=-", stdin=json.dumps(values))
    return [document for document in PARSER.load_all(text) if document]


def find(objects: list[Any], kind: str) -> Any:
    return next(it for it in objects if it["kind"] == kind)


def leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, dict | list):
        for child in value.values() if isinstance(value, dict) else value:
            yield from leaves(child)
    else:
        yield value


def admitted_ports(rules: list[Any]) -> set[int]:
    ranges = [ports for rule in rules for ports in rule["ports"]]
    return {port for it in ranges for port in range(it["port"], it.get("endPort", it["port"]) + 1)}


def check_pod(pod: Any, plinth: str) -> None:
    require(pod["securityContext"]["runAsNonRoot"], "a pod may run as root")
    mounted = {f"/secrets/{leaf}" for leaf in leaves(pod["volumes"])}

    for container in pod.get("initContainers", []) + pod["containers"]:
        name = container["name"]
        require(container["securityContext"]["readOnlyRootFilesystem"], f"{name} has a writable file system")
        require("command" not in container, f"{name} replaces the image's entry point")
        # The executable refuses an unknown flag or a malformed value before it sees --help.
        run(plinth, *container["args"], "--help")

        # The files that `backup start` names are read by the nodes.
        used = container["env"], [] if name == "backup" else container["args"]
        for path in re.findall(r'/secrets/[^"]+', json.dumps(used)):
            require(any(Path(file).is_relative_to(path) for file in mounted), f"{name} lacks {path}")


def check_valid(values: Values, plinth: str) -> None:
    run(HELM, "lint", "--strict", CHART, "--values=-", stdin=json.dumps(values))

    for it in render(values):
        if it["kind"] in ("StatefulSet", "Job", "Pod"):
            check_pod(it["spec"].get("template", it)["spec"], plinth)
        elif it["kind"] == "NetworkPolicy":
            require(all(rule["from"] for rule in it["spec"]["ingress"]), "the NetworkPolicy admits everyone")


def check_all_options() -> None:
    require(ALL_OPTIONS.keys() == PARSER.load(CHART / "values.yaml").keys(), "all-options.yaml lacks a value")
    objects = render(ALL_OPTIONS)

    # This also finds large integers that a template prints as floats.
    text = json.dumps(objects)
    ignored = [leaf for leaf in leaves(ALL_OPTIONS) if not isinstance(leaf, bool) and str(leaf) not in text]
    require(not ignored, f"the chart ignores the values {ignored}")

    admitted = admitted_ports(find(objects, "NetworkPolicy")["spec"]["ingress"])
    require(admitted == documented_ports(), "the NetworkPolicy and the manual have different ports")

    resized = render(ALL_OPTIONS | {"replicas": 1, "users": {}, "parameters": {}, "backup": {}})
    before, after = (find(it, "StatefulSet")["spec"]["template"] for it in (objects, resized))
    require(before == after, "a change of replicas, users, parameters or backup would restart the pods")


def check_monitoring(values: Values) -> None:
    """Prometheus finds and reaches every service once, without a token or the nodes' key."""
    objects = render(values)
    monitor, scrape, policy = (find(objects, it)["spec"] for it in ("ServiceMonitor", "ScrapeConfig", "NetworkPolicy"))
    peers = next(it for it in objects if it.get("spec", {}).get("publishNotReadyAddresses"))

    [discovery] = scrape["httpSDConfigs"]
    url = urlsplit(discovery["url"])
    route = json.loads((ROOT / "openapi/gateway.json").read_text())["paths"].get(url.path)
    require(route and route["get"]["x-plinth-caller"] == "anyone", f"openapi/ has no {url.path} without a token")
    require(url.netloc == "{name}.{namespace}.svc:4000".format(**peers["metadata"]), "discovery needs a ready pod")

    # etcd's port repeats the gateway's metrics, and the port for joining has none.
    ports = documented_ports() - {2379, 4401}
    numbers = {it["name"]: it["port"] for it in peers["spec"]["ports"]}
    [dropped] = (it["regex"] for it in scrape["relabelings"] if it["action"] == "drop")
    scraped = [numbers[it["port"]] for it in monitor["endpoints"]]
    scraped += [port for port in ports if not re.fullmatch(dropped, f"10.0.0.1:{port}")]
    require(sorted(scraped) == sorted(ports), "a service is scraped twice or not at all")

    [job] = (it["replacement"] for it in scrape["relabelings"] if it.get("targetLabel") == "job")
    require(job == peers["metadata"]["labels"][monitor["jobLabel"]] == "plinth", "the alerts expect the job plinth")
    rules = [rule for rule in policy["ingress"] if rule["from"] == values["networkPolicy"]["monitors"]]
    require(admitted_ports(rules) == ports, "the NetworkPolicy and Prometheus have different ports")

    has_tls = "tls" in values
    schemes = {url.scheme, *(it["scheme"].lower() for it in (scrape, *monitor["endpoints"]))}
    require(schemes == {"https" if has_tls else "http"}, f"Prometheus uses {schemes}")
    if has_tls:
        names = {it["tlsConfig"]["serverName"] for it in (discovery, scrape, *monitor["endpoints"])}
        require(names == {"plinth.internal"}, f"Prometheus expects certificates for {names}")
        issued = [it["spec"] for it in objects if it["kind"] == "Certificate"]
        clients = [it["secretName"] for it in issued if "server auth" not in it["usages"]]
        clients.append(values["serviceMonitor"].get("tlsSecret"))
        require(scrape["tlsConfig"]["keySecret"]["name"] in clients, "Prometheus has no certificate of its own")


def check_refused(values: Values, expected: str) -> None:
    try:
        render(values)
    except CheckError as error:
        require(expected in str(error), f"expected {expected!r} in the refusal of {values}: {error}")
    else:
        raise CheckError(f"the chart accepts {values}")


def main(plinth: str) -> None:
    version = PARSER.load(CHART / "Chart.yaml")["appVersion"]
    require(version in run(plinth, "--version").split(), f"the chart's appVersion {version} is not the executable's")

    examples = re.findall(r"```yaml\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    for values in ({}, ALL_OPTIONS, ALTERNATIVES, *map(PARSER.load, examples)):
        check_valid(values, plinth)

    check_all_options()
    check_monitoring(MONITORED)
    check_monitoring(MONITORED | {"tls": ALL_OPTIONS["tls"]})
    check_monitoring(ALL_OPTIONS | {"tls": ALTERNATIVES["tls"]})
    for values, expected in REFUSALS:
        check_refused(values, expected)


if __name__ == "__main__":
    try:
        main(sys.argv[1])
    except CheckError as error:
        sys.exit(f"chart: {error}")
