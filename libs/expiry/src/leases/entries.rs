//! The entries of leases' key lists.
//!
//! A write that sets or clears a key does not know the key's lease, so the entry stays behind. Only the key's lease row
//! shows whether the key is still *attached* to the lease that lists it.

use plinth_api::leases::LeaseId;
use plinth_types::{Key, KeyRange, Version};
use tokio::time::Instant;

use super::rows;
use crate::{Cluster, faults};

/// The entries that are checked before a whole page is, so that scattered keys waste only a short read.
const SAMPLE: usize = 16;

/// A key that was written with a lease.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) id: LeaseId,
    pub(super) key: Key,
}

impl Entry {
    pub(super) fn from_row(row: &Key) -> Option<Entry> {
        Some(Entry { id: rows::listing_lease(row)?, key: rows::listed_key(row) })
    }

    pub(super) fn row(&self) -> Key {
        rows::listing_key(self.id, &self.key)
    }
}

/// Returns the range that holds the keys of these sorted entries and no other key, if they are all attached to one lease.
pub(super) async fn exact_range<C: Cluster>(
    cluster: &C,
    version: Version,
    entries: &[Entry],
    deadline: Instant,
) -> Result<Option<KeyRange>, C::Error> {
    let [first, .., last] = entries else { return Ok(None) };
    let range = KeyRange::new(first.key.clone(), last.key.successor());

    // A range over several shards could include a lost one, in which the lease has no key.
    let is_one_shard = cluster.with_config(|it| it.shards.within(&range).count() == 1);
    if first.id != last.id || is_one_shard != Some(true) {
        return Ok(None);
    }

    // A row that names a lease agrees with its lease row, so one scan replaces a lookup for each key.
    for count in [SAMPLE.min(entries.len()), entries.len()] {
        let rows = cluster.headers(version, &range, count, deadline).await?;
        let is_same = rows.len() == count
            && rows.iter().zip(entries).all(|(found, entry)| {
                found.key == entry.key && found.row.lease == Some(first.id) && entry.id == first.id
            });
        if !faults::on_adjacent_keys(cluster.runtime(), is_same) {
            return Ok(None);
        }
    }
    Ok(Some(range))
}

/// Returns the entries whose keys are attached at `version`, and the others. Both keep their order.
pub(super) async fn partition<C: Cluster>(
    cluster: &C,
    version: Version,
    entries: Vec<Entry>,
    deadline: Instant,
) -> Result<(Vec<Entry>, Vec<Entry>), C::Error> {
    let lease_rows: Vec<Key> = entries.iter().map(|entry| entry.key.lease_row()).collect();
    let leases = cluster.values(version, &lease_rows, deadline).await?;

    let (mut attached, mut detached) = (Vec::new(), Vec::new());
    for (entry, lease) in entries.into_iter().zip(leases) {
        if rows::is_attached(lease.as_ref(), entry.id) {
            attached.push(entry);
        } else {
            detached.push(entry);
        }
    }
    Ok((attached, detached))
}
