"""Prints the bill of materials of the executable `plinth` in CycloneDX's JSON format. The argument is its version."""

import json
import sys
import tomllib
from pathlib import Path
from typing import Any
from urllib.parse import quote

from bundled import Bundled, bundled
from crates import linked


def describe_crate(crate: dict[str, Any], checksum: str) -> dict[str, Any]:
    purl = f"pkg:cargo/{crate['name']}@{quote(crate['version'])}"
    described: dict[str, Any] = {
        "type": "library",
        "name": crate["name"],
        "version": crate["version"],
        "purl": purl,
        "hashes": [{"alg": "SHA-256", "content": checksum}],
    }
    if crate["license"]:
        # Old manifests separate alternatives with a slash.
        described["licenses"] = [{"expression": crate["license"].replace("/", " OR ")}]
    return described


def describe_bundled(part: Bundled) -> dict[str, Any]:
    described: dict[str, Any] = {"type": "library", "name": part.name, "licenses": [{"expression": part.licence}]}
    if part.version:
        described["version"] = part.version
    if part.github:
        described["purl"] = f"pkg:github/{part.github}{part.version}"
    return described


def main() -> None:
    """Takes the checksums from Cargo.lock. The output has no time or serial number, so it is reproducible."""
    locked = tomllib.loads(Path("Cargo.lock").read_text(encoding="utf-8"))["package"]
    checksums = {(crate["name"], crate["version"]): crate.get("checksum") for crate in locked}
    crates = [describe_crate(crate, checksums[crate["name"], crate["version"]]) for crate in linked()]
    executable = {
        "type": "application",
        "name": "plinth",
        "version": sys.argv[1],
        "licenses": [{"expression": "Apache-2.0"}],
    }
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": executable},
        "components": crates + [describe_bundled(part) for part in bundled()],
    }
    sys.stdout.write(json.dumps(document, indent=2) + "\n")


if __name__ == "__main__":
    main()
