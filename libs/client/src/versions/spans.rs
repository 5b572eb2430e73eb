//! The version of the last change of any user's key, which etcd's API calls the revision.
//!
//! Leases, recoveries and other commits of system keys advance the version too. All versions from one change up to the
//! next form a *span*, in which users' keys are the same. Each read version names the start of its span, and the client
//! remembers the latest spans. For any other version, `reads::last_change` reads the row that commit proxies write.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;
use plinth_api::commit_proxy::ReadVersion;
use plinth_types::Version;

use crate::topology::{Followed, Topology};

/// The number of spans that are remembered. A request may look up its version after thousands of others have begun.
const SPANS: usize = 4_096;

/// The last known version of each span, by its first. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Spans(Arc<Mutex<BTreeMap<Version, Version>>>);

impl Spans {
    /// Notes the response of a commit proxy of this topology.
    pub(super) fn learn(&self, topology: &Topology, response: &ReadVersion) {
        let start = match response.last_change {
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

    pub(super) fn insert(&self, start: Version, through: Version) {
        let (mut spans, through) = (self.0.lock(), through.max(start));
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
        self.0.lock().range(..=version).next_back().map(|(start, end)| *start..=*end)
    }

    /// As [`Spans::nearest`], but allows for the start of the cluster's history.
    pub(super) fn nearest_in_history(
        &self,
        followed: &Followed,
        version: Version,
    ) -> Option<RangeInclusive<Version>> {
        let floor = followed.look(|topology| topology.history_start(version))?;

        // A new history counts as a change, although no commit describes it.
        let span = self.nearest(version).filter(|_| floor <= version)?;
        Some(floor.plus(1).max(*span.start()).min(version)..=*span.end())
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
