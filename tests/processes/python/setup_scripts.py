"""Tests the set-up scripts against a small channel on loopback, with a stand-in for RocksDB that compiles at once."""

import functools
import hashlib
import http.server
import json
import os
import shutil
import subprocess
import tempfile
import threading
import unittest
import zipfile
from pathlib import Path

ROOT = Path(__file__).parents[3]
VERSION = (ROOT / "tools/external/rocksdb").read_text().split("\nversion=")[1].split()[0]
ROCKSDB = f"linux-aarch64/rocksdb-{VERSION}-h0_1_default.conda"

HEADER = """
typedef struct options rocksdb_options_t;
typedef struct store rocksdb_t;
rocksdb_options_t *rocksdb_options_create(void);
void rocksdb_options_set_create_if_missing(rocksdb_options_t *, unsigned char);
rocksdb_t *rocksdb_open(const rocksdb_options_t *, const char *, char **);
void rocksdb_close(rocksdb_t *);
"""
# Like the real library, it refers to compression functions that it does not call.
LIBRARY = """
void ZSTD_createCCtx(void), deflate(void), LZ4_compress_fast(void), _ZN6snappy8CompressEv(void);
void unused(void) { ZSTD_createCCtx(); deflate(); LZ4_compress_fast(); _ZN6snappy8CompressEv(); }
void rocksdb_options_create(void) {}
void rocksdb_options_set_create_if_missing(void) {}
void rocksdb_open(void) {}
void rocksdb_close(void) {}
"""


def write(path, text="", mode=0o644):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


class Channel(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        if self.server.failures > 0:
            self.server.failures -= 1
            self.send_error(503)
        else:
            super().do_GET()

    def log_message(self, *_):
        pass


class SetUp(unittest.TestCase):
    def setUp(self):
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.checkout, self.channel = self.work / "checkout", self.work / "channel"
        shutil.copytree(ROOT / "tools/external", self.checkout / "tools/external")
        shutil.copy(ROOT / "Cargo.lock", self.checkout)

        handler = functools.partial(Channel, directory=self.channel)
        self.server = self.enterContext(http.server.HTTPServer(("127.0.0.1", 0), handler))
        self.server.failures = 0
        threading.Thread(target=self.server.serve_forever, args=[0.01]).start()
        self.addCleanup(self.server.shutdown)

        # Cargo is called only to compile RocksDB, and the pauses between attempts need not pass.
        write(self.work / "bin/cargo", f"#!/bin/sh\ntouch {self.work}/compiling\nexit 1\n", 0o755)
        write(self.work / "bin/sleep", "#!/bin/sh\n", 0o755)
        self.use_host("aarch64")

        write(self.work / "runtime/lib/gcc/host/14/libstdc++.a", "!<arch>\n")
        self.publish("noarch/libstdcxx-devel_linux-aarch64-14.1.0-h0_1.conda", self.work / "runtime")
        # The newest runtime is not that of the library's compiler.
        self.publish("noarch/libstdcxx-devel_linux-aarch64-15.1.0-h0_1.conda", self.work / "bin")

    def use_host(self, processor):
        write(self.work / "bin/rustc", f"#!/bin/sh\necho {processor}-unknown-linux-gnu\n", 0o755)

    def publish(self, name, contents):
        package = self.channel / name
        package.parent.mkdir(parents=True, exist_ok=True)
        archive = subprocess.check_output(["tar", "--create", "--zstd", "--directory", contents, "."])
        with zipfile.ZipFile(package, "w") as file:
            file.writestr("pkg-test.tar.zst", archive)

        entries = {
            it.name: {
                "depends": ["libstdcxx >=14"],
                "sha256": hashlib.sha256(it.read_bytes()).hexdigest(),
                "timestamp": number,
            }
            for number, it in enumerate(sorted(package.parent.glob("*.conda")))
        }
        index = json.dumps({"info": {}, "packages.conda": entries}, indent=1).encode()
        (package.parent / "repodata.json.zst").write_bytes(subprocess.check_output(["zstd", "-c"], input=index))

    def publish_rocksdb(self, name=ROCKSDB, source=LIBRARY):
        contents = self.work / "rocksdb"
        write(contents / "include/rocksdb/c.h", HEADER)
        write(contents / "include/rocksdb/version.h")
        write(contents / "lib/rocksdb.c", source)
        subprocess.run("cc -c rocksdb.c && ar rcs librocksdb.a rocksdb.o", shell=True, cwd=contents / "lib", check=True)
        self.publish(name, contents)

    def run_script(self, name, **variables):
        environment = {
            "PATH": f"{self.work / 'bin'}:{os.environ['PATH']}",
            "PLINTH_CONDA_MIRROR": f"http://127.0.0.1:{self.server.server_port}",
            **variables,
        }
        script = self.checkout / "tools/external" / name
        return subprocess.run([script], env=environment, capture_output=True, text=True)

    def assert_rocksdb(self, outcome, message="", **variables):
        result = self.run_script("rocksdb", **variables)
        if (self.work / "compiling").exists():
            actual = "compiles"
        else:
            actual = "downloads" if result.returncode == 0 else "stops"
        self.assertEqual(actual, outcome, result.stderr)
        self.assertIn(message, result.stderr)
        self.assertEqual((self.checkout / ".rocksdb/cargo.toml").exists(), outcome == "downloads")

    def test_arm_gets_the_library_of_the_index_despite_a_failed_request(self):
        self.publish_rocksdb()
        self.server.failures = 2
        self.assert_rocksdb("downloads")

    def test_an_outage_of_the_channel_is_retried_by_the_next_run(self):
        self.publish_rocksdb()
        self.server.failures = 100
        self.assert_rocksdb("stops", "Run the command again")
        self.server.failures = 0
        self.assert_rocksdb("downloads")

    def test_a_mirror_without_an_index_starts_no_compilation(self):
        self.assert_rocksdb("stops", "404")

    def test_a_package_that_differs_from_the_index_is_refused(self):
        self.publish_rocksdb()
        with (self.channel / ROCKSDB).open("ab") as package:
            package.write(b"x")
        self.assert_rocksdb("stops", "wrong checksum")

    def test_a_mirror_without_the_pinned_package_starts_no_compilation(self):
        self.use_host("x86_64")
        self.assert_rocksdb("stops", "PLINTH_ROCKSDB=compile")
        self.assert_rocksdb("compiles", PLINTH_ROCKSDB="compile")

    def test_another_version_is_no_substitute(self):
        self.publish_rocksdb("linux-aarch64/rocksdb-7.8.3-h0_1_default.conda")
        self.assert_rocksdb("compiles", "offers no compiled library")

    def test_a_library_that_cannot_be_linked_is_compiled_instead(self):
        self.publish_rocksdb(source=LIBRARY + "void absent(void); void calls(void) { absent(); }")
        self.assert_rocksdb("compiles", "undefined reference")

    def test_libclang_is_found_in_the_layout_of_each_distribution(self):
        layouts = {
            "fedora": ("lib64/libclang.so.20.1", "lib/clang/20"),
            "newer-fedora": ("lib64/llvm20/lib64/libclang.so.20.1", "lib/clang/20"),
            "arch": ("lib/libclang.so", "lib/clang/20"),
            "debian": ("lib/x86_64-linux-gnu/libclang-19.so.1", "lib/llvm-19/lib/clang/19"),
        }
        for name, (library, resources) in layouts.items():
            library = self.work / name / library
            write(library)
            write(library.with_name("libclang-cpp.so.20"))

            def found(library=library):
                return self.run_script("libclang", LD_LIBRARY_PATH=str(library.parent)).stdout.strip()

            self.assertNotIn(name, found(), "a library without its headers")
            write(self.work / name / resources / "include/stddef.h")
            self.assertEqual(found(), str(library))

    def test_a_chosen_directory_without_libclang_is_refused(self):
        write(self.work / "llvm/libclang-cpp.so.20")
        self.assertEqual(self.run_script("libclang", LIBCLANG_PATH=str(self.work / "llvm")).returncode, 1)


if __name__ == "__main__":
    unittest.main()
