//! Reads about leases that need no transaction.

use std::time::Duration;

use plinth_api::leases::LeaseId;
use plinth_expiry::leases::rows::{self, Lease};
use plinth_types::{Key, KeyRange, Version};

use crate::attempts::Deadline;
use crate::{ClientError, Database};

/// Records read by one request.
const PAGE: usize = 5_000;

impl Database {
    /// Returns the leases with these ids at a recent version, in order. Unlike
    /// [`Transaction::lease`](crate::Transaction::lease), this returns `None` while a lease's keys are being removed.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn leases_at(
        &self,
        ids: &[LeaseId],
        version: Version,
        within: Duration,
    ) -> Result<Vec<Option<Lease>>, ClientError> {
        let keys: Vec<Key> = ids.iter().copied().map(rows::record_key).collect();
        let records = self.get_many_at(version, &keys, Deadline::after(within)).await?;
        Ok(records.iter().map(|record| record.as_ref().and_then(Lease::from_value)).collect())
    }

    /// Returns the ids of the first leases in `ids` at a recent version. The list is empty only if there is none.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn lease_ids(
        &self,
        ids: std::ops::RangeInclusive<LeaseId>,
        version: Version,
        within: Duration,
    ) -> Result<Vec<LeaseId>, ClientError> {
        let end = rows::record_key(*ids.end()).successor();
        let range = KeyRange::new(rows::record_key(*ids.start()), end);
        let chunk = self.chunk_at(version, &range, PAGE, Deadline::after(within)).await?;
        let ids = chunk.items.iter().filter_map(|row| row.key.as_bytes().last_chunk());
        Ok(ids.map(|id| LeaseId(u128::from_be_bytes(*id))).collect())
    }

    /// Returns the time until a lease is due, by the lease clock as it was saved at a recent version. The saved clock is
    /// behind by up to a thousandth of the shortest TTL, within 0.15 to 5 s.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn lease_remaining(
        &self,
        lease: Lease,
        version: Version,
        within: Duration,
    ) -> Result<Duration, ClientError> {
        plinth_expiry::leases::remaining(self, lease, version, Deadline::after(within).at).await
    }
}
