"""Lists the code in the executable `plinth` that is not a crate: C and C++ libraries, web pages, and Rust's runtime."""

import re
import subprocess
import zipfile
from dataclasses import dataclass

from crates import UI_SOURCE, directory_of


@dataclass(frozen=True)
class Bundled:
    name: str
    version: str | None
    licence: str  # as an SPDX expression
    github: str | None = None  # the owner, the repository, and the tag before the version, as in `lz4/lz4@v`
    texts: tuple[str, ...] = ()  # the licences and notices that must accompany it


def bundled() -> list[Bundled]:
    # The downloaded RocksDB brings libstdc++, whose runtime exception asks for no notice.
    runtime = Bundled("libstdc++", None, "GPL-3.0-or-later WITH GCC-exception-3.1")
    return [rocksdb(), lz4(), mimalloc(), jaeger_ui(), swagger_ui(), rust(), runtime]


def find(pattern: str, text: str) -> str:
    """Returns the pattern's first group. A crate that has changed its layout must stop the build of the packages."""
    found = re.search(pattern, text, re.MULTILINE)
    if not found:
        raise SystemExit(f"packages/bundled.py: nothing matches {pattern}; adapt it to the crate's new version")
    return found[1]


def read(crate: str, path: str) -> str:
    return (directory_of(crate) / path).read_text(encoding="utf-8").strip()


def rocksdb() -> Bundled:
    """RocksDB is offered under Apache-2.0 or GPL-2.0, and Plinth uses the former. Parts of it come from LevelDB."""
    crate = "librocksdb-sys"
    holder = find(r"(Copyright .*)", read(crate, "rocksdb/include/rocksdb/db.h"))
    texts = (holder, read(crate, "rocksdb/LICENSE.Apache"), read(crate, "rocksdb/LICENSE.leveldb"))
    version = find(r"\+([\d.]+)$", directory_of(crate).name)
    return Bundled("rocksdb", version, "Apache-2.0 AND BSD-3-Clause", "facebook/rocksdb@v", texts)


def lz4() -> Bundled:
    version = find(r"\+lz4-([\d.]+)$", directory_of("lz4-sys").name)
    return Bundled("lz4", version, "BSD-2-Clause", "lz4/lz4@v", (read("lz4-sys", "liblz4/lib/LICENSE"),))


def mimalloc() -> Bundled:
    crate, source = "libmimalloc-sys", "mimalloc"
    number = int(find(r"define MI_MALLOC_VERSION (\d+)", read(crate, f"{source}/include/mimalloc.h")))
    version = f"{number // 10_000}.{number // 100 % 100}.{number % 100}"
    return Bundled("mimalloc", version, "MIT", "microsoft/mimalloc@v", (read(crate, f"{source}/LICENSE"),))


def jaeger_ui() -> Bundled:
    version = find(r"releases/tag/v([\d.]+)", read(UI_SOURCE, "jaeger-ui/README"))
    texts = (read(UI_SOURCE, "jaeger-ui/LICENSE"),)
    return Bundled("jaeger-ui", version, "Apache-2.0", "jaegertracing/jaeger-ui@v", texts)


def swagger_ui() -> Bundled:
    [path] = directory_of("utoipa-swagger-ui-vendored").glob("res/v*.zip")
    version = path.stem.removeprefix("v")
    with zipfile.ZipFile(path) as archive:
        texts = tuple(archive.read(f"swagger-ui-{version}/{name}").decode().strip() for name in ("NOTICE", "LICENSE"))
    return Bundled("swagger-ui", version, "Apache-2.0", "swagger-api/swagger-ui@v", texts)


def rust() -> Bundled:
    version = subprocess.run(["rustc", "--version"], check=True, capture_output=True, text=True).stdout.split()[1]
    return Bundled("rust-std", version, "MIT OR Apache-2.0", "rust-lang/rust@")
