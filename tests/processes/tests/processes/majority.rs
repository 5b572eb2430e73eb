//! Commits wait for a majority of the logs, so a cluster does not notice the failure of a node without the director.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use plinth_api::coordinator::{ClusterHealth, ProcessRow};
use plinth_api::director::LiveLayout;
use plinth_api::gateway::ReadVersionAnswer;
use plinth_api::log;
use plinth_test_processes::added::done;
use plinth_test_processes::cluster::reference;
use plinth_test_processes::soak::Shared;
use plinth_test_processes::soak::writer::{Writer, prefix};
use plinth_test_processes::{Cluster, Frozen, eventually, has_ended, has_kind};
use plinth_types::NodeId;

use crate::Outcome;
use crate::failures::caused_by;
use crate::soak::check_ledgers;

/// The writes that must be acknowledged after each fault.
const WRITES: u64 = 40;

/// Returns true if the current epoch commits on a majority of the logs.
pub(crate) fn has_majority(cluster: &Cluster) -> anyhow::Result<bool> {
    Ok(cluster.get_json::<LiveLayout>("/v1/layout")?.recorded.config.layout.majority)
}

/// Makes commits wait for all logs, as those of an upgraded cluster do. Returns the first such epoch.
pub(crate) fn require_all_logs(cluster: &Cluster) -> anyhow::Result<u64> {
    let before = cluster.epoch()?;
    done(cluster, &["config", "set", "majority_commit=0"], "by a new epoch")?;
    let epoch = cluster.ready_above(before)?;
    ensure!(!has_majority(cluster)?, "epoch {epoch} still commits on a majority");
    Ok(epoch)
}

/// Waits until the director reports that a log lacks commits, for one of these reasons.
pub(crate) fn is_reported(cluster: &Cluster, log: &str, reasons: &[&str]) -> Outcome {
    eventually("the director's report of the log", || {
        let degraded = cluster.status()?.director.context("no director")?.degraded;
        let is_listed =
            |reason: &&str| degraded.contains(&format!("{log} lacks recent commits: {reason}"));
        ensure!(reasons.iter().any(is_listed), "{degraded:?}");
        Ok(())
    })
}

/// Waits until the cluster is healthy, and a log serves its epoch with every commit that has been acknowledged so far.
pub(crate) fn has_caught_up(cluster: &Cluster, service: &str) -> Outcome {
    let ReadVersionAnswer { version } =
        eventually("a read version", || cluster.get_json("/v1/read_version"))?;

    eventually("the log catches up", || {
        let url = cluster.process(|row| reference(row) == service)?.url;
        let status: log::Status = cluster.http().get(format!("{url}/v1/status")).send()?.json()?;
        let is_member = status.open && status.locked.0 == cluster.epoch()?;
        ensure!(is_member && status.end >= version, "version {version}: {status:?}");
        Ok(())
    })?;
    cluster.until_healthy()
}

/// Returns a node on which the epoch has only a log and a storage, and whose coordinator does not lead.
fn follower(cluster: &Cluster) -> anyhow::Result<NodeId> {
    let layout = cluster.get_json::<LiveLayout>("/v1/layout")?.recorded.config.layout;
    let is_needed = |node: &NodeId| {
        layout.services().any(|(kind, service)| !kind.is_durable() && service.node == *node)
    };

    let coordinator = cluster.process(|row| row.role == "follower" && !is_needed(&row.node))?;
    Ok(coordinator.node)
}

/// Waits for further writes of the ledger. Its register has the number of a recent one.
fn writes_continue(cluster: &Cluster) -> Outcome {
    let latest = || -> anyhow::Result<u64> {
        let register = cluster.get(cluster.gateway()?, &format!("{}register", prefix(0)))?;
        Ok(register.context("nothing is written yet")?.parse()?)
    };

    let before = eventually("a write", latest)?;
    eventually("further writes", || {
        let now = latest()?;
        ensure!(now >= before + WRITES, "write {now} after write {before}");
        Ok(())
    })
}

/// Freezes a node, then kills it, and lets it return.
fn fail_and_return(cluster: &Cluster, node: &[ProcessRow]) -> Outcome {
    let log = reference(node.iter().find(|row| has_kind(row, "log")).context("no log")?);
    let pids: Vec<u32> = node.iter().map(|row| row.os_pid).collect();
    let (epoch, stores) = (cluster.epoch()?, cluster.stores()?);
    let epoch_continues = || -> Outcome {
        writes_continue(cluster)?;
        let now = cluster.ready_above(0)?;
        ensure!(now == epoch, "epoch {now} has begun");
        Ok(())
    };
    epoch_continues()?;

    // The director gives the log up after some seconds. No other node can take its place, so the epoch must outlast that.
    let frozen = Frozen::new(&pids)?;
    is_reported(cluster, &log, &["it makes no progress", "its process has ended"])?;
    epoch_continues().context("the node is frozen")?;

    // `plinth up` would restart the node at once.
    let supervisor = Frozen::new(&[cluster.os_pid()])?;
    frozen.kill();
    eventually("the end of the node", || {
        ensure!(pids.iter().all(|pid| has_ended(*pid)), "some of {pids:?} are running");
        Ok(())
    })?;
    epoch_continues().context("the node is dead")?;

    drop(supervisor);
    cluster.ready_above(epoch)?;
    caused_by(cluster, &format!("{log} stands by"))?;
    has_caught_up(cluster, &log)?;
    ensure!(has_majority(cluster)? && cluster.stores()? == stores, "the layout has changed");
    writes_continue(cluster)
}

#[test]
fn a_follower_that_freezes_and_dies_ends_no_epoch_and_catches_up() -> Outcome {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    cluster.until_healthy()?;
    let health: ClusterHealth = cluster.get_json("/v1/cluster/health")?;
    ensure!(has_majority(&cluster)? && health.may_lose_for_data == Some(1), "{health:?}");

    // The test and its writer use only the other nodes' gateways.
    let follower = eventually("a follower", || follower(&cluster))?;
    let mut node = cluster.processes()?;
    node.retain(|row| row.node == follower);
    cluster.ready.gateways.retain(|url| node.iter().all(|row| row.url != *url));

    let (shared, is_done) = (Shared::new(&cluster.ready.gateways), AtomicBool::new(false));
    let ledger = std::thread::scope(|scope| {
        let writer = scope.spawn(|| Writer::new(0, &shared)?.run(&is_done));
        let outcome = fail_and_return(&cluster, &node);
        is_done.store(true, Ordering::Relaxed);
        outcome.and(writer.join().expect("no panic"))
    })?;

    let [_, refused, unknown] = ledger.counts();
    ensure!(refused + unknown == 0, "{refused} writes were refused, and {unknown} are in doubt");
    check_ledgers(&cluster, &[ledger])?;
    cluster.stop()
}
