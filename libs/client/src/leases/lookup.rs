//! Reads about leases that need no transaction.

use std::time::Duration;

use plinth_api::leases::LeaseId;
use plinth_expiry::leases::rows::{self, Lease};
use plinth_types::{Key, KeyRange, Version};

use crate::attempts::Deadline;
use crate::database::Database;
use crate::error::ClientError;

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

    /// Builds the current lease clock from its rows at a recent version.
    #[must_use]
    pub fn lease_clock(&self, rows: &[(crate::Key, crate::Value)]) -> crate::StoredClock {
        crate::StoredClock::with_reading(rows, self.shared.expiry.reading())
    }

    /// Returns the time until a lease is due, from rows at a recent version. In a gateway, the result is too high by up
    /// to a thousandth of the shortest TTL, within 0.4 to 5 s. Other programs see only the saved clock, which in an idle
    /// cluster is behind by up to 1/32 of the shortest TTL, and at most five minutes.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn lease_remaining(
        &self,
        lease: Lease,
        version: Version,
        within: Duration,
    ) -> Result<Duration, ClientError> {
        plinth_expiry::leases::remaining(
            self,
            self.shared.expiry.reading(),
            lease,
            version,
            Deadline::after(within).at,
        )
        .await
    }
}
