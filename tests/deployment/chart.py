"""The chart's files, and the programs that the lint and the trials run."""

import re
import subprocess
from pathlib import Path

from harness import require

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "charts/plinth"
MANUAL = ROOT / "docs/kubernetes.md"
PROGRAMS = ROOT / "target/tools/bin"
HELM = PROGRAMS / "helm"


def run(*command: str | Path, stdin: str = "") -> str:
    """Returns the output of a command that must succeed."""
    result = subprocess.run(command, input=stdin, capture_output=True, text=True)
    require(result.returncode == 0, f"`{' '.join(map(str, command))}` failed: {result.stderr}{result.stdout}")
    return result.stdout


def documented_ports() -> set[int]:
    """Returns the ports in the manual's table."""
    rows = re.findall(r"^\| (\d{4})(?: to (\d{4}))? \|", MANUAL.read_text(), re.MULTILINE)
    return {port for first, last in rows for port in range(int(first), int(last or first) + 1)}
