//! Checks what is linked into the executable.

use std::process::Command;

const PLINTH: &str = env!("CARGO_BIN_EXE_plinth");

fn output(program: &str, argument: &str) -> anyhow::Result<String> {
    let output = Command::new(program).arg(argument).output()?;
    anyhow::ensure!(output.status.success(), "{program} failed: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

#[test]
fn the_version_names_the_rocksdb_that_setup_downloads() {
    let script = include_str!("../../../../tools/external/rocksdb");
    let pinned = script.lines().find_map(|line| line.strip_prefix("version=")).unwrap();

    let version = output(PLINTH, "version").unwrap();
    assert!(version.lines().any(|line| line == format!("rocksdb {pinned}")), "{version}");
}

#[test]
fn only_libraries_of_a_minimal_system_are_needed() {
    let listed = output("ldd", PLINTH).unwrap();
    let needed = listed.lines().filter(|line| line.contains("=>"));
    let needed: Vec<_> = needed.filter_map(|line| line.trim().split('.').next()).collect();

    let minimal = ["libc", "libm", "libdl", "libpthread", "librt", "libgcc_s", "libstdc++"];
    assert!(needed.contains(&"libc"), "{listed}");
    assert!(needed.iter().all(|library| minimal.contains(library)), "{listed}");
}
