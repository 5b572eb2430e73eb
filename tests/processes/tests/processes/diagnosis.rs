//! What an operator is told when nodes go down.

use std::process::Command;

use anyhow::{Context as _, ensure};
use plinth_api::coordinator::Processes;
use plinth_api::gateway::ClusterStatus;
use plinth_test_processes::machines::Machines;
use plinth_test_processes::{client, eventually, executable};

use crate::Outcome;

#[test]
fn status_nodes_and_metrics_name_the_nodes_that_are_down() -> Outcome {
    let directory = tempfile::tempdir()?;
    let mut machines = Machines::new(directory.path(), 3)?;
    (1..=3).try_for_each(|machine| machines.start(machine))?;
    let gateway = eventually("the gateway of node-1", || {
        let Processes { processes } = machines.get_json(1, "/v1/processes")?;
        let mut gateways = processes.into_iter().filter(|row| row.service == "gateway-1");
        Ok(gateways.find(|row| row.node.as_str() == "node-1").context("not listed")?.url)
    })?;
    let http = client()?;
    let get = |path: &str| http.get(format!("{gateway}{path}")).send();
    let expect = |health: &str, kinds: &[&str], metric: &str| {
        eventually(health, || {
            let status: ClusterStatus = get("/v1/status")?.json()?;
            let found: Vec<&str> = status.findings.iter().map(|it| it.kind.as_str()).collect();
            ensure!(status.health == health && found == kinds, "{status:#?}");
            let metrics = get("/metrics")?.text()?;
            let mut findings =
                metrics.lines().filter(|it| it.starts_with("plinth_cluster_finding"));
            ensure!(findings.any(|line| line.contains(metric)), "{metrics}");
            Ok(())
        })
    };
    let plinth = |command: &str| -> anyhow::Result<String> {
        let output = Command::new(executable()?).args([command, "--url", &gateway]).output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?.split_whitespace().collect::<Vec<_>>().join(" "))
    };
    expect("ready", &[], r#"kind="none""#)?;
    let printed = Command::new(executable()?).arg("--version").output()?.stdout;
    let version = String::from_utf8(printed)?.trim().replace("plinth", "version");
    eventually("the version of every node", || {
        let status = plinth("status")?;
        ensure!(status.contains(&format!("{version} on node-1, node-2, node-3")), "{status}");
        Ok(())
    })?;

    machines.stop(3)?;
    expect("degraded", &["node_down"], r#"subject="node-3""#)?;
    eventually("the command line", || {
        let (status, nodes) = (plinth("status")?, plinth("nodes")?);
        ensure!(
            status.contains("2 of 3 up") && status.contains("2 nodes instead of 3"),
            "{status}"
        );
        ensure!(nodes.contains("node-3 - down"), "{nodes}");
        Ok(())
    })?;

    machines.stop(2)?;
    expect("unavailable", &["no_quorum"], r#"kind="no_quorum""#)?;
    eventually("the command line", || {
        let status = plinth("status")?;
        for words in ["node-2 and node-3 are down", "commits are not accepted", "1 of 3 up"] {
            ensure!(status.contains(words), "no {words:?} in {status}");
        }
        ensure!(!status.contains("accepting commits") && !status.contains('{'), "{status}");
        Ok(())
    })
}
