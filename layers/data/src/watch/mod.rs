//! Watches of keys and ranges.
//!
//! A [`RangeWatch`] owns its position, and gets the changes after it from one of two shared sources. While it is behind, it
//! takes part in rounds (`catch_up`, `round`). It then subscribes to a feed at the last round's end (`feeds`, `feed`,
//! `watchers`). Both deliver only whole versions above that position, so the handover neither skips nor repeats a change.

mod buffers;
mod catch_up;
mod contact;
mod cover;
mod delivery;
mod feed;
mod feeds;
mod group;
mod index;
mod key;
mod merged;
mod permit;
mod previous;
mod range;
mod round;
mod watchers;

use std::sync::Arc;
use std::time::Duration;

use plinth_access::errors::failed;
use plinth_access::gatekeeper::Gatekeeper;
use plinth_access::principal::Principal;
use plinth_client::Database;
use plinth_runtime::Scope;
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, RangeSet, Version};

use super::limits::Limits;
use crate::changed_keys::{InheritedWatches, Numbering};
use buffers::Buffers;
pub use contact::Contact;
use contact::ContactMonitor;
pub use delivery::Fragment;
use feeds::Feeds;
pub use group::WatchGroup;
pub use key::WatchedKey;
pub use merged::{Contacts, MergedWatch};
use permit::WatchPermits;
pub use previous::{PreviousValues, piece_length};
pub use range::{Detail, PreviousRows, RangeWatch};

/// Authorizes and opens watches.
pub struct Watches {
    database: Database,
    deadline: Duration,
    permits: WatchPermits,
    grouped_permits: WatchPermits,
    feeds: Arc<Feeds>,
    inherited: InheritedWatches,
}

impl Watches {
    pub(super) fn start(
        scope: &Scope,
        database: Database,
        gatekeeper: Arc<Gatekeeper>,
        limits: &Limits,
    ) -> Watches {
        let buffers = Buffers::new(limits.watch_bytes);
        let contact = ContactMonitor::default();
        drop(scope.spawn("probing watched shards", contact.clone().run(database.clone())));
        let feeds = Arc::new(Feeds::new(scope.clone(), database.clone(), buffers, contact));
        let permits = WatchPermits::new(Arc::clone(&gatekeeper), limits.watches);
        let grouped_permits = WatchPermits::new(gatekeeper, limits.grouped_watches);
        let inherited = InheritedWatches::default();
        Watches { database, deadline: limits.deadline, permits, grouped_permits, feeds, inherited }
    }

    /// Returns the numbers of open watches: those that stand alone, and those in groups.
    pub(super) fn count(&self) -> (usize, usize) {
        (self.permits.issued(), self.grouped_permits.issued())
    }

    /// Admits a watch of one key.
    pub fn key(&self, principal: &Principal, key: &Key) -> Result<(WatchedKey, Contact), Failure> {
        let permit = self.permits.issue(principal, KeyRange::single(key))?;
        let contact = self.feeds.monitor.subscribe(permit.range.clone());
        Ok((WatchedKey::new(permit, self.database.clone()), contact))
    }

    /// Returns a reader for the values that the events of a caller's watches omit.
    pub fn previous_values(&self, principal: &Principal) -> PreviousValues {
        PreviousValues { database: self.database.clone(), principal: principal.clone() }
    }

    /// Watches the changes to a range after a version, by default the latest.
    pub async fn range(
        &self,
        principal: &Principal,
        range: KeyRange,
        after: Option<Version>,
        detail: Detail,
    ) -> Result<RangeWatch, Failure> {
        let permit = self.permits.issue(principal, range)?;
        principal.check_history_start(after.map(|after| after.plus(1)))?;
        let after = match after {
            Some(after) => self.resume(&permit.range, after, Numbering::Versions).await?,
            None => self.database.read_version(self.deadline).await.map_err(failed)?,
        };
        let (feeds, group) = (Arc::clone(&self.feeds), WatchGroup::default());
        let previous = match detail {
            Detail::Previous => PreviousRows::All,
            Detail::Keys | Detail::Ranges => PreviousRows::None,
        };
        Ok(RangeWatch::new(permit, feeds, group, after, previous).requiring(detail))
    }

    /// As [`Watches::range`], for the keys of several ranges in one order. Each separate range counts as a watch.
    pub async fn ranges(
        &self,
        principal: &Principal,
        ranges: &[KeyRange],
        mut after: Option<Version>,
        detail: Detail,
    ) -> Result<MergedWatch, Failure> {
        let mut disjoint: Vec<KeyRange> = ranges.iter().collect::<RangeSet>().into_iter().collect();
        if disjoint.is_empty() {
            // A watch without keys still reports its progress.
            disjoint.extend(ranges.first().cloned());
        }

        let mut watches = Vec::with_capacity(disjoint.len());
        for range in disjoint {
            let watch = self.range(principal, range, after, detail).await?;
            after.get_or_insert(watch.version());
            watches.push(watch);
        }
        Ok(MergedWatch::new(watches))
    }

    /// Returns the version after which a watch of etcd's API continues. It differs from `after` only if that is a revision of
    /// the previous primary or of an etcd, and the range has not changed between it and the start of this cluster's history.
    pub async fn resume_after(&self, range: &KeyRange, after: Version) -> Result<Version, Failure> {
        self.resume(range, after, Numbering::Revisions).await
    }

    async fn resume(
        &self,
        range: &KeyRange,
        after: Version,
        numbering: Numbering,
    ) -> Result<Version, Failure> {
        let resumed =
            self.inherited.resume_after(&self.database, range, after, numbering, self.deadline);
        Box::pin(resumed).await.map_err(failed)
    }

    /// Watches the changes to a range after a committed version. `latest` is a read version, if the caller has just taken one.
    /// The caller must handle removed ranges and lost previous rows.
    pub fn in_group(
        &self,
        principal: &Principal,
        group: &WatchGroup,
        range: KeyRange,
        after: Version,
        latest: Option<Version>,
        previous: PreviousRows,
    ) -> Result<RangeWatch, Failure> {
        let Watches { grouped_permits, feeds, .. } = self;
        let permit = grouped_permits.issue(principal, range)?;
        principal.check_history_start(Some(after.plus(1)))?;
        Ok(RangeWatch::new(permit, Arc::clone(feeds), group.clone(), after, previous)
            .skipping_catch_up(latest))
    }
}
