//! Renewals that share one row.
//!
//! A commit that renews several leases with one TTL writes a [`Batch`], which lists their ids, and leaves their records
//! and `due/` rows alone. A lease's last renewal is therefore the later of its record and the last batch that lists it.
//! A [`RenewalIndex`](super::RenewalIndex) finds that batch.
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

use futures::future::try_join_all;
use plinth_api::leases::{LeaseId, Ttl};
use plinth_types::{Key, KeyRange, Mutation, Value, Version, Versionstamp};
use tokio::time::Instant;

use super::renewal_index::Follower;
use super::rows::{self, Batch, Due, Lease};
use crate::{Cluster, Commit, faults};

/// Batches read by one request.
const PAGE: usize = 256;
/// A transaction dissolves no further batch once this many leases may need rows.
const DISSOLVED_LEASES: usize = 1_024;

/// Reads the batches of a TTL up to `version`. An interrupted call keeps its progress.
async fn catch_up<C: Cluster>(
    follower: &mut Follower,
    cluster: &C,
    ttl: Ttl,
    version: Version,
    deadline: Instant,
) -> Result<(), C::Error> {
    let restored_at = cluster.with_config(|it| Some(it.config.backups.origin.as_ref()?.completed));
    if let Some(restored_at) = restored_at {
        follower.observe_restore(restored_at);
    }
    let version = follower.advance_to(version);

    while let Some(range) = follower.unread(ttl) {
        let mut page = cluster.chunk(version, &range, PAGE, deadline).await?;
        if !follower.is_continued_by(&page.items) {
            follower.start_over();
            continue;
        }

        // A storage may cut a response short, even after the row that is known.
        if let (1, Some(rest)) = (page.items.len(), page.rest.as_ref()) {
            let next = cluster.chunk(version, rest, PAGE, deadline).await?;
            page.items.extend(next.items);
            page.rest = next.rest;
        }

        faults::on_batches(cluster.runtime(), &mut page.items);
        follower.add(&page.items, page.rest.is_none());
    }

    if follower.needs_pruning() {
        let page = cluster.chunk(version, &Batch::rows_of(ttl), 1, deadline).await?;
        follower.prune(page.items.first().and_then(|row| Batch::from_key(&row.key)));
    }
    Ok(())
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
    let (mut follower, target) = shared.take_turn(version).await;
    catch_up(&mut follower, cluster, ttl, target, deadline).await?;

    let found = ids.into_iter().filter_map(|(at, id)| Some((at, follower.last_renewal(id)?)));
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
