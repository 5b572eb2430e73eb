//! Records RocksDB's version, which its C API does not expose, and completes the linking of a precompiled library.
//! See docs/adr/0011-rocksdb.md.

use std::env;
use std::error::Error;
use std::path::{Path, PathBuf};

fn main() {
    for variable in ["ROCKSDB_COMPILE", "ROCKSDB_LIB_DIR", "ROCKSDB_STATIC"] {
        println!("cargo::rerun-if-env-changed={variable}");
    }
    match configure() {
        Ok(version) => println!("cargo::rustc-env=PLINTH_ROCKSDB_VERSION={version}"),
        Err(error) => println!("cargo::error={error}"),
    }
}

/// Returns the version of the library that will be linked.
fn configure() -> Result<String, Box<dyn Error>> {
    let source = PathBuf::from(env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?);
    let bundled = read_version(&source.join("rocksdb/include/rocksdb/version.h"))
        .ok_or("cannot read the version of the RocksDB in librocksdb-sys")?;
    let Some(directory) = library_directory() else { return Ok(bundled) };

    // Another version might link, but the bindings are generated from the bundled header, and old versions lose data.
    let installed = directory.ancestors().map(|prefix| prefix.join("include/rocksdb/version.h"));
    let mut headers = std::iter::once(directory.join("version.h")).chain(installed);
    let version = headers.find_map(|header| read_version(&header));
    if version.as_ref() != Some(&bundled) {
        let found = version.map_or("no version.h".to_owned(), |it| format!("version {it}"));
        return Err(format!(
            "Plinth needs RocksDB {bundled}, but {} has {found}; unset ROCKSDB_LIB_DIR, and in a checkout run `make setup`",
            directory.display()
        )
        .into());
    }

    // librocksdb-sys links only the compression libraries that its features select. `tools/external/rocksdb` supplies stand-ins for
    // the others, and a library from elsewhere may have the real ones beside it.
    if env::var_os("ROCKSDB_STATIC").is_some() {
        println!("cargo::rustc-link-search=native={}", directory.display());
        for library in ["unused_codecs", "snappy", "z", "zstd"] {
            if directory.join(format!("lib{library}.a")).exists() {
                println!("cargo::rustc-link-lib=static:-bundle={library}");
            }
        }
    }
    Ok(bundled)
}

/// Returns the directory of the precompiled library, by the same rule as librocksdb-sys.
fn library_directory() -> Option<PathBuf> {
    let is_compiled = env::var("ROCKSDB_COMPILE")
        .is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    env::var_os("ROCKSDB_LIB_DIR").filter(|_| !is_compiled).map(PathBuf::from)
}

fn read_version(header: &Path) -> Option<String> {
    let header = std::fs::read_to_string(header).ok()?;
    let number = |part: &str| {
        let definition = format!("#define ROCKSDB_{part} ");
        header.lines().find_map(|line| line.strip_prefix(&definition))
    };
    Some([number("MAJOR")?, number("MINOR")?, number("PATCH")?].join("."))
}
