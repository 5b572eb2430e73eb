//! Watches of keys and ranges.

mod buffers;
mod contact;
mod feed;
mod feeds;
mod key;
mod permit;
mod range;

use std::sync::Arc;
use std::time::Duration;

use plinth_client::Database;
use plinth_runtime::Scope;
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, Value, Version};

use buffers::Buffers;
use contact::ContactMonitor;
pub(crate) use feed::Fragment;
use feeds::Feeds;
pub(crate) use key::KeyWatch;
use permit::WatchPermits;
pub(crate) use range::RangeWatch;

use crate::access::{Gatekeeper, Principal};
use crate::config::Config;
use crate::request::failed;

/// Authorizes and opens watches.
pub(super) struct Watches {
    database: Database,
    deadline: Duration,
    permits: WatchPermits,
    buffers: Arc<Buffers>,
    feeds: Arc<Feeds>,
    contact: ContactMonitor,
}

impl Watches {
    pub(super) fn start(
        scope: &Scope,
        database: Database,
        gatekeeper: Arc<Gatekeeper>,
        config: &Config,
    ) -> Watches {
        let buffers = Arc::new(Buffers::new(config.watch_bytes));
        let contact = ContactMonitor::default();
        drop(scope.spawn("probing watched shards", contact.clone().run(database.clone())));
        let feeds =
            Feeds::new(scope.clone(), database.clone(), Arc::clone(&buffers), contact.clone());
        let feeds = Arc::new(feeds);
        let permits = WatchPermits::new(gatekeeper, config.watches);
        Watches { database, deadline: config.deadline, permits, buffers, feeds, contact }
    }

    pub(super) fn key(
        &self,
        principal: &Principal,
        key: Key,
        seen: Option<Option<Value>>,
    ) -> Result<KeyWatch, Failure> {
        let permit = self.permits.issue(principal, KeyRange::single(&key))?;
        let contact = self.contact.subscribe(permit.range.clone());
        Ok(KeyWatch::new(permit, contact, self.database.clone(), self.deadline, seen))
    }

    pub(super) async fn range(
        &self,
        principal: &Principal,
        range: KeyRange,
        after: Option<Version>,
        previous: bool,
    ) -> Result<RangeWatch, Failure> {
        let permit = self.permits.issue(principal, range)?;
        let after = match after {
            Some(after) => after,
            None => self.database.read_version(self.deadline).await.map_err(failed)?,
        };
        let contact = self.contact.subscribe(permit.range.clone());
        Ok(RangeWatch::new(
            permit,
            contact,
            self.database.clone(),
            Arc::clone(&self.feeds),
            Arc::clone(&self.buffers),
            after,
            previous,
        ))
    }
}
