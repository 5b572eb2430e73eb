"""The chart's files, and the programs that the lint and the trials run."""

import json
import os
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import CheckError, require
from ruamel.yaml import YAML

from . import api_server

Values = dict[str, Any]

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "charts/plinth"
MANUAL = ROOT / "docs/operate/kubernetes.md"
PROGRAMS = ROOT / "target/tools/bin"
HELM = PROGRAMS / "helm"
# The beginning of the line that a node logs while `--stop-wait` delays its stop.
WAITS_TO_STOP = "waiting to stop:"
# The beginning of the command that empty nodes log while none of them may found a cluster.
PREPARES = "plinth init --data-dir"
# The choices that rendered manifests must make.
CHOICES: Values = {"open": False, "tls": {"enabled": True}, "zones": "host", "pruneUsers": False}
PARSER = YAML(typ="safe")


def run(*command: str | Path, stdin: str = "", timeout: float | None = None) -> str:
    """Returns the output of a command that must succeed."""
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=timeout)
    require(result.returncode == 0, f"`{' '.join(map(str, command))}` failed: {result.stderr}{result.stdout}")
    return result.stdout


def refusal(action: Callable[[], object]) -> str:
    """Returns the error of an action that must fail."""
    try:
        action()
    except CheckError as error:
        return str(error)
    raise CheckError("a command has succeeded that should have been refused")


def template(values: Values, *flags: str, chart: Path = CHART, name: str = "db") -> list[Any]:
    """Returns the objects of `helm template`."""
    text = run(HELM, "template", name, chart, "--values=-", *flags, stdin=json.dumps(values))
    return [document for document in PARSER.load_all(text) if document]


def render(values: Values, name: str = "db") -> list[Any]:
    """Returns the rendered manifests, with `CHOICES` where `values` makes none."""
    return template(CHOICES | values, name=name)


def render_release(values: Values, existing: list[Any] | None = None, is_install: bool = False) -> list[Any]:
    """Returns the objects and hooks of an install, or of an upgrade of `existing`."""
    with api_server.serving(existing or []) as url:
        server = f"--kube-apiserver={url}", f"--kubeconfig={os.devnull}", "--namespace=default"
        upgrade = ["--is-upgrade"] if existing and not is_install else []
        return template(values, "--dry-run=server", "--disable-openapi-validation", *server, *upgrade)


def find(objects: list[Any], kind: str, name: str | None = None) -> Any:
    return next(it for it in objects if it["kind"] == kind and name in (None, it["metadata"]["name"]))


def hooks_of(rendered: Any) -> set[str]:
    return set(rendered["metadata"].get("annotations", {}).get("helm.sh/hook", "").split(",")) - {""}


def projected_files(pod: Any, objects: list[Any]) -> dict[str, tuple[tuple[str, str], str]]:
    """Returns each file below /secrets, with the kind and name of its source, and its key there."""
    files: dict[str, tuple[tuple[str, str], str]] = {}
    for projection in pod["volumes"][0]["projected"]["sources"]:
        [(field, settings)] = projection.items()
        source = "Secret" if field == "secret" else "ConfigMap", settings["name"]
        items = settings.get("items") or [{"key": key, "path": key} for key in find(objects, *source)["data"]]
        files |= {f"/secrets/{item['path']}": (source, item["key"]) for item in items}
    return files


def documented_ports() -> set[int]:
    """Returns the ports in the manual's table."""
    rows = re.findall(r"^\| (\d{4})(?: to (\d{4}))? \|", MANUAL.read_text(), re.MULTILINE)
    return {port for first, last in rows for port in range(int(first), int(last or first) + 1)}
