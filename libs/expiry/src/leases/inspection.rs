//! Reads many leases at once, for listings.

use plinth_api::leases::{LeaseId, Ttl};
use plinth_api::storage::RangeRead;
use plinth_types::{Key, KeyRange, Value, Version};
use tokio::time::Instant;

use super::batches::last_renewals;
use super::entries::{self, Entry};
use super::lost_shards;
use super::origin::LeaseOrigin;
use super::rows::{self, ClockRecord, Lease, Mark};
use super::stored_clock::{Reading, StoredClock};
use crate::Cluster;

/// Marks read by one request.
const MARK_PAGE: usize = 5_000;
/// The entries of a key list that are examined. Some of them may be detached.
const FIRST_ENTRIES: u32 = 64;

/// The state of an open lease.
#[derive(Clone, Copy, Debug)]
pub struct LeaseDetails {
    /// The TTL that a renewal starts.
    pub ttl: Ttl,
    /// The time until the lease is due.
    pub time_left: Ttl,
    /// The lease's origin, if it was recorded.
    pub origin: Option<LeaseOrigin>,
}

/// Returns the state of each lease at a recent version, or `None` for one that is closed or has ended.
///
/// # Errors
/// A read failed.
pub async fn details<C: Cluster>(
    cluster: &C,
    reading: Reading,
    ids: &[LeaseId],
    version: Version,
    deadline: Instant,
) -> Result<Vec<Option<LeaseDetails>>, C::Error> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let keys = ids.iter().map(|id| rows::record_key(*id));
    let keys = keys.chain(ids.iter().map(|id| LeaseOrigin::key(*id)));
    let keys: Vec<Key> = keys.chain([ClockRecord::key()]).collect();
    let mut values = cluster.values(version, &keys, deadline).await?;
    let mut clock = Vec::from_iter(values.pop().flatten().map(|it| (ClockRecord::key(), it)));
    let (records, origins) = values.split_at(ids.len());

    let open: Vec<(LeaseId, Lease)> = ids
        .iter()
        .zip(records)
        .filter_map(|(id, record)| Some((*id, Lease::from_value(record.as_ref()?)?)))
        .collect();
    let latest = last_renewals(cluster, &open, version, deadline).await?;

    // An old cluster has thousands of marks. Those before the oldest renewal do not matter.
    let oldest = latest.iter().map(|lease| lease.renewed.version).min();
    let mut rest =
        oldest.map(|version| KeyRange { from: Mark { version, time_ms: 0 }.key(), ..Mark::rows() });
    while let Some(range) = rest {
        let chunk = cluster.chunk(version, &range, MARK_PAGE, deadline).await?;
        clock.extend(chunk.items.into_iter().map(|row| (row.key, row.value)));
        rest = chunk.rest;
    }

    let clock = StoredClock::with_reading(&clock, reading);
    let mut latest = latest.into_iter();
    let describe = |(record, origin): (&Option<Value>, &Option<Value>)| {
        let record = record.as_ref()?;
        let lease = Lease::from_value(record).and_then(|_| latest.next())?;
        Some(LeaseDetails {
            ttl: Lease::full_ttl(record)?,
            time_left: clock.time_left(&lease.to_value()),
            origin: origin.as_ref().and_then(LeaseOrigin::from_value),
        })
    };
    Ok(records.iter().zip(origins).map(describe).collect())
}

/// Returns the first keys of each of at most 256 leases, and whether the lease may have more. Keys in the shards
/// of `lost` count as more. Shards that turn out to be unreadable are added to `lost`, so that further calls skip them.
///
/// # Errors
/// A read failed.
pub async fn first_keys<C: Cluster>(
    cluster: &C,
    ids: &[LeaseId],
    lost: &mut Vec<KeyRange>,
    version: Version,
    deadline: Instant,
) -> Result<Vec<(Vec<Key>, bool)>, C::Error> {
    let first_entries = |id: &LeaseId| RangeRead {
        range: rows::listing(*id, &KeyRange::user_keys()),
        limit: FIRST_ENTRIES,
        reverse: false,
    };
    let lists = cluster.ranges(version, ids.iter().map(first_entries).collect(), deadline).await?;

    let listed = lists.iter().flat_map(|list| &list.items);
    let listed: Vec<Entry> = listed.filter_map(|row| Entry::from_row(&row.key)).collect();
    let (attached, skipped) = loop {
        let (skipped, available): (Vec<Entry>, Vec<Entry>) = listed
            .iter()
            .cloned()
            .partition(|entry| lost.iter().any(|shard| shard.contains(entry.key.as_bytes())));
        let shards = lost_shards::shards_of(cluster, available.iter().map(|entry| &entry.key));
        tokio::select! {
            biased;
            result = entries::partition(cluster, version, available, deadline) => break (result?.0, skipped),
            found = lost_shards::find(cluster, &shards) => lost.extend(found),
        }
    };

    let results = ids.iter().zip(&lists).map(|(id, list)| {
        let keys = attached.iter().filter(|entry| entry.id == *id).map(|entry| entry.key.clone());
        (keys.collect(), list.more || skipped.iter().any(|entry| entry.id == *id))
    });
    Ok(results.collect())
}
