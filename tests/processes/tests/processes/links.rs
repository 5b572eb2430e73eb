//! A cluster whose services use only HTTP and JSON.

use anyhow::ensure;
use plinth_test_processes::Cluster;
use plinth_test_processes::cluster::{free_port, up};

use crate::Outcome;

#[test]
fn a_cluster_starts_commits_and_recovers_without_links() -> Outcome {
    let directory = tempfile::tempdir()?;
    let mut command = up(directory.path(), 3)?;
    command.args(["--no-jaeger", "--gateway-port", &free_port()?.to_string()]);
    command.env("PLINTH_NO_LINKS", "1");
    let cluster = Cluster::run(command, directory.path())?;
    let gateway = cluster.gateway()?;
    cluster.put(gateway, "before", "kept")?;
    let epoch = cluster.epoch()?;
    cluster.begin_recovery("a test")?;
    cluster.ready_above(epoch)?;
    cluster.put(gateway, "after", "written")?;
    ensure!(cluster.get(gateway, "before")?.as_deref() == Some("kept"));

    let mut metrics = String::new();
    for row in cluster.of_kind("log")?.into_iter().chain(cluster.of_kind("storage")?) {
        metrics += &cluster.http().get(format!("{}/metrics", row.url)).send()?.text()?;
    }
    ensure!(metrics.contains(r#"route="/v1/entries""#), "no log has received a commit");
    ensure!(!metrics.contains(r#"route="/v1/link""#), "a link was opened");
    cluster.stop()
}
