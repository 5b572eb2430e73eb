//! Reads the latest value of one watched key.

use std::time::Duration;

use plinth_access::errors::failed;
use plinth_client::{ClientError, Database, Freshness, RowRead};
use plinth_service::Failure;
use plinth_types::{Key, Row};

use super::permit::WatchPermit;
use crate::memory::{Reservation, UNCOUNTED_BYTES};
use crate::point_read::read_one;

/// A key that a caller may watch.
pub struct WatchedKey {
    permit: WatchPermit,
    database: Database,
}

impl WatchedKey {
    pub(super) fn new(permit: WatchPermit, database: Database) -> WatchedKey {
        WatchedKey { permit, database }
    }

    /// Returns the key that is watched.
    pub fn key(&self) -> &Key {
        &self.permit.range.from
    }

    /// Returns the key with its whole value, after waiting for a change of the `last` read if there
    /// is one. Also returns whether a change ended the wait. Fails if the caller has lost its grant.
    pub async fn read(
        &self,
        last: Option<RowRead>,
        wait: Duration,
        reservation: &mut Reservation,
    ) -> Result<(RowRead, bool), Failure> {
        let read = self.read_unchecked(last, wait, reservation).await;
        self.permit.until_fresh().await;
        self.permit.check()?;
        read
    }

    async fn read_unchecked(
        &self,
        last: Option<RowRead>,
        wait: Duration,
        reservation: &mut Reservation,
    ) -> Result<(RowRead, bool), Failure> {
        let (database, key) = (&self.database, self.key());
        let (mut is_woken, mut bytes) = (false, 0);
        if let Some(last) = last {
            let next = match database.watch_row(key, &last, UNCOUNTED_BYTES as u32, wait).await {
                // `Contact` reports this sooner, and an event stream outlasts it.
                Err(ClientError::Unavailable { .. }) => None,
                next => next.map_err(failed)?,
            };
            is_woken = next.is_some();
            let next = next.unwrap_or(last);
            if !next.row.as_ref().is_some_and(Row::is_value_omitted) {
                return Ok((next, is_woken));
            }
            bytes = next.row.as_ref().map_or(0, Row::value_bytes);
        }

        let read = |limit, within| database.get_row(key, Freshness::Strict, limit, within);
        reservation.start_deadline();
        Ok((read_one(reservation, bytes, read).await?, is_woken))
    }
}
