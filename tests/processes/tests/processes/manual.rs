//! Runs the manual's command blocks as a reader would type them beside a cluster of `make up`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use plinth_test_launcher::Terminal;
use plinth_test_processes::python;

use crate::Outcome;

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[test]
fn the_packaged_manual_contains_the_files_that_it_links_to() -> Outcome {
    let docs = tempfile::tempdir()?;
    let copied = Command::new(repository().join("packages/copy-docs")).arg(docs.path()).output()?;
    ensure!(copied.status.success(), "{copied:?}");
    let mut check = Command::new(python()?);
    check.arg(repository().join("packages/check_links.py")).arg(docs.path());
    let whole = check.output()?;
    ensure!(whole.status.success(), "{}", String::from_utf8_lossy(&whole.stderr));

    std::fs::remove_file(docs.path().join("docs/api.md"))?;
    let damaged = check.output()?;
    let complaint = String::from_utf8_lossy(&damaged.stderr);
    ensure!(!damaged.status.success() && complaint.contains("links to docs/api.md"), "{damaged:?}");
    Ok(())
}

#[test]
fn the_commands_of_the_manual_succeed() -> Outcome {
    let terminal = Terminal::open()?;
    let pages: [(&str, &[&str]); 5] = [
        (
            "docs/cli.md",
            &[
                "Keys",
                "Conditions",
                "Leases",
                "Locks",
                "Transactions",
                "Inspecting a cluster",
                "Scripts",
            ],
        ),
        (
            "docs/persistent-configuration.md",
            &["What is stored", "Where a coordinator takes it from"],
        ),
        ("docs/api.md", &["Health", "Changes to the cluster", "Parameters"]),
        ("docs/operations.md", &["Operations", "Parameters"]),
        ("docs/upgrades.md", &["Raise the format level", "With curl"]),
    ];
    for (page, headings) in pages {
        terminal.run(page, headings)?;
    }
    terminal.cluster.stop()
}
