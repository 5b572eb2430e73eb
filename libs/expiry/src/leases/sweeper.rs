//! Removes the entries of detached keys, so that the key list of a long-lived lease does not grow without bound.
//!
//! The leader of the lease clock reads all key lists in passes. It pauses only for the entries that it keeps, so a pass
//! over attached keys is cheap, and a pass over detached ones keeps up with the writers.

use std::time::Duration;

use futures::future::join_all;
use plinth_types::{KeyRange, Mutation, Version};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::entries::{self, Entry};
use super::rows::Lease;
use super::timeline::Timeline;
use crate::cluster::deadline;
use crate::{Cluster, Commit};

/// The pause between two passes, and after a failure to read the lists.
const INTERVAL: Duration = Duration::from_secs(5);
/// The pause for each entry that is kept.
const PAUSE_PER_ENTRY: Duration = Duration::from_millis(1);
/// Entries read by one step.
const PAGE: usize = 1_000;
/// A lease with fewer entries in a page is not worth the reads of its keys. Most leases have a single key.
const LONG_LIST: usize = 32;
/// Entries per commit after the commit of a whole page has conflicted.
const PART: usize = 16;

pub(super) async fn run<C: Cluster>(cluster: C, timelines: watch::Receiver<Option<Timeline>>) {
    let [_, lists] = Lease::rows_of(&[]);
    // The position outlasts a term as leader, so that short terms do not all sweep the same leases.
    let (mut rest, mut pause) = (lists.clone(), INTERVAL);
    loop {
        sleep(pause).await;
        pause = INTERVAL;
        let is_leader = timelines.borrow().is_some();
        if !is_leader || cluster.runtime().fault("leases.never_sweep") {
            continue;
        }

        match step(&cluster, &rest).await {
            Ok((Some(next), kept)) => (rest, pause) = (next, PAUSE_PER_ENTRY * kept as u32),
            Ok((None, _)) => rest = lists.clone(),
            Err(error) => tracing::debug!(%error, "cannot read the key lists of leases"),
        }
    }
}

/// Sweeps the first page of `range`. Returns the range that remains, and the number of entries that were kept.
async fn step<C: Cluster>(
    cluster: &C,
    range: &KeyRange,
) -> Result<(Option<KeyRange>, usize), C::Error> {
    let deadline = deadline();
    let version = cluster.read_version(deadline).await?;
    let chunk = cluster.chunk(version, range, PAGE, deadline).await?;

    let page: Vec<Entry> = chunk.items.iter().filter_map(|row| Entry::from_row(&row.key)).collect();
    let lists = page.chunk_by(|a, b| a.id == b.id).filter(|list| list.len() >= LONG_LIST);
    let is_served = |entry: &&Entry| cluster.is_served(&KeyRange::single(&entry.key));
    let candidates = lists.flatten().filter(is_served).cloned().collect();

    // Move on after a failure, so that one unreadable shard does not stop the sweep of the others.
    let removed = sweep(cluster, version, candidates, deadline).await.unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot remove detached keys from the key lists of leases");
        0
    });
    Ok((chunk.rest, page.len() - removed))
}

/// Removes those of `entries` whose keys are detached, and returns their number.
async fn sweep<C: Cluster>(
    cluster: &C,
    version: Version,
    entries: Vec<Entry>,
    deadline: Instant,
) -> Result<usize, C::Error> {
    let (_, detached) = entries::partition(cluster, version, entries, deadline).await?;
    if detached.is_empty() {
        return Ok(0);
    }

    match remove(cluster, version, &detached, deadline).await {
        // A key that is attached again and again must not protect the rest of its page.
        Err(error) if C::is_conflict(&error) => {
            let parts = detached.chunks(PART).map(|part| remove(cluster, version, part, deadline));
            Ok(join_all(parts).await.into_iter().flatten().sum())
        }
        result => result,
    }
}

/// Removes entries whose keys were detached at `version`, and returns their number.
async fn remove<C: Cluster>(
    cluster: &C,
    version: Version,
    entries: &[Entry],
    deadline: Instant,
) -> Result<usize, C::Error> {
    // A write that attaches a key again also writes its entry, without which the key would never expire.
    let mut commit = Commit {
        read_version: Some(version),
        reads: entries.iter().map(|entry| KeyRange::single(&entry.row())).collect(),
        mutations: entries.iter().map(|entry| Mutation::Clear { key: entry.row() }).collect(),
        is_repeatable: true,
        ..Commit::default()
    };
    if cluster.runtime().fault("leases.sweep_without_conflict") {
        commit.reads.clear();
    }
    cluster.commit(commit, deadline).await.map(|_| entries.len())
}
