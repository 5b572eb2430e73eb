//! Links the compression libraries of a static RocksDB, which `librocksdb-sys` omits, and records RocksDB's version,
//! which its C API does not expose.

use std::env;
use std::path::{Path, PathBuf};

/// The version of the source that the workspace's `librocksdb-sys` bundles.
const BUNDLED_VERSION: &str = "7.9.2";

fn main() {
    for variable in ["ROCKSDB_COMPILE", "ROCKSDB_LIB_DIR", "ROCKSDB_STATIC"] {
        println!("cargo:rerun-if-env-changed={variable}");
    }
    let is_compiled = env::var("ROCKSDB_COMPILE")
        .is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    let version = match env::var_os("ROCKSDB_LIB_DIR").map(PathBuf::from) {
        Some(directory) if !is_compiled => {
            if env::var_os("ROCKSDB_STATIC").is_some() {
                link_compression(&directory);
            }
            library_version(&directory).unwrap_or_else(|| "unknown".to_owned())
        }
        _ => BUNDLED_VERSION.to_owned(),
    };
    println!("cargo:rustc-env=PLINTH_ROCKSDB_VERSION={version}");
}

/// Debian's RocksDB needs all of these. The one from `tools/rocksdb` needs only LZ4, which a crate provides.
fn link_compression(directory: &Path) {
    println!("cargo:rustc-link-search=native={}", directory.display());
    for library in ["snappy", "bz2", "z", "zstd"] {
        if directory.join(format!("lib{library}.a")).exists() {
            println!("cargo:rustc-link-lib=static={library}");
        }
    }
}

/// Reads the `version.h` beside the library, or in the `include` directory of its installation prefix.
fn library_version(directory: &Path) -> Option<String> {
    let mut names = ["librocksdb.a", "librocksdb.so"].into_iter();
    let library = names.find_map(|name| directory.join(name).canonicalize().ok())?;
    let installed = library.ancestors().map(|prefix| prefix.join("include/rocksdb/version.h"));
    let mut headers = std::iter::once(directory.join("version.h")).chain(installed);
    let header = headers.find_map(|path| std::fs::read_to_string(path).ok())?;
    let number = |part: &str| {
        let definition = format!("#define ROCKSDB_{part} ");
        header.lines().find_map(|line| line.strip_prefix(&definition))
    };
    Some([number("MAJOR")?, number("MINOR")?, number("PATCH")?].join("."))
}
