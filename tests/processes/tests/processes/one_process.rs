//! Faults of nodes in the production form, whose services share a process.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, ensure};
use plinth_test_processes::{Cluster, Frozen, eventually};

use crate::Outcome;

fn start(directory: &Path) -> anyhow::Result<Cluster> {
    Cluster::start_with(directory, &["--one-process", "--no-jaeger"])
}

fn process_ids(cluster: &Cluster) -> anyhow::Result<BTreeSet<u32>> {
    Ok(cluster.processes()?.iter().map(|row| row.os_pid).collect())
}

/// Returns the number of threads and of open files of these processes.
fn held_by(processes: &BTreeSet<u32>) -> anyhow::Result<[usize; 2]> {
    let mut held = [0, 0];
    for process in processes {
        for (count, folder) in held.iter_mut().zip(["task", "fd"]) {
            *count += std::fs::read_dir(format!("/proc/{process}/{folder}"))?.count();
        }
    }
    Ok(held)
}

/// Each recovery ends a director, a sequencer, a commit proxy and a resolver.
#[test]
fn workers_that_end_leave_nothing_in_their_process() -> Outcome {
    const RECOVERIES: usize = 30;
    let directory = tempfile::tempdir()?;
    let cluster = start(directory.path())?;
    cluster.until_healthy()?;
    let processes = process_ids(&cluster)?;
    ensure!(processes.len() == 3, "{processes:?}");

    let recover = |count: usize| {
        (0..count).try_for_each(|round| {
            let epoch = cluster.epoch()?;
            cluster.begin_recovery("a test of workers' ends")?;
            cluster.ready_above(epoch)?;
            eventually("a commit", || cluster.put(cluster.gateway()?, "round", &round.to_string()))
        })
    };
    // The first recoveries start workers on nodes that have had none.
    recover(5)?;
    let before = held_by(&processes)?;
    recover(RECOVERIES)?;

    ensure!(process_ids(&cluster)? == processes, "a node has restarted");
    eventually("the release of threads and files", || {
        let now = held_by(&processes)?;
        let has_leaked = now.iter().zip(before).any(|(now, before)| *now >= before + RECOVERIES);
        ensure!(!has_leaked, "threads and files: {now:?} after {before:?}");
        Ok(())
    })?;
    cluster.stop()
}

#[test]
fn commits_continue_while_the_directors_node_is_frozen() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = start(directory.path())?;
    cluster.until_healthy()?;
    cluster.put(cluster.gateway()?, "before", "kept")?;

    let epoch = cluster.epoch()?;
    let victim = cluster.serving("director")?.pid.os_pid;
    let gateways = cluster.of_kind("gateway")?;
    let other = &gateways.iter().find(|row| row.os_pid != victim).context("one gateway")?.url;
    let frozen = Frozen::new(&[victim])?;
    eventually("a commit", || cluster.put(other, "during", "kept"))?;
    drop(frozen);

    // The node returns in the same process.
    cluster.ready_above(epoch)?;
    cluster.until_healthy()?;
    ensure!(process_ids(&cluster)?.contains(&victim));
    for gateway in &gateways {
        for key in ["before", "during"] {
            let value = eventually("a read", || cluster.get(&gateway.url, key))?;
            ensure!(value.as_deref() == Some("kept"), "{key} at {}: {value:?}", gateway.url);
        }
    }
    cluster.stop()
}
