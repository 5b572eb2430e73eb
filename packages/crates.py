"""Lists the crates that the executable `plinth` contains."""

import functools
import json
import subprocess
from pathlib import Path
from typing import Any

# The Jaeger UI comes from this crate. Its dependencies are not linked.
UI_SOURCE = "otlp-embedded"


@functools.cache
def cargo_metadata() -> dict[str, Any]:
    host = subprocess.run(["rustc", "--print=host-tuple"], check=True, capture_output=True, text=True).stdout.strip()
    command = ["cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={host}"]
    command.append(f"--features=plinth-jaeger-ui/{UI_SOURCE}")
    metadata: dict[str, Any] = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    return metadata


def directory_of(name: str) -> Path:
    """Returns the directory with a crate's sources. The workspace must use only one version of it."""
    [package] = [package for package in cargo_metadata()["packages"] if package["name"] == name]
    return Path(package["manifest_path"]).parent


def linked() -> list[dict[str, Any]]:
    """The packages that `plinth` depends on other than for its build and tests, without the workspace's."""
    metadata = cargo_metadata()
    nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}
    packages = {package["id"]: package for package in metadata["packages"]}
    todo = [member for member in metadata["workspace_members"] if packages[member]["name"] == "plinth"]
    found = set(todo)
    while todo:
        for dependency in nodes[todo.pop()]["deps"]:
            is_linked = any(kind["kind"] is None for kind in dependency["dep_kinds"])
            if is_linked and dependency["pkg"] not in found and packages[dependency["pkg"]]["name"] != UI_SOURCE:
                found.add(dependency["pkg"])
                todo.append(dependency["pkg"])
    found.update(key for key, package in packages.items() if package["name"] == UI_SOURCE)
    others = [packages[key] for key in found.difference(metadata["workspace_members"])]
    return sorted(others, key=lambda package: (package["name"], package["version"]))
