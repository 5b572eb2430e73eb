//! Leases outside a transaction. `plinth_expiry::leases` defines their rows and describes how they expire.

pub(crate) mod leased_keys;
pub(crate) mod revocation;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::leases::LeaseId;
use plinth_expiry::leases::RenewalIndex;
use plinth_expiry::leases::rows::{self, Lease};
use plinth_types::{Key, KeyRange, Version};

use crate::attempts::Deadline;
use crate::error::ClientError;
use crate::reads::Reads;

/// Records read by one request.
const PAGE: usize = 5_000;

/// Reads leases' records at recent versions, and holds this process's part in their expiry.
pub(crate) struct Leases {
    reads: Arc<Reads>,
    expiry: plinth_expiry::LeaseExpiry,
    renewal_index: RenewalIndex,
}

impl Leases {
    pub(crate) fn new(reads: &Arc<Reads>) -> Leases {
        Leases {
            reads: Arc::clone(reads),
            expiry: plinth_expiry::LeaseExpiry::default(),
            renewal_index: RenewalIndex::default(),
        }
    }

    pub(crate) fn renewal_index(&self) -> &RenewalIndex {
        &self.renewal_index
    }

    /// Returns the state that is shared with the expiry's tasks, including the last reading of the lease clock.
    pub(crate) fn expiry(&self) -> &plinth_expiry::LeaseExpiry {
        &self.expiry
    }

    /// Returns the open leases with these ids, in order.
    pub(crate) async fn records(
        &self,
        ids: &[LeaseId],
        version: Version,
        within: Duration,
    ) -> Result<Vec<Option<Lease>>, ClientError> {
        let keys: Vec<Key> = ids.iter().copied().map(rows::record_key).collect();
        let records = self.reads.keys.values(version, &keys, Deadline::after(within)).await?;
        Ok(records.iter().map(|record| record.as_ref().and_then(Lease::from_value)).collect())
    }

    /// Returns as many of the first open leases in `ids` as one response holds.
    pub(crate) async fn page_of_ids(
        &self,
        ids: RangeInclusive<LeaseId>,
        version: Version,
        within: Duration,
    ) -> Result<Vec<LeaseId>, ClientError> {
        let end = rows::record_key(*ids.end()).successor();
        let range = KeyRange::new(rows::record_key(*ids.start()), end);
        let chunk = self.reads.system.chunk(version, &range, PAGE, Deadline::after(within)).await?;
        let ids = chunk.items.iter().filter_map(|row| row.key.as_bytes().last_chunk());
        Ok(ids.map(|id| LeaseId(u128::from_be_bytes(*id))).collect())
    }

    /// Returns the first `limit` open leases in `ids`.
    pub(crate) async fn first_ids(
        &self,
        ids: RangeInclusive<LeaseId>,
        limit: usize,
        version: Version,
        within: Duration,
    ) -> Result<Vec<LeaseId>, ClientError> {
        let end = rows::record_key(*ids.end()).successor();
        let mut rest = Some(KeyRange::new(rows::record_key(*ids.start()), end));
        let (mut found, deadline) = (Vec::new(), Deadline::after(within));
        while let Some(range) = rest.filter(|_| found.len() < limit) {
            let chunk =
                self.reads.system.chunk(version, &range, limit - found.len(), deadline).await?;
            found.extend(chunk.items.iter().filter_map(|row| Lease::id_in(row.key.as_bytes())));
            rest = chunk.rest;
        }
        Ok(found)
    }
}
