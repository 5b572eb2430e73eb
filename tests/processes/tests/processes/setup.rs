//! The set-up scripts. Their tests are in `python/setup_scripts.py`.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use plinth_test_processes::python;

use crate::Outcome;

#[test]
fn setup_finds_libclang_and_compiles_rocksdb_only_if_it_must() -> Outcome {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/setup_scripts.py");
    let status = Command::new(python()?).arg("-B").arg(tests).status()?;
    ensure!(status.success(), "the tests ended with {status}");
    Ok(())
}
