//! Checks that `make test` can reuse the build of `make up`.
//!
//! Cargo adds the features that tests ask for only when it builds tests. One such feature of a shared dependency compiles
//! everything above that dependency a second time.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::ensure;

/// Returns each crate in a build of the default members, followed by its features.
fn crates(edges: &str) -> anyhow::Result<BTreeSet<String>> {
    let output = Command::new("cargo")
        .args(["tree", "--offline", "--prefix=none", "--format={p} [{f}]", "--edges", edges])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .output()?;
    ensure!(output.status.success(), "cargo tree: {}", String::from_utf8_lossy(&output.stderr));

    // A crate that was listed before has a mark.
    let text = String::from_utf8(output.stdout)?;
    Ok(text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}

/// Returns a message for each crate that the tests need with other features.
pub(crate) fn check() -> anyhow::Result<Vec<String>> {
    let (without_tests, with_tests) = (crates("normal,build")?, crates("normal,build,dev")?);
    let message = |krate| {
        format!(
            "tests change the features of {krate}; ask for the same ones in tools/xtask/Cargo.toml"
        )
    };
    Ok(without_tests.difference(&with_tests).map(message).collect())
}
