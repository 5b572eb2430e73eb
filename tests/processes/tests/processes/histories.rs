//! What users of transactions see while epochs end: nothing but a strictly serializable store.

use anyhow::{Context as _, ensure};
use plinth_api::director::LiveLayout;
use plinth_test_histories::Journal;
use plinth_test_processes::users::while_they_work;
use plinth_test_processes::{Cluster, eventually};

use crate::Outcome;

/// What must be acknowledged between two ends of epochs.
const COMMITS: usize = 150;
/// How often each kind of end comes.
const ROUNDS: usize = 3;

/// Ends one epoch after the other, each once enough was committed in it. `ends` are the kinds of service whose
/// process is killed.
fn end_epochs(cluster: &Cluster, journal: &Journal, ends: &[&str]) -> Outcome {
    let mut epoch = cluster.epoch()?;
    for what in ends.iter().copied().cycle().take(ROUNDS * ends.len()) {
        let before = journal.acknowledged();
        eventually("commits", || {
            let acknowledged = journal.acknowledged();
            ensure!(acknowledged >= before + COMMITS, "{acknowledged} after {before}");
            Ok(())
        })?;
        if what == "nothing" {
            cluster.begin_recovery("a test of histories")?;
        } else {
            // A node that was killed may still be starting, with the gateway that is asked here.
            let layout: LiveLayout = eventually("the layout", || cluster.get_json("/v1/layout"))?;
            let mut serving = layout.directory.into_iter();
            let victim = serving.find(|placed| placed.service.kind().as_str() == what);
            cluster.kill(victim.with_context(|| format!("no {what} serves"))?.pid.os_pid)?;
        }
        epoch = cluster.ready_above(epoch).with_context(|| format!("{what} killed"))?;
    }
    Ok(())
}

#[test]
fn histories_over_the_ends_of_epochs_are_strictly_serializable() -> Outcome {
    check_histories(&[], &["nothing", "commit-proxy", "sequencer", "log", "director"])
}

#[test]
fn histories_over_kills_of_whole_nodes_are_strictly_serializable() -> Outcome {
    check_histories(&["--one-process"], &["nothing", "director", "log"])
}

fn check_histories(flags: &[&str], ends: &[&str]) -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), flags)?;
    let gateways = cluster.ready.gateways.clone();
    while_they_work(gateways, |journal| end_epochs(&cluster, journal, ends))?;
    cluster.stop()
}
