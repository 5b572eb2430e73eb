//! Watches of one key, which report its latest value and may skip intermediate ones.
//!
//! A waiting watch keeps only the digest and the version of a large value. The value itself is read within the response
//! budget for each event.

use std::time::Duration;

use plinth_api::gateway::WatchEvent;
use plinth_client::{ClientError, Database, Freshness, RowRead};
use plinth_service::Failure;
use plinth_types::{Key, Row, VALUE_LIMIT, Value};
use sha2::digest::Output;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::rows;
use crate::core::engine::Scoped;
use crate::core::memory::{Reservation, UNCOUNTED_BYTES};
use crate::core::point_read::read_one;
use crate::core::watch::{Contact, WatchPermit};
use crate::errors::failed;

/// The digest of a value, or `None` for an absent key.
type Digest = Option<Output<Sha256>>;

fn digest(value: Option<&Value>) -> Digest {
    value.map(|value| Sha256::digest(&value.0))
}

pub(crate) struct KeyWatch {
    permit: WatchPermit,
    contact: Contact,
    database: Database,
    /// The state that the caller knows, if any.
    seen: Option<Digest>,
    /// The latest read, without its value if that is large. After an error the key is read again.
    last: Option<RowRead>,
    /// Covers the value of the latest event, until the next one is requested.
    reservation: Reservation,
}

impl KeyWatch {
    /// Watches a key. `seen` is the value or absence that the caller already knows.
    pub(crate) async fn open(
        scoped: &Scoped<'_>,
        key: &Key,
        seen: Option<Option<Value>>,
    ) -> Result<KeyWatch, Failure> {
        let (permit, contact) = scoped.watches().key(scoped.principal(), key)?;
        let (database, reservation) = (scoped.database().clone(), scoped.reserve(0).await?);
        let seen = seen.map(|value| digest(value.as_ref()));
        Ok(KeyWatch { permit, contact, database, seen, last: None, reservation })
    }

    /// Returns a signal for a stream to report that the key cannot be read.
    pub(crate) fn contact(&self) -> Contact {
        self.contact.clone()
    }

    /// Returns the memory of the last event.
    pub(crate) fn take_reservation(&mut self) -> Reservation {
        self.reservation.take()
    }

    fn key(&self) -> &Key {
        &self.permit.range.from
    }

    /// Reads the key on the first call and after an error. Otherwise waits up to `wait` for another value.
    pub(crate) async fn next(&mut self, wait: Duration) -> Result<WatchEvent, Failure> {
        let end = Instant::now() + wait;
        loop {
            self.reservation.shrink_to(0);
            let read = self.read(end.saturating_duration_since(Instant::now())).await;
            self.permit.until_fresh().await;
            self.permit.check()?;
            let (RowRead { version, row }, is_woken) = read?;
            // System keys have no version to compare instead of the value.
            let limit = if self.key().is_system() { u32::MAX } else { VALUE_LIMIT as u32 };
            self.last = Some(RowRead { version, row: row.clone().map(|row| row.limited(limit)) });
            let fields = row.as_ref().map(rows::fields).unwrap_or_default();
            let value = row.map(|row| row.value);
            let state = digest(value.as_ref());
            let changed = self.seen.replace(state) != Some(state);
            // A large value that is written again wakes the watch, and is no change.
            if changed || !is_woken || Instant::now() >= end {
                return Ok(WatchEvent { key: self.key().clone(), value, version, changed, fields });
            }
        }
    }

    /// Returns the key with its whole value, after waiting for a change of the last read if there is one. Also returns
    /// whether a change ended the wait.
    async fn read(&mut self, wait: Duration) -> Result<(RowRead, bool), Failure> {
        let (database, key) = (&self.database, &self.permit.range.from);
        let (mut is_woken, mut bytes) = (false, 0);
        if let Some(last) = self.last.take() {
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
        self.reservation.start_deadline();
        Ok((read_one(&mut self.reservation, bytes, read).await?, is_woken))
    }

    /// Waits up to `wait` for a value other than the one seen, or for the next change if the caller has seen none.
    pub(crate) async fn poll(
        mut self,
        wait: Duration,
    ) -> Result<(WatchEvent, Reservation), Failure> {
        let has_seen = self.seen.is_some();
        let current = Some(self.next(wait).await?).filter(|current| has_seen && current.changed);
        let event = match current {
            Some(current) => current,
            None => self.next(wait).await?,
        };
        Ok((event, self.reservation))
    }
}
