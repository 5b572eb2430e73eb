//! Removes the entries of detached keys, so that the key list of a long-lived lease does not grow without bound.
//!
//! The leader of the lease clock reads all key lists in passes. It pauses only for the entries that it keeps, so a pass
//! over attached keys is cheap, and a pass over detached ones keeps up with the writers.
//!
//! | pass | checks | purpose |
//! |---|---|---|
//! | frequent | long lists | finds the lists that grow |
//! | busy | the lists that had many detached keys | keeps them short, however many other leases there are |
//! | complete | every entry | keeps a lease from waiting for a lost shard in which it once had a key |

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, join3};
use plinth_api::leases::LeaseId;
use plinth_api::storage::RangeRead;
use plinth_types::{KeyRange, Mutation, Version};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use super::entries::{self, Entry};
use super::rows::{self, Lease};
use super::timeline::Timeline;
use crate::cluster::deadline;
use crate::{Cluster, Commit, faults};

/// The pause between two passes, and after a failure to read the lists.
const INTERVAL: Duration = Duration::from_secs(5);
/// The pause between two passes that check every entry.
const COMPLETE_INTERVAL: Duration = Duration::from_secs(30);
/// The pause for each entry that is kept after its key was checked.
const CHECKED_PAUSE: Duration = Duration::from_millis(1);
/// The pause for each entry of a short list.
const SKIPPED_PAUSE: Duration = Duration::from_micros(100);
/// Entries read by one step.
const PAGE: usize = 1_000;
/// A lease with fewer entries in a page is not worth frequent reads of its keys. Most leases have a single key.
const LONG_LIST: usize = 32;
/// Entries per commit after the commit of a whole page has conflicted.
const PART: usize = 16;

struct Sweeper<C> {
    cluster: C,
    timelines: watch::Receiver<Option<Timeline>>,
    /// The leases that had many detached keys when they were last swept.
    busy: Mutex<BTreeSet<LeaseId>>,
}

pub(super) async fn run<C: Cluster>(cluster: C, timelines: watch::Receiver<Option<Timeline>>) {
    let sweeper = Sweeper { cluster, timelines, busy: Mutex::default() };
    let frequent = sweeper.sweep_all_lists(INTERVAL, LONG_LIST);
    let complete = sweeper.sweep_all_lists(COMPLETE_INTERVAL, 1);
    join3(frequent, complete, sweeper.sweep_busy_lists()).await;
}

impl<C: Cluster> Sweeper<C> {
    async fn sweep_all_lists(&self, interval: Duration, min_entries: usize) {
        let [_, all_entries] = Lease::rows_of(&[]);
        loop {
            sleep(interval).await;
            self.pass(all_entries.clone(), min_entries).await;
        }
    }

    /// A pass over a million leases takes minutes, in which one busy list could grow long enough to delay its lease's end.
    async fn sweep_busy_lists(&self) {
        loop {
            sleep(INTERVAL).await;
            let busy = std::mem::take(&mut *self.busy.lock().await);
            for id in busy {
                self.pass(rows::listing(id, &KeyRange::user_keys()), LONG_LIST).await;
            }
        }
    }

    /// Sweeps a range of entries. A pass outlasts a term as leader, so that short terms do not all sweep the same leases.
    async fn pass(&self, mut rest: KeyRange, min_entries: usize) {
        loop {
            let (is_leader, mut pause) = (self.timelines.borrow().is_some(), INTERVAL);
            if faults::on_sweeping(self.cluster.runtime(), is_leader) {
                match self.step(&rest, min_entries).await {
                    Ok(Some(next)) => (rest, pause) = next,
                    Ok(None) => return,
                    Err(error) => tracing::debug!(%error, "cannot read the key lists of leases"),
                }
            }
            sleep(pause).await;
        }
    }

    /// Sweeps the lists with at least `min_entries` in the first page of `range`. Returns the range that remains, if any,
    /// and the pause before it.
    async fn step(
        &self,
        range: &KeyRange,
        min_entries: usize,
    ) -> Result<Option<(KeyRange, Duration)>, C::Error> {
        let (cluster, deadline) = (&self.cluster, deadline());
        let version = cluster.read_version(deadline).await?;
        let chunk = cluster.chunk(version, range, PAGE, deadline).await?;

        let page: Vec<Entry> =
            chunk.items.iter().filter_map(|row| Entry::from_row(&row.key)).collect();
        let candidates: Vec<Entry> = lists(&page, min_entries).flatten().cloned().collect();
        let (checked, skipped) = (candidates.len(), page.len() - candidates.len());

        // Move on after a failure, so that one unreadable shard does not stop the sweep of the others.
        let removed = sweep(cluster, version, candidates, deadline).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot remove detached keys from the key lists of leases");
            Vec::new()
        });
        self.busy.lock().await.extend(lists(&removed, LONG_LIST).map(|list| list[0].id));

        let pause =
            CHECKED_PAUSE * (checked - removed.len()) as u32 + SKIPPED_PAUSE * skipped as u32;
        Ok(chunk.rest.map(|rest| (rest, pause)))
    }
}

fn lists(entries: &[Entry], min_entries: usize) -> impl Iterator<Item = &[Entry]> {
    entries.chunk_by(|a, b| a.id == b.id).filter(move |list| list.len() >= min_entries)
}

/// Sweeps the last page of a key list, if its last entry is detached.
pub(super) async fn sweep_tail<C: Cluster>(
    cluster: &C,
    version: Version,
    last: Entry,
    deadline: Instant,
) -> Result<(), C::Error> {
    let range = rows::listing(last.id, &KeyRange::user_keys());
    if find_detached(cluster, version, vec![last], deadline).await?.is_empty() {
        return Ok(());
    }

    let read = RangeRead { range, limit: PAGE as u32, reverse: true };
    let page = cluster.ranges(version, vec![read], deadline).await?.pop();
    let rows = page.map(|page| page.items).unwrap_or_default();
    let entries = rows.iter().filter_map(|row| Entry::from_row(&row.key)).collect();
    let detached = find_detached(cluster, version, entries, deadline).await?;
    remove(cluster, version, &detached, deadline).await.map(drop)
}

/// Removes and returns those of `entries` whose keys are detached.
async fn sweep<C: Cluster>(
    cluster: &C,
    version: Version,
    entries: Vec<Entry>,
    deadline: Instant,
) -> Result<Vec<Entry>, C::Error> {
    let detached = find_detached(cluster, version, entries, deadline).await?;
    if detached.is_empty() {
        return Ok(detached);
    }

    match remove(cluster, version, &detached, deadline).await {
        // A key that is attached again and again must not protect the rest of its page.
        Err(error) if C::is_conflict(&error) => {
            let parts = detached.chunks(PART).map(|part| remove(cluster, version, part, deadline));
            Ok(join_all(parts).await.into_iter().flatten().flatten().collect())
        }
        result => result,
    }
}

/// Returns the entries whose keys are detached, except those in lost shards.
async fn find_detached<C: Cluster>(
    cluster: &C,
    version: Version,
    mut entries: Vec<Entry>,
    deadline: Instant,
) -> Result<Vec<Entry>, C::Error> {
    entries.retain(|entry| cluster.is_served(&KeyRange::single(&entry.key)));
    Ok(entries::partition(cluster, version, entries, deadline).await?.1)
}

/// Removes and returns entries whose keys were detached at `version`.
async fn remove<C: Cluster>(
    cluster: &C,
    version: Version,
    entries: &[Entry],
    deadline: Instant,
) -> Result<Vec<Entry>, C::Error> {
    // A write that attaches a key again also writes its entry, without which the key would never expire.
    let mut commit = Commit {
        read_version: Some(version),
        reads: entries.iter().map(|entry| KeyRange::single(&entry.row())).collect(),
        mutations: entries.iter().map(|entry| Mutation::Clear { key: entry.row() }).collect(),
        is_repeatable: true,
        ..Commit::default()
    };
    faults::on_sweep(cluster.runtime(), &mut commit);
    cluster.commit(commit, deadline).await.map(|_| entries.to_vec())
}
