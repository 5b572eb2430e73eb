//! The entries of leases' key lists.
//!
//! A write that sets or clears a key does not know the key's lease, so the entry stays behind. Only the key's `of/` row
//! shows whether the key is still *attached* to the lease that lists it.

use plinth_api::leases::LeaseId;
use plinth_types::{Key, Version};
use tokio::time::Instant;

use super::rows;
use crate::Cluster;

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
