//! The version of the last change of any user's key, which etcd's API calls the revision.
//!
//! Leases, recoveries and other commits of system keys advance the version too. All versions from one change up to the
//! next form a *span*, in which users' keys are the same. Each read version names the start of its span, and the client
//! remembers the latest spans. For any other version it reads the row that commit proxies write with each change.
//!
//! Below format level 19 nothing is recorded, and every version counts as a change.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use plinth_api::commit_proxy::ReadVersion;
use plinth_system_config::Feature;
use plinth_types::{Key, LAST_CHANGE_KEY, Version};

use crate::attempts::Deadline;
use crate::database::Database;
use crate::error::ClientError;
use crate::topology::Topology;

/// The number of spans that are remembered. A request may look up its version after thousands of others have begun.
const SPANS: usize = 4_096;

/// A read version, and the last change up to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LatestChange {
    /// The read version.
    pub version: Version,
    /// The result of [`Database::last_change`] for it.
    pub last_change: Version,
}

/// The last known version of each span, by its first. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Spans(Arc<Mutex<BTreeMap<Version, Version>>>);

impl Spans {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Version, Version>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes the response of a commit proxy of this topology.
    pub(crate) fn learn(&self, topology: &Topology, response: &ReadVersion) {
        let start = match response.last_change.filter(|_| topology.supports(Feature::LastChange)) {
            // The epoch has had no change, so the span of its first version continues.
            Some(Version::ZERO) => {
                let first = topology.live.config.layout.first_version;
                self.nearest(first).filter(|span| span.contains(&first)).map(|span| *span.start())
            }
            start => start,
        };
        if let Some(start) = start {
            self.insert(start, response.version);
        }
    }

    fn insert(&self, start: Version, through: Version) {
        let (mut spans, through) = (self.lock(), through.max(start));
        let end = spans.entry(start).or_insert(through);
        *end = through.max(*end);

        // Any change within the span was lost by a manual recovery.
        while let Some((&lost, _)) = spans.range((Excluded(start), Included(through))).next() {
            spans.remove(&lost);
        }
        if spans.len() > SPANS {
            spans.pop_first();
        }
    }

    /// Returns the last span that begins at or before a version. It may also end before that version.
    fn nearest(&self, version: Version) -> Option<RangeInclusive<Version>> {
        self.lock().range(..=version).next_back().map(|(start, end)| *start..=*end)
    }
}

impl Topology {
    /// Returns the version at which the history of the cluster began anew, after a restore, an import or a loss of commits.
    /// `latest` is a recent version.
    #[must_use]
    pub fn history_start(&self, latest: Version) -> Version {
        let restored = self.backups().origin.as_ref().map(|origin| origin.completed);
        let lost = self.live.recorded.config.versions.loss_floor;
        restored.max(lost).unwrap_or_default().max(latest.era_start())
    }
}

impl Database {
    /// Returns a read version with its last change. That usually takes no more requests than [`Database::read_version`].
    ///
    /// # Errors
    /// As [`Database::get`].
    pub async fn latest_change(&self, within: Duration) -> Result<LatestChange, ClientError> {
        let deadline = Deadline::after(within);
        loop {
            let version = self.read_version_by(deadline).await?;
            match self.last_change(version, deadline.left()).await {
                // A recovery has come in between.
                Err(ClientError::TooOld) => {}
                result => return result.map(|last_change| LatestChange { version, last_change }),
            }
        }
    }

    /// Returns the version of the last commit up to a recent version that has set or cleared a user's key, whether or not the
    /// key existed. A restore or a loss counts as a change just after [`Topology::history_start`], where a watch can begin.
    /// The result is never lower for a later version.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn last_change(
        &self,
        version: Version,
        within: Duration,
    ) -> Result<Version, ClientError> {
        if let Some(span) = self.unchanged_span(version) {
            return Ok(*span.start());
        }

        let key = Key::from_static(LAST_CHANGE_KEY);
        let row = Box::pin(self.get_at(version, &key, Deadline::after(within))).await?;

        // Without a row, no key has changed since the format level was raised. The epoch's first version is then the
        // lowest choice that no earlier result can have exceeded.
        let topology = self.topology().ok_or(ClientError::Ended)?;
        let stored = row.as_ref().and_then(Version::from_value);
        let start = stored.unwrap_or(topology.live.config.layout.first_version).min(version);
        self.shared.read_versions.spans.insert(start, version);
        Ok(start.max(topology.history_start(version).plus(1)).min(version))
    }

    /// Returns the versions that are known to have the same users' keys as `version`, if its last change is known. That change
    /// is the first of them. This sends no request.
    #[must_use]
    pub fn unchanged_span(&self, version: Version) -> Option<RangeInclusive<Version>> {
        self.nearest_span(version).filter(|span| span.contains(&version))
    }

    /// Returns the last change up to a version that this client has heard of. There may be later ones. This sends no request.
    #[must_use]
    pub fn known_last_change(&self, version: Version) -> Option<Version> {
        self.nearest_span(version).map(|span| *span.start())
    }

    fn nearest_span(&self, version: Version) -> Option<RangeInclusive<Version>> {
        let floor =
            |it: &Topology| it.supports(Feature::LastChange).then(|| it.history_start(version));
        let Some(floor) = self.shared.followed.look(floor)? else { return Some(version..=version) };

        // A new history counts as a change, although no commit describes it.
        let span = self.shared.read_versions.spans.nearest(version).filter(|_| floor <= version)?;
        Some(floor.plus(1).max(*span.start()).min(version)..=*span.end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nearest(spans: &Spans, version: u64) -> Option<(u64, u64)> {
        spans.nearest(Version(version)).map(|span| (span.start().0, span.end().0))
    }

    #[test]
    fn a_span_only_grows_and_replaces_the_changes_that_were_lost() {
        let spans = Spans::default();
        for (start, through) in [(10, 15), (10, 12), (20, 20)] {
            spans.insert(Version(start), Version(through));
        }
        assert_eq!(
            [9, 19, 25].map(|it| nearest(&spans, it)),
            [None, Some((10, 15)), Some((20, 20))]
        );

        spans.insert(Version(10), Version(500));
        assert_eq!(nearest(&spans, 25), Some((10, 500)));
    }

    #[test]
    fn the_oldest_span_is_forgotten() {
        let spans = Spans::default();
        (1..=SPANS as u64 + 1).for_each(|it| spans.insert(Version(it), Version(it)));
        assert_eq!([1, 2].map(|it| nearest(&spans, it)), [None, Some((2, 2))]);
    }
}
