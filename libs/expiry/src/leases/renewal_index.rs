//! The last batch of each lease, as far as this process has read the batches. No I/O: `batches` does the reading.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use plinth_api::leases::{LeaseId, Ttl};
use plinth_api::storage::KeyValue;
use plinth_types::{KeyRange, Version, Versionstamp};
use tokio::time::Instant;

use super::rows::Batch;

/// A TTL's index is not pruned until it has this many leases.
const SMALL_INDEX: usize = 1_024;
/// The index of a TTL is dropped after this time without use, by which all its batches are due.
const UNUSED: Duration = Duration::from_secs(Batch::LONGEST_TTL + 60);

/// The last batch of each lease, for the TTLs that this process has asked about. Each lookup first reads the batches
/// that have been committed since the previous one, so a process that never asks pays nothing.
#[derive(Debug, Default)]
pub struct RenewalIndex {
    /// Each TTL's follower, and the time of its last use.
    followers: Mutex<BTreeMap<Ttl, (Arc<SharedFollower>, Instant)>>,
}

#[derive(Debug, Default)]
pub(super) struct SharedFollower {
    follower: tokio::sync::Mutex<Follower>,
    /// The newest version that a lookup has asked for. One read at that version serves all that wait.
    wanted: AtomicU64,
}

impl RenewalIndex {
    pub(super) fn follower(&self, ttl: Ttl) -> Arc<SharedFollower> {
        let (mut followers, now) = (self.followers.lock(), Instant::now());
        let (follower, used) = followers.entry(ttl).or_insert_with(|| (Arc::default(), now));
        *used = now;
        Arc::clone(follower)
    }

    pub(super) fn forget_unused(&self) {
        self.followers.lock().retain(|_, (_, used)| used.elapsed() < UNUSED);
    }
}

impl SharedFollower {
    /// Waits for the follower, and returns it with the version to read at for a lookup at `version`.
    pub(super) async fn take_turn(
        &self,
        version: Version,
    ) -> (tokio::sync::MutexGuard<'_, Follower>, Version) {
        self.wanted.fetch_max(version.0, Ordering::Relaxed);

        let follower = self.follower.lock().await;
        let is_served = version <= follower.version;
        let target = if is_served { version } else { Version(self.wanted.load(Ordering::Relaxed)) };
        (follower, target)
    }
}

/// Follows the batches of one TTL, which are appended in the order of their commits.
#[derive(Debug, Default)]
pub(super) struct Follower {
    renewed: BTreeMap<LeaseId, Versionstamp>,
    /// The last batch that was read.
    last: Option<Batch>,
    /// The newest version that was read at. Reads never go back, because `last` might not exist there.
    version: Version,
    /// True if all batches up to `version` have been read.
    is_complete: bool,
    /// The number of leases after the last pruning.
    pruned_size: usize,
    /// The end of the cluster's last restore or promotion when the first batch was read.
    restored_at: Option<Version>,
}

impl Follower {
    /// Forgets everything if the cluster was restored since the last call. Only such a restore writes batches out of order.
    pub(super) fn observe_restore(&mut self, restored_at: Option<Version>) {
        if restored_at != self.restored_at {
            *self = Follower { restored_at, ..Follower::default() };
        }
    }

    /// Asks for the batches up to a version. Returns the version to read at, which may be newer.
    pub(super) fn advance_to(&mut self, version: Version) -> Version {
        if version > self.version {
            self.version = version;
            self.is_complete = false;
        }
        self.version
    }

    /// Returns the rows that remain to be read, if any. They begin with the last batch that was read.
    pub(super) fn unread(&self, ttl: Ttl) -> Option<KeyRange> {
        if self.is_complete {
            return None;
        }
        let all = Batch::rows_of(ttl);
        Some(KeyRange { from: self.last.map_or(all.from, Batch::key), to: all.to })
    }

    /// Returns false if the first unread rows lack the last batch that was read. Either that was due, and so were all
    /// before it, or a recovery has lost it. Both times the follower must start over.
    pub(super) fn is_continued_by(&self, rows: &[KeyValue]) -> bool {
        match self.last {
            Some(last) => rows.first().is_some_and(|row| row.key == last.key()),
            None => true,
        }
    }

    pub(super) fn start_over(&mut self) {
        self.last = None;
        self.pruned_size = 0;
        self.renewed.clear();
    }

    /// Adds the first unread rows. `is_complete` is true if there are no others.
    pub(super) fn add(&mut self, rows: &[KeyValue], is_complete: bool) {
        for row in rows {
            let Some(batch) = Batch::from_key(&row.key) else { continue };
            if self.last != Some(batch) {
                self.renewed.extend(Batch::ids(&row.value).map(|id| (id, batch.0.renewed)));
            }
            self.last = Some(batch);
        }
        self.is_complete = is_complete;
    }

    pub(super) fn needs_pruning(&self) -> bool {
        self.renewed.len() > 2 * self.pruned_size.max(SMALL_INDEX)
    }

    /// Forgets the renewals before the first batch that still exists. A dissolved batch has left them in the records.
    pub(super) fn prune(&mut self, first: Option<Batch>) {
        if let Some(first) = first {
            self.renewed.retain(|_, renewed| *renewed >= first.0.renewed);
        }
        self.pruned_size = self.renewed.len();
    }

    /// Returns the stamp of the last batch that lists a lease.
    pub(super) fn last_renewal(&self, id: LeaseId) -> Option<Versionstamp> {
        self.renewed.get(&id).copied()
    }
}
