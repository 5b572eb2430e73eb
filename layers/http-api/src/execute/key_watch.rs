//! Watches of one key, which report its latest value and may skip intermediate ones.
//!
//! A waiting watch keeps only the digest and the version of a large value. The value itself is read within the response
//! budget for each event.

use std::time::Duration;

use plinth_api::gateway::WatchEvent;
use plinth_data::RowRead;
use plinth_data::engine::Scoped;
use plinth_data::memory::Reservation;
use plinth_data::watch::{Contact, WatchedKey};
use plinth_service::Failure;
use plinth_types::{Key, VALUE_LIMIT, Value};
use sha2::digest::Output;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::rows;

/// The digest of a value, or `None` for an absent key.
type Digest = Option<Output<Sha256>>;

fn digest(value: Option<&Value>) -> Digest {
    value.map(|value| Sha256::digest(&value.0))
}

pub(crate) struct KeyWatch {
    watched: WatchedKey,
    contact: Contact,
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
        let (watched, contact) = scoped.watches().key(scoped.principal(), key)?;
        let reservation = scoped.reserve(0).await?;
        let seen = seen.map(|value| digest(value.as_ref()));
        Ok(KeyWatch { watched, contact, seen, last: None, reservation })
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
        self.watched.key()
    }

    /// Reads the key on the first call and after an error. Otherwise waits up to `wait` for another value.
    pub(crate) async fn next(&mut self, wait: Duration) -> Result<WatchEvent, Failure> {
        let end = Instant::now() + wait;
        loop {
            self.reservation.shrink_to(0);
            let left = end.saturating_duration_since(Instant::now());
            let read = self.watched.read(self.last.take(), left, &mut self.reservation);
            let (RowRead { version, row }, is_woken) = read.await?;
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
