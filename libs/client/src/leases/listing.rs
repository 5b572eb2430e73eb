//! Reads many leases at once, for listings.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::leases::LeaseId;
use plinth_expiry::leases::inspection::{self, LeaseDetails};
use plinth_expiry::leases::rows::{self, Lease};
use plinth_types::{Key, KeyRange, Version};

use crate::attempts::Deadline;
use crate::database::Database;
use crate::error::ClientError;

impl Database {
    /// Returns the first `limit` open leases in `ids` at a recent version, or all if there are fewer.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn first_lease_ids(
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
            let chunk = self.chunk_at(version, &range, limit - found.len(), deadline).await?;
            found.extend(chunk.items.iter().filter_map(|row| Lease::id_in(row.key.as_bytes())));
            rest = chunk.rest;
        }
        Ok(found)
    }

    /// Returns the state of each lease at a recent version, or `None` for one that can no longer be used.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn lease_details(
        &self,
        ids: &[LeaseId],
        version: Version,
        within: Duration,
    ) -> Result<Vec<Option<LeaseDetails>>, ClientError> {
        let (reading, deadline) = (self.shared.expiry.reading(), Deadline::after(within).at);
        inspection::details(self, reading, ids, version, deadline).boxed().await
    }

    /// Returns the first keys of each of at most 256 leases, and whether it may have more. Keys of lost shards are left
    /// out. Pass the same `lost` to each call of a listing, so that only one waits for such a shard.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn first_keys_of_leases(
        &self,
        ids: &[LeaseId],
        lost: &mut Vec<KeyRange>,
        version: Version,
        within: Duration,
    ) -> Result<Vec<(Vec<Key>, bool)>, ClientError> {
        inspection::first_keys(self, ids, lost, version, Deadline::after(within).at).boxed().await
    }
}
