//! Watches of one key, which report its latest value and may skip intermediate ones.

use std::time::Duration;

use plinth_api::gateway::WatchEvent;
use plinth_client::{Database, Read};
use plinth_service::Failure;
use plinth_types::Value;

use super::contact::Contact;
use super::permit::WatchPermit;
use crate::request::failed;

pub(crate) struct KeyWatch {
    permit: WatchPermit,
    contact: Contact,
    database: Database,
    deadline: Duration,
    /// The value or absence that the caller knows, if any.
    seen: Option<Option<Value>>,
    /// The latest read. After an error the key is read again.
    last: Option<Read>,
}

impl KeyWatch {
    pub(super) fn new(
        permit: WatchPermit,
        contact: Contact,
        database: Database,
        deadline: Duration,
        seen: Option<Option<Value>>,
    ) -> KeyWatch {
        KeyWatch { permit, contact, database, deadline, seen, last: None }
    }

    /// Returns a signal for a stream to report that the key cannot be read.
    pub(crate) fn contact(&self) -> Contact {
        self.contact.clone()
    }

    /// Reads the key on the first call and after an error. Otherwise waits up to `wait` for another value.
    pub(crate) async fn next(&mut self, wait: Duration) -> Result<WatchEvent, Failure> {
        let key = &self.permit.range.from;
        let read = match self.last.take() {
            None => self.database.get(key, self.deadline).await,
            Some(last) => {
                self.database.watch(key, &last, wait).await.map(|next| next.unwrap_or(last))
            }
        };
        self.permit.check()?;
        let Read { version, value } = self.last.insert(read.map_err(failed)?).clone();
        let changed = self.seen.replace(value.clone()).as_ref() != Some(&value);
        Ok(WatchEvent { key: key.clone(), value, version, changed })
    }

    /// Waits up to `wait` for a value other than the one seen, or for the next change if the caller has seen none.
    pub(crate) async fn poll(mut self, wait: Duration) -> Result<WatchEvent, Failure> {
        let has_seen = self.seen.is_some();
        let current = self.next(wait).await?;
        if has_seen && current.changed { Ok(current) } else { self.next(wait).await }
    }
}
