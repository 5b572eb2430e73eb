"""Prints the licences of what the executable `plinth` contains: crates, and the code that they bundle.

Most of them require their text to be distributed with the executable.
"""

import re
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

from bundled import bundled
from crates import linked

NAMES = ("licen", "copying", "notice", "copyright", "unlicense")
# Plinth's own licence is the unmodified text of Apache-2.0.
APACHE = Path(__file__).parent.parent / "LICENSE"
MIT = """\
MIT License

Copyright (c) {holders}

Permission is hereby granted, free of charge, to any person obtaining a copy
of this software and associated documentation files (the "Software"), to deal
in the Software without restriction, including without limitation the rights
to use, copy, modify, merge, publish, distribute, sublicense, and/or sell
copies of the Software, and to permit persons to whom the Software is
furnished to do so, subject to the following conditions:

The above copyright notice and this permission notice shall be included in all
copies or substantial portions of the Software.

THE SOFTWARE IS PROVIDED "AS IS", WITHOUT WARRANTY OF ANY KIND, EXPRESS OR
IMPLIED, INCLUDING BUT NOT LIMITED TO THE WARRANTIES OF MERCHANTABILITY,
FITNESS FOR A PARTICULAR PURPOSE AND NONINFRINGEMENT. IN NO EVENT SHALL THE
AUTHORS OR COPYRIGHT HOLDERS BE LIABLE FOR ANY CLAIM, DAMAGES OR OTHER
LIABILITY, WHETHER IN AN ACTION OF CONTRACT, TORT OR OTHERWISE, ARISING FROM,
OUT OF OR IN CONNECTION WITH THE SOFTWARE OR THE USE OR OTHER DEALINGS IN THE
SOFTWARE."""


def standard_text(package: dict[str, Any]) -> str:
    """Returns the text of one of the licences that a package offers. Any other terms stop the build of the packages."""
    name, expression = package["name"], package["license"] or ""
    choices = [] if " AND " in expression else re.split(r" OR |\s*/\s*", expression)
    if "Apache-2.0" in choices:
        return APACHE.read_text(encoding="utf-8").strip()
    if "MIT" in choices:
        return MIT.format(holders=", ".join(package["authors"]) or f"the authors of {name}")
    raise SystemExit(f"packages/licences.py: {name} ships no licence file; add the text for '{expression}'")


def texts(package: dict[str, Any]) -> list[str]:
    """The licences that a package has beside its manifest, or else a standard text."""
    directory = Path(package["manifest_path"]).parent
    files = sorted(path for path in directory.iterdir() if path.is_file() and path.name.lower().startswith(NAMES))
    found = [path.read_text(encoding="utf-8", errors="replace").strip() for path in files]
    return found or [standard_text(package)]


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
