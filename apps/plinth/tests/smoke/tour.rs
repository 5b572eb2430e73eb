//! Runs the commands of the README.

use anyhow::{Context as _, ensure};
use plinth_test_launcher::{Terminal, eventually};

use crate::Outcome;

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
