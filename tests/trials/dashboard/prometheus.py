"""A Prometheus that is set up as docs/operate/monitoring.md describes, but scrapes more often."""

import contextlib
import math
import re
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from harness import free_port, request, running, wait_for

ROOT = Path(__file__).resolve().parents[3]
MONITORING = ROOT / "monitoring"

# Scrapes each service separately. Its series have no label `plinth_cluster`, so they pass for a second cluster's.
PER_SERVICE_JOB = """
  - job_name: per-service
    http_sd_configs: [{url: "http://127.0.0.1:GATEWAY_PORT/v1/scrape_targets", refresh_interval: 2s}]
    relabel_configs: [{target_label: job, replacement: plinth}]
"""


@dataclass
class Prometheus:
    port: int
    cluster: str = "local"  # the value of the dashboard's variable

    def get(self, path: str) -> Any:
        return request(self.port, "GET", f"/api/v1/{path}", timeout=60).require_success().json()["data"]

    def query(self, expression: str) -> list[tuple[dict[str, str], float]]:
        """Returns the labels and value of each series that Grafana would draw, which excludes NaN."""
        expression = expression.replace("$cluster", self.cluster)
        results = self.get(f"query?{urlencode({'query': expression})}")["result"]
        samples = [(result["metric"], float(result["value"][1])) for result in results]
        return [(labels, value) for labels, value in samples if math.isfinite(value)]

    def total(self, expression: str) -> float:
        return sum(value for _, value in self.query(expression))


@contextlib.contextmanager
def scraping(gateway_port: int, directory: Path) -> Iterator[Prometheus]:
    """Scrapes a cluster during a block, both by node and by service."""
    shutil.copy(MONITORING / "alerts.yml", directory)
    config = directory / "prometheus.yml"
    text = re.sub(r"_interval: \d+s", "_interval: 3s", (MONITORING / config.name).read_text())
    text = re.sub(r"localhost:400(\d)", lambda node: f"127.0.0.1:{gateway_port + int(node[1])}", text)
    config.write_text(text + PER_SERVICE_JOB.replace("GATEWAY_PORT", str(gateway_port)))

    prometheus = Prometheus(free_port())
    server = [
        f"{ROOT}/tools/external/prometheus",
        f"--config.file={config}",
        f"--storage.tsdb.path={directory}/tsdb",
        f"--web.listen-address=127.0.0.1:{prometheus.port}",
    ]
    with running(server, directory / "prometheus.log"):
        wait_for("Prometheus scrapes", lambda: prometheus.total("up"), interval=0.5, ignoring=(OSError,))
        yield prometheus
