"""Fails if a Markdown page in the given directory links to a file that the directory does not contain.

`cargo xtask tidy` checks the same pages against the repository, including the headings that they link to.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

# The path of `[text](path#heading)`. The colon excludes URLs.
LINK = re.compile(r"\]\(([^):#\s]+)(?:#[^)]*)?\)")


def dead_links(root: Path, page: Path) -> Iterator[str]:
    for link in LINK.findall(page.read_text(encoding="utf-8")):
        target = (page.parent / link).resolve()
        if not (target.is_relative_to(root) and target.exists()):
            yield f"{page.relative_to(root)} links to {link}, which is not packaged; add it to packages/copy-docs"


def main() -> None:
    root = Path(sys.argv[1]).resolve()
    if not (root / "README.md").is_file():
        sys.exit(f"{root} has no README.md")
    if dead := [link for page in sorted(root.rglob("*.md")) for link in dead_links(root, page)]:
        sys.exit("\n".join(dead))


if __name__ == "__main__":
    main()
