//! The public API agrees with its model while processes are killed.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_api::director::LiveLayout;
use plinth_test_histories::model::{Model, Options};
use plinth_test_processes::cluster::free_port;
use plinth_test_processes::users::check_against_model;
use plinth_test_processes::{Cluster, eventually, has_kind};

use crate::Outcome;

const OPTIONS: Options = Options {
    pause: Duration::from_millis(10),
    leases: true,
    lease_slack: Duration::from_secs(10),
};

/// Waits until the clients have seen `more` further responses of each kind.
fn progress(model: &Model, kinds: &[&str], more: u64) -> Outcome {
    let before = model.counts();
    eventually("progress of the clients", || {
        let now = model.counts();
        for kind in kinds {
            let [before, now] = [&before, &now].map(|counts| counts.get(kind).unwrap_or(&0));
            ensure!(*now >= before + more, "{kind}: {now} after {before}");
        }
        Ok(())
    })
}

fn kill_each_kind(cluster: &Cluster, model: &Model) -> Outcome {
    for kind in ["commit-proxy", "storage", "log", "gateway"] {
        progress(model, &["commit", "event"], 100)?;
        let epoch = cluster.epoch()?;
        let layout: LiveLayout = cluster.get_json("/v1/layout")?;
        let serving = layout.directory.iter().find(|it| it.service.kind().as_str() == kind);
        let victim = match serving {
            Some(placed) => placed.pid.os_pid,
            None => cluster.process(|row| has_kind(row, kind))?.os_pid,
        };
        cluster.kill(victim)?;
        if matches!(kind, "commit-proxy" | "log") {
            cluster.ready_above(epoch).with_context(|| format!("{kind} killed"))?;
        }
    }
    progress(model, &["commit", "event"], 100)
}

#[test]
fn the_api_agrees_with_its_model_and_keeps_history_through_kills() -> Outcome {
    let (directory, port) = (tempfile::tempdir()?, free_port()?);
    let cluster = Cluster::start_at(directory.path(), port, &[])?;
    let (gateways, mut restarted) = (cluster.ready.gateways.clone(), None);
    let counts = check_against_model(gateways.clone(), OPTIONS, |model| {
        kill_each_kind(&cluster, model)?;
        cluster.kill_all()?;
        let cluster = restarted.insert(Cluster::start_at(directory.path(), port, &[])?);
        ensure!(cluster.ready.gateways == gateways, "the gateways have moved");
        progress(model, &["old_get", "old_listing", "old_cursor", "old_watch"], 20)?;
        progress(model, &["lease"], 3)
    })?;
    println!("{counts:?}");
    ensure!(!counts.contains_key("history_gone"), "history was lost: {counts:?}");
    restarted.context("no cluster")?.stop()
}
