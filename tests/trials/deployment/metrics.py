"""Scrapes the pods as the chart's PodMonitor tells Prometheus to. The trials' Kubernetes has no Prometheus Operator."""

import contextlib
import re
import socket
import subprocess
from http.client import HTTPConnection

from harness import exchange, require

from .chart import PROGRAMS, find
from .release import STATUS_SECONDS, Release, get

# Every node runs these.
SERVICES = {"foreman", "coordinator", "gateway", "log", "storage"}
# promtool's exit status for valid metrics whose names it dislikes. Three released names count milliseconds.
ADVICE_ON_NAMES = 3


def scrape_pods(release: Release) -> None:
    """Each pod serves its services' metrics to a client that has a certificate, but no token."""
    monitor = find(release.render({"podMonitor": {"enabled": True, "tlsSecret": "prometheus"}}), "PodMonitor")["spec"]
    [endpoint] = monitor["podMetricsEndpoints"]
    tls = release.tls()
    tls.load_cert_chain(*release.issue_client_certificate("prometheus"))

    selector = ",".join(f"{label}={value}" for label, value in monitor["selector"]["matchLabels"].items())
    pods = get("pods", f"--selector={selector}")["items"]
    require(len(pods) == release.replicas, f"the PodMonitor selects {len(pods)} pods")

    for pod in pods:
        ports = {it["name"]: it["containerPort"] for it in pod["spec"]["containers"][0]["ports"]}
        address = pod["status"]["podIP"], ports[endpoint["port"]]
        with contextlib.closing(HTTPConnection(*address)) as connection:
            stream = socket.create_connection(address, STATUS_SECONDS)
            connection.sock = tls.wrap_socket(stream, server_hostname=endpoint["tlsConfig"]["serverName"])
            text = exchange(connection, "GET", endpoint["path"]).require_success().body.decode()

        check = subprocess.run([PROGRAMS / "promtool", "check", "metrics"], input=text, capture_output=True, text=True)
        require(check.returncode in (0, ADVICE_ON_NAMES), f"Prometheus cannot parse the metrics: {check.stderr}")
        services = set(re.findall(r'\bservice="([a-z]+)', text))
        require(services >= SERVICES, f"{pod['metadata']['name']} has metrics only of {services}")
