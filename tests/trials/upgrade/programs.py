"""Runs the previous release's examples, and the tests of its Python client, against a new cluster of this release.

The programs check their own results. Run this with the Python of .venv, which has their dependencies.
"""

import argparse
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from harness import Cluster
from harness.processes import Command

TIMEOUT_SECONDS = 1200


def commands(previous: Path, url: str, secret: Path) -> dict[str, Command]:
    """Returns the command of each program, by its name."""
    examples = previous / "source/examples"
    languages: list[dict[str, Command]] = [
        {file.name: [file, url] for file in sorted(examples.glob("curl/*.sh"))},
        {file.name: [sys.executable, file, url] for file in sorted(examples.glob("python/*.py"))},
        {file.name: [file, f"--secret-file={secret}", url] for file in sorted(previous.glob("example-*"))},
    ]
    if not all(languages):
        sys.exit(f"{previous} lacks some examples; remove it, so that it is built again")

    # A candidate runs until it is stopped, so it passes once it has led.
    candidate = 'timeout 15 "$0" "$1" ada | grep --max-count=1 "ada leads"'
    languages[0]["leader.sh"] = ["sh", "-c", candidate, examples / "curl/leader.sh", url]

    # These tests delete all keys and kill processes, so they come last.
    tests: Command = [sys.executable, "-m", "pytest", "--quiet", "-p", "no:cacheprovider", "clients/python"]
    return {name: command for programs in languages for name, command in programs.items()} | {"Python's tests": tests}


def run_all(cluster: Cluster, previous: Path) -> list[str]:
    """Returns the names of the programs that fail."""
    url = f"http://127.0.0.1:{cluster.gateway_port}"
    source = previous / "source"
    environment = cluster.environment | {"PLINTH_TEST_URL": url, "PYTHONPATH": str(source / "clients/python/src")}

    failed = []
    for name, command in commands(previous, url, cluster.directory / "secret").items():
        # `timeout` ends the program's children too, and a hang is then reported like any other failure.
        limited = ["timeout", "--verbose", str(TIMEOUT_SECONDS), *command]
        result = subprocess.run(limited, cwd=source, env=environment, capture_output=True, text=True)
        if result.returncode == 0:
            print(f"ok: {name}:", *result.stdout.splitlines()[-1:])
        else:
            print(f"FAIL: {name}\n{result.stdout}{result.stderr}")
            failed.append(name)
    return failed


def main() -> None:
    parser = argparse.ArgumentParser(prog="upgrade.programs", description=__doc__)
    parser.add_argument("old", type=Path, help="the executable that tools/packaging/previous-release has built")
    parser.add_argument("new", type=Path, help="the executable of this release")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("the test was ended"))

    with tempfile.TemporaryDirectory(prefix="plinth-programs-") as work:
        cluster = Cluster(arguments.new.resolve(), Path(work) / "data")
        with cluster.detached():
            failed = run_all(cluster, arguments.old.resolve().parent)
    if failed:
        sys.exit(f"these programs of the previous release fail: {', '.join(failed)}")


if __name__ == "__main__":
    main()
