//! Runs the manual's command blocks as a reader would type them beside a cluster of `make up`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use plinth_test_launcher::Terminal;
use plinth_test_processes::python;

use crate::Outcome;

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[test]
fn the_manuals_tour_reads_the_configuration_after_the_wipe() -> Outcome {
    let terminal = Terminal::open()?;
    let headings = [
        "Look at the cluster",
        "Write and read keys",
        "Kill a service",
        "Change the configuration",
        "Make the system transaction fail",
        "Delete every coordinator",
    ];
    let output = terminal.run("docs/start/tour.md", &headings)?;

    ensure!(output.contains("another director has recovered the cluster"), "{output}");
    let (_, after) = output.split_once("source: storage").context(output.clone())?;
    ensure!(after.contains("45000") && after.contains("again"), "data was lost: {output}");
    terminal.cluster.stop()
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

    std::fs::remove_file(docs.path().join("docs/reference/http.md"))?;
    let damaged = check.output()?;
    let complaint = String::from_utf8_lossy(&damaged.stderr);
    ensure!(
        !damaged.status.success() && complaint.contains("links to reference/http.md"),
        "{damaged:?}"
    );
    Ok(())
}

#[test]
fn the_commands_of_the_manual_succeed() -> Outcome {
    let terminal = Terminal::open()?;
    let pages: &[(&str, &[&str])] = &[
        ("docs/reference/cli.md", &["Keys", "Conditions", "Transactions", "Scripts"]),
        ("docs/operate/nodes.md", &["Nodes"]),
        ("docs/develop/modelling.md", &["Key design", "Indexes", "Queues", "Counters"]),
        ("docs/develop/locks.md", &["Leases", "Take a lock"]),
        ("docs/develop/watches.md", &["Read an earlier version", "Watch a prefix"]),
        (
            "docs/operate/troubleshooting.md",
            &[
                "Troubleshooting",
                "Why is it slow?",
                "What is hot?",
                "What takes the space?",
                "Who holds this lock?",
                "What happened last night?",
            ],
        ),
        ("docs/operate/tracing.md", &["Follow a system transaction", "Trace a request"]),
        (
            "docs/internals/configuration.md",
            &["What is stored", "Where a coordinator takes it from"],
        ),
        ("docs/reference/http.md", &["Health", "Changes to the cluster", "Parameters"]),
        ("docs/reference/parameters.md", &["Parameters"]),
        ("docs/operate/upgrades.md", &["Raise the format level", "With curl"]),
    ];
    for (page, headings) in pages {
        terminal.run(page, headings)?;
    }
    terminal.cluster.stop()
}
