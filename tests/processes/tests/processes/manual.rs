//! Runs the manual's command blocks as a reader would type them beside a cluster of `make up`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use plinth_test_processes::{Cluster, eventually, executable, python};

use crate::Outcome;

/// Makes every failure end the script, including an HTTP error status.
const PRELUDE: &str = "set -eo pipefail\n\
    curl() { command curl --silent --show-error --fail-with-body --noproxy '*' \"$@\"; }\n";

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// A reader's terminal, in the directory that contains `data`.
struct Terminal {
    cluster: Cluster,
    directory: tempfile::TempDir,
}

impl Terminal {
    fn open() -> anyhow::Result<Terminal> {
        let directory = tempfile::tempdir()?;
        std::fs::copy(repository().join("README.md"), directory.path().join("README.md"))?;
        Ok(Terminal { cluster: Cluster::start(&directory.path().join("data"))?, directory })
    }

    /// Runs the code blocks below these headings as one script, and returns its output.
    fn run(&self, page: &str, headings: &[&str]) -> anyhow::Result<String> {
        let text = std::fs::read_to_string(repository().join(page))?;
        let mut script = PRELUDE.to_owned();
        for heading in headings {
            let (_, rest) =
                text.split_once(&format!("# {heading}\n")).context(heading.to_string())?;
            let section = rest.lines().take_while(|line| !line.starts_with('#'));
            let code = section.filter_map(|line| line.strip_prefix("    "));
            // Lines that begin with an arrow show a response.
            let commands: Vec<&str> = code.filter(|line| !line.starts_with("->")).collect();
            ensure!(!commands.is_empty(), "{page} has no commands below {heading}");
            script += &(commands.join("\n") + "\n");
        }
        let address = self.cluster.gateway()?.trim_start_matches("http://");
        let executable = executable()?;
        let bin = executable.parent().context("a directory")?.display();
        let output = Command::new("bash")
            .args(["-c", &script.replace("localhost:4000", address)])
            .current_dir(self.directory.path())
            .env("PATH", format!("{bin}:{}", std::env::var("PATH")?))
            .env("PLINTH_URL", address)
            .stdin(Stdio::null())
            .output()?;
        ensure!(output.status.success(), "{page}:\n{script}\n{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

#[test]
fn the_tour_restores_the_configuration_from_storage() -> Outcome {
    let terminal = Terminal::open()?;
    let output = terminal.run("README.md", &["A one-minute tour", "Use it"])?;
    let (_, after) = output.split_once("source: storage").context(output.clone())?;
    ensure!(after.contains("45000"), "the parameter was lost: {output}");
    let links: Vec<&str> = output.lines().filter_map(|line| line.strip_prefix("trace: ")).collect();
    ensure!(links.len() == 2, "{output}");
    for link in links {
        eventually("the linked trace", || {
            let request = terminal.cluster.http().get(link.replace("/trace/", "/api/traces/"));
            let trace = request.send()?.text()?;
            ensure!(trace.contains("system_transaction") && trace.contains("\"apply\""), "{link}");
            Ok(())
        })?;
    }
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
