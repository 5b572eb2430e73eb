//! Moves the leases of keys from stored lease rows into the keys' own headers.
//!
//! A stored lease row decides when its key is removed. From format level 13 on, a write names the same lease in the key's
//! header. Keys that were leased earlier lack it, and so do those that were restored from an older backup. The leader of
//! the lease clock therefore compares the two, and rewrites each row that differs with the same value and versions, which no
//! watcher sees. It then clears the lease rows, so that writes need no longer look for them.
//!
//! A backup's log records that clear, but not the rewrites. A snapshot from before a rewrite would therefore restore the key
//! without any lease. If the cluster has a backup job, a lease row therefore stays until its key is written or removed.
//!
//! Nothing records the progress. Each process makes one pass when it first leads, and one after a whole restore.

use std::collections::VecDeque;
use std::time::Duration;

use plinth_system_config::Recorded;
use plinth_types::{Key, KeyRange, LeaseId, Mutation, Row};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::timeline::Timeline;
use crate::cluster::deadline;
use crate::{Cluster, Commit};

/// The interval between looks at the configuration, and the pause after a failure.
const POLL: Duration = Duration::from_secs(1);
/// The interval between attempts to clear the lease rows that remain.
const CLEAR_INTERVAL: Duration = Duration::from_secs(30);
/// The pause between two steps. It limits a pass to 10,000 keys a second.
const PAUSE: Duration = Duration::from_millis(25);
/// Keys compared by one step.
const KEYS: usize = 250;
/// Bytes rewritten by one step, approximately.
const BYTES: usize = 1 << 20;

pub(super) async fn run<C: Cluster>(cluster: C, timelines: watch::Receiver<Option<Timeline>>) {
    let mut compared_origin = None;
    // The keys whose lease rows are yet to be cleared.
    let mut uncleared = Vec::new();
    let mut next_clear = Instant::now();
    loop {
        sleep(POLL).await;
        let origin = cluster.with_config(|Recorded { config, .. }| {
            config.backups.origin.as_ref().map(|origin| origin.completed)
        });
        let Some(origin) = origin else { continue };
        if timelines.borrow().is_none() {
            continue;
        }

        if compared_origin != Some(origin) {
            pass(&cluster).await;
            compared_origin = Some(origin);
            uncleared = vec![KeyRange::user_keys()];
        } else if next_clear <= Instant::now() {
            uncleared = clear_shards(&cluster, &uncleared).await;
            next_clear = Instant::now() + CLEAR_INTERVAL;
        }
    }
}

/// Clears the lease rows of each shard that overlaps `ranges`. Returns the shards whose rows remain.
async fn clear_shards<C: Cluster>(cluster: &C, ranges: &[KeyRange]) -> Vec<KeyRange> {
    let overlaps =
        |shard: &KeyRange| ranges.iter().any(|range| range.intersection(shard).is_some());
    let shards: Option<Vec<KeyRange>> = cluster.with_config(|Recorded { shards, .. }| {
        shards.user_shards().map(|(keys, _)| keys).filter(overlaps).collect()
    });
    let Some(shards) = shards else { return ranges.to_vec() };

    let mut remaining = Vec::new();
    for shard in shards {
        // The logs would have to keep the clear of a lost shard.
        if !cluster.is_served(&shard) {
            remaining.push(shard);
            continue;
        }
        match clear_shard(cluster, &shard).await {
            Ok(true) => {}
            Ok(false) => remaining.push(shard),
            Err(error) => {
                tracing::debug!(%error, "cannot clear the lease rows of a shard");
                remaining.push(shard);
            }
        }
    }
    remaining
}

/// Clears a shard's lease rows, unless it has some and must keep them. Returns true if it has done so.
async fn clear_shard<C: Cluster>(cluster: &C, shard: &KeyRange) -> Result<bool, C::Error> {
    let Some(lease_rows) = shard.rows(Key::lease_row) else { return Ok(true) };
    let deadline = deadline();
    let version = cluster.read_version(deadline).await?;

    // A backup that begins after this read finds the headers already rewritten.
    let jobs = cluster.chunk(version, &KeyRange::backup_keys(), 1, deadline).await?;
    if !jobs.items.is_empty() || jobs.rest.is_some() {
        let first = cluster.chunk(version, &lease_rows, 1, deadline).await?;
        if !first.items.is_empty() || first.rest.is_some() {
            return Ok(false);
        }
    }

    // Even an empty range is cleared, because that tells the storages that no row is left. No commit stores another.
    let mutations = vec![Mutation::ClearRange(lease_rows)];
    let commit = Commit { mutations, is_repeatable: true, ..Commit::default() };
    cluster.commit(commit, deadline).await.map(|_| true)
}

/// Compares all keys that have a stored lease row. The shards take turns, so that a lost one does not hold up the others.
async fn pass<C: Cluster>(cluster: &C) {
    let shards =
        cluster.with_config(|it| it.shards.user_shards().map(|(keys, _)| (keys, KEYS)).collect());
    let mut pending: VecDeque<(KeyRange, usize)> = shards.unwrap_or_default();
    while let Some((keys, limit)) = pending.pop_front() {
        if !cluster.is_served(&keys) {
            pending.push_back((keys, limit));
            sleep(POLL).await;
            continue;
        }
        match step(cluster, &keys, limit).await {
            Ok(None) => {}
            Ok(Some(rest)) => pending.push_front((rest, (limit * 2).min(KEYS))),
            // Smaller steps isolate a key that is being written, such as a counter.
            Err(error) if C::is_conflict(&error) => pending.push_back((keys, limit.div_ceil(2))),
            Err(error) => {
                tracing::debug!(%error, "cannot compare the leases of keys with their rows");
                pending.push_back((keys, limit));
                sleep(POLL).await;
            }
        }
        sleep(PAUSE).await;
    }
}

/// Corrects the rows of up to `limit` leased keys at the start of `keys`. Returns the range that remains.
async fn step<C: Cluster>(
    cluster: &C,
    keys: &KeyRange,
    limit: usize,
) -> Result<Option<KeyRange>, C::Error> {
    let Some(lease_rows) = keys.rows(Key::lease_row) else { return Ok(None) };
    let deadline = deadline();
    let version = cluster.read_version(deadline).await?;
    let chunk = cluster.chunk(version, &lease_rows, limit, deadline).await?;
    let mut next = chunk.rest.and_then(|rest| rest.from.of_lease_row());
    let leased = chunk
        .items
        .iter()
        .filter_map(|row| row.key.of_lease_row().zip(LeaseId::from_value(&row.value)));
    let (leased, leases): (Vec<Key>, Vec<LeaseId>) = leased.unzip();
    let headers = cluster.rows(version, &leased, 0, deadline).await?;

    let (mut wrong, mut wanted, mut bytes) = (Vec::new(), Vec::new(), 0);
    for ((key, lease), header) in leased.into_iter().zip(leases).zip(headers) {
        let Some(header) = header.filter(|header| header.lease != Some(lease)) else { continue };
        if bytes >= BYTES {
            next = Some(key);
            break;
        }
        bytes += key.0.len() + header.value_bytes();
        wrong.push(key);
        wanted.push(lease);
    }
    if !wrong.is_empty() {
        let rows = cluster.rows(version, &wrong, u32::MAX, deadline).await?;
        // Whatever changes a key's lease also writes the key, so this conflict covers the lease row too.
        let reads = wrong.iter().map(KeyRange::single).collect();
        let rewrites = wrong.into_iter().zip(wanted).zip(rows).filter_map(|((key, lease), row)| {
            Some(Mutation::restore(key, Row { lease: Some(lease), ..row? }))
        });
        let (read_version, mutations) = (Some(version), rewrites.collect());
        // A second attempt at the commit conflicts with the first.
        let commit =
            Commit { read_version, reads, mutations, is_repeatable: true, ..Commit::default() };
        cluster.commit(commit, deadline).await?;
    }
    Ok(next.map(|from| KeyRange { from, to: keys.to.clone() }))
}
