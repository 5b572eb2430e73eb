"""Prints the licences of what the executable `plinth` contains: crates, and the code that they bundle.

Most of them require their text to be distributed with the executable.
"""

import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

from bundled import bundled
from crates import linked

NAMES = ("licen", "copying", "notice", "copyright", "unlicense")


def texts(package: dict[str, Any]) -> list[str]:
    """The licences that a package has beside its manifest, or at least their names."""
    directory = Path(package["manifest_path"]).parent
    files = sorted(path for path in directory.iterdir() if path.is_file() and path.name.lower().startswith(NAMES))
    found = [path.read_text(encoding="utf-8", errors="replace").strip() for path in files]
    return found or [f"{package['license'] or 'no licence named'}\n{package['repository'] or ''}".strip()]


def main() -> None:
    """Groups what has the same text."""
    parts = [(f"{package['name']} {package['version']}", texts(package)) for package in linked()]
    parts += [(f"{part.name} {part.version or ''}".strip(), list(part.texts) or [part.licence]) for part in bundled()]

    holders: dict[str, list[str]] = defaultdict(list)
    shown: dict[str, str] = {}
    for name, licences in parts:
        for text in licences:
            # Copies differ in how their lines are broken.
            key = " ".join(text.split())
            holders[key].append(name)
            shown.setdefault(key, text)

    for key, names in holders.items():
        sys.stdout.write(f"{'=' * 80}\n{', '.join(dict.fromkeys(names))}\n{'=' * 80}\n\n{shown[key]}\n\n")


if __name__ == "__main__":
    main()
