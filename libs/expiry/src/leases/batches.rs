//! Renewals that share one row.
//!
//! A commit that renews several leases with one TTL writes a [`Batch`], which lists their ids, and leaves their records
//! and `due/` rows alone. A lease's last renewal is therefore the later of its record and the last batch that lists it.
//! A [`RenewalIndex`] finds that batch.
//!
//! A batch has one `due/` row for all its leases, and lasts until that is due. For example, with a TTL of 9 s:
//!
//! ```text
//!  0 s  a and b are granted
//!  3 s  batch 1 renews a and b
//!  6 s  batch 2 renews a
//!  9 s  the grants are due: both leases have been renewed, so only their `due/` rows go
//! 12 s  batch 1 is due and is dissolved: b gets a record and a `due/` row with its stamp, and expires as any lease does
//! ```
//!
//! So a lease that keeps being renewed costs no row of its own, and no lease can keep a batch beyond its TTL.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::try_join_all;
use plinth_api::leases::{LeaseId, Ttl};
use plinth_types::{Key, KeyRange, Mutation, Value, Version, Versionstamp};
use tokio::time::Instant;

use super::rows::{self, Batch, Due, Lease};
use crate::{Cluster, Commit};

/// Batches read by one request.
const PAGE: usize = 256;
/// A TTL's index is not pruned until it has this many leases.
const SMALL_INDEX: usize = 1_024;
/// The index of a TTL is dropped after this time without use, by which all its batches are due.
const UNUSED: Duration = Duration::from_secs(Batch::LONGEST_TTL + 60);
/// A transaction dissolves no further batch once this many leases may need rows.
const DISSOLVED_LEASES: usize = 1_024;

/// The last batch of each lease, for the TTLs that this process has asked about. Each lookup first reads the batches
/// that have been committed since the previous one, so a process that never asks pays nothing.
#[derive(Debug, Default)]
pub struct RenewalIndex {
    /// Each TTL's follower, and the time of its last use.
    followers: Mutex<BTreeMap<Ttl, (Arc<SharedFollower>, Instant)>>,
}

#[derive(Debug, Default)]
struct SharedFollower {
    follower: tokio::sync::Mutex<Follower>,
    /// The newest version that a lookup has asked for. One read at that version serves all that wait.
    wanted: AtomicU64,
}

impl RenewalIndex {
    fn followers(&self) -> MutexGuard<'_, BTreeMap<Ttl, (Arc<SharedFollower>, Instant)>> {
        self.followers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn follower(&self, ttl: Ttl) -> Arc<SharedFollower> {
        let (mut followers, now) = (self.followers(), Instant::now());
        let (follower, used) = followers.entry(ttl).or_insert_with(|| (Arc::default(), now));
        *used = now;
        Arc::clone(follower)
    }

    pub(super) fn forget_unused(&self) {
        self.followers().retain(|_, (_, used)| used.elapsed() < UNUSED);
    }
}

/// Follows the batches of one TTL, which are appended in the order of their commits.
#[derive(Debug, Default)]
struct Follower {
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
    /// Reads the batches up to `version`. An interrupted call keeps its progress.
    async fn catch_up<C: Cluster>(
        &mut self,
        cluster: &C,
        ttl: Ttl,
        version: Version,
        deadline: Instant,
    ) -> Result<(), C::Error> {
        // Only the restore of a whole cluster writes batches out of order.
        let restored_at =
            cluster.with_config(|it| Some(it.config.backups.origin.as_ref()?.completed));
        let restored_at = restored_at.unwrap_or(self.restored_at);
        if restored_at != self.restored_at {
            *self = Follower { restored_at, ..Follower::default() };
        }
        if version > self.version {
            (self.version, self.is_complete) = (version, false);
        }

        while !self.is_complete {
            // The page begins with the last batch that was read. If that is gone, either it was due, and so were all
            // before it, or a recovery has lost it. Both times the index must start over.
            let all = Batch::rows_of(ttl);
            let from = self.last.map_or(all.from, Batch::key);
            let range = KeyRange { from, to: all.to };
            let mut page = cluster.chunk(self.version, &range, PAGE, deadline).await?;
            if self.last.is_some() && page.items.first().is_none_or(|row| row.key != range.from) {
                (self.last, self.pruned_size) = (None, 0);
                self.renewed.clear();
                continue;
            }

            // A storage may cut a response short, even after the row that is known.
            if let (1, Some(rest)) = (page.items.len(), page.rest.as_ref()) {
                let next = cluster.chunk(self.version, rest, PAGE, deadline).await?;
                page.items.extend(next.items);
                page.rest = next.rest;
            }

            let is_blind = cluster.runtime().fault("leases.miss_batches");
            for row in &page.items {
                let Some(batch) = Batch::from_key(&row.key) else { continue };
                if !is_blind && self.last != Some(batch) {
                    self.renewed.extend(Batch::ids(&row.value).map(|id| (id, batch.0.renewed)));
                }
                self.last = Some(batch);
            }
            self.is_complete = page.rest.is_none();
        }

        // A dissolved batch has left its renewals in the records, so the index can forget them.
        if self.renewed.len() > 2 * self.pruned_size.max(SMALL_INDEX) {
            let page = cluster.chunk(self.version, &Batch::rows_of(ttl), 1, deadline).await?;
            if let Some(first) = page.items.first().and_then(|row| Batch::from_key(&row.key)) {
                self.renewed.retain(|_, renewed| *renewed >= first.0.renewed);
            }
            self.pruned_size = self.renewed.len();
        }
        Ok(())
    }
}

/// Returns each lease with the stamp of its last renewal, given its record or any other earlier renewal.
///
/// The result covers every batch up to the recent `version`, and perhaps later ones. It omits only batches that have
/// been dissolved since, which changes the records of the leases that they renewed last.
///
/// # Errors
/// A read failed.
pub async fn last_renewals<C: Cluster>(
    cluster: &C,
    leases: &[(LeaseId, Lease)],
    version: Version,
    deadline: Instant,
) -> Result<Vec<Lease>, C::Error> {
    // This does not depend on the format level, of which another process may have learnt first.
    let mut by_ttl = BTreeMap::<Ttl, Vec<(usize, LeaseId)>>::new();
    for (position, (id, lease)) in leases.iter().enumerate() {
        if lease.ttl.seconds() <= Batch::LONGEST_TTL {
            by_ttl.entry(lease.ttl).or_default().push((position, *id));
        }
    }

    let mut lookups = Vec::with_capacity(by_ttl.len());
    for (ttl, ids) in by_ttl {
        lookups.push(look_up(cluster, ttl, ids, version, deadline));
    }
    let found = try_join_all(lookups).await?;

    let mut latest: Vec<Lease> = leases.iter().map(|(_, lease)| *lease).collect();
    for (position, renewed) in found.into_iter().flatten() {
        latest[position].renewed = latest[position].renewed.max(renewed);
    }
    Ok(latest)
}

/// Returns the stamp of the last batch of each lease that has one, with the lease's position.
async fn look_up<C: Cluster>(
    cluster: &C,
    ttl: Ttl,
    ids: Vec<(usize, LeaseId)>,
    version: Version,
    deadline: Instant,
) -> Result<Vec<(usize, Versionstamp)>, C::Error> {
    let shared = cluster.renewal_index().follower(ttl);
    shared.wanted.fetch_max(version.0, Ordering::Relaxed);

    let mut follower = shared.follower.lock().await;
    let is_served = version <= follower.version;
    let target = if is_served { version } else { Version(shared.wanted.load(Ordering::Relaxed)) };
    follower.catch_up(cluster, ttl, target, deadline).await?;

    let found = ids.into_iter().filter_map(|(at, id)| Some((at, *follower.renewed.get(&id)?)));
    Ok(found.collect())
}

/// The result of [`dissolve`].
#[derive(Default)]
pub(super) struct Dissolved {
    /// The leases that were not renewed again, and now have their own rows.
    pub(super) leases: Vec<Due>,
    /// The batches that did not exist. An earlier attempt or leader may have left `due/` rows in their place.
    pub(super) missing: Vec<Batch>,
    /// The batches that did not fit, and are unchanged.
    pub(super) rest: Vec<Batch>,
}

/// Removes batches, and moves the renewals that still matter into the leases' own rows. No deadline changes.
pub(super) async fn dissolve<C: Cluster>(
    cluster: &C,
    batches: &[Batch],
    deadline: Instant,
) -> Result<Dissolved, C::Error> {
    let version = cluster.read_version(deadline).await?;
    let keys: Vec<Key> = batches.iter().copied().map(Batch::key).collect();
    let lists = cluster.values(version, &keys, deadline).await?;
    let mut commit =
        Commit { read_version: Some(version), is_repeatable: true, ..Commit::default() };

    // Normally a later batch has renewed nearly all of the leases, so their records are not even read.
    let (mut dissolved, mut candidates) = (Dissolved::default(), Vec::<Due>::new());
    for (batch, list) in batches.iter().copied().zip(lists) {
        let Some(list) = list else {
            dissolved.missing.push(batch);
            continue;
        };
        if candidates.len() >= DISSOLVED_LEASES {
            dissolved.rest.push(batch);
            continue;
        }

        let listed: Vec<(LeaseId, Lease)> = Batch::ids(&list).map(|id| (id, batch.0)).collect();
        let latest = last_renewals(cluster, &listed, version, deadline).await?;
        for ((id, lease), latest) in listed.into_iter().zip(latest) {
            if latest == lease {
                candidates.push(Due { id, lease });
            }
        }
        commit.mutations.push(Mutation::Clear { key: batch.key() });
        commit.mutations.push(Mutation::Clear { key: batch.due().key() });
    }

    let keys: Vec<Key> = candidates.iter().map(|due| rows::record_key(due.id)).collect();
    let mut records = Vec::new();
    if !keys.is_empty() {
        records = cluster.values(version, &keys, deadline).await?;
    }
    for ((due, key), record) in candidates.into_iter().zip(keys).zip(records) {
        // The lease may have ended, or have been renewed or granted again in its record.
        let record = record.as_ref().and_then(Lease::from_value);
        let Some(old) = record.filter(|old| old.renewed < due.lease.renewed) else { continue };

        commit.reads.push(KeyRange::single(&key));
        commit.mutations.extend([
            Mutation::Clear { key: Due { id: due.id, lease: old }.key() },
            Mutation::Set { key, value: due.lease.to_value() },
            Mutation::Set { key: due.key(), value: Value::default() },
        ]);
        dissolved.leases.push(due);
    }

    if !commit.mutations.is_empty() {
        cluster.commit(commit, deadline).await?;
    }
    Ok(dissolved)
}
