"""Prints the licences of what the executable `plinth` contains: crates, and C and C++ libraries.

Most of them require their text to be distributed with the executable.
"""

import json
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

NAMES = ("licen", "copying", "notice", "copyright", "unlicense")
# Licences of C and C++ libraries that a crate bundles.
BUNDLED = {
    # RocksDB is offered under Apache-2.0 or GPL-2.0; Plinth uses the former. Parts of it come from LevelDB.
    "librocksdb-sys": ("rocksdb/LICENSE.Apache", "rocksdb/LICENSE.leveldb"),
    "lz4-sys": ("liblz4/lib/LICENSE",),
}
# The Jaeger UI comes from this crate. Its dependencies are not linked.
UI_SOURCE = "otlp-embedded"


def linked(metadata: dict[str, Any]) -> list[dict[str, Any]]:
    """The packages that `plinth` depends on other than for its build and tests, without the workspace's."""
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


def texts(package: dict[str, Any]) -> list[str]:
    """The licences that a package has beside its manifest, or at least their names."""
    directory = Path(package["manifest_path"]).parent
    files = sorted(path for path in directory.iterdir() if path.is_file() and path.name.lower().startswith(NAMES))
    files += [directory / name for name in BUNDLED.get(package["name"], ())]
    found = [path.read_text(encoding="utf-8", errors="replace").strip() for path in files]
    return found or [f"{package['license'] or 'no licence named'}\n{package['repository'] or ''}".strip()]


def main() -> None:
    """Groups what has the same text."""
    host = subprocess.run(["rustc", "--print=host-tuple"], check=True, capture_output=True, text=True).stdout.strip()
    command = ["cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={host}"]
    command.append(f"--features=plinth-jaeger-ui/{UI_SOURCE}")
    metadata = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    holders: dict[str, list[str]] = defaultdict(list)
    shown: dict[str, str] = {}
    for package in linked(metadata):
        for text in texts(package):
            # Copies differ in how their lines are broken.
            key = " ".join(text.split())
            holders[key].append(f"{package['name']} {package['version']}")
            shown.setdefault(key, text)
    # The downloaded RocksDB also brings libstdc++, whose runtime exception asks for no notice.
    for key, names in holders.items():
        sys.stdout.write(f"{'=' * 80}\n{', '.join(dict.fromkeys(names))}\n{'=' * 80}\n\n{shown[key]}\n\n")


if __name__ == "__main__":
    main()
