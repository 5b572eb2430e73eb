//! Finds an epoch's last change of users' keys from the reports of its batches, which may arrive in any order.
//!
//! The sequencer keeps a tracker for the batches of all proxies, and an epoch's only proxy keeps one for its own.

use std::collections::BTreeMap;

use plinth_types::Version;

use crate::sequencer::BatchReport;

/// The maximum number of reports that wait for an earlier one. Forgetting one only leaves the last change unknown.
const WAITING_REPORTS: usize = 1_024;

/// The last change among the committed batches of one epoch.
#[derive(Clone, Debug)]
pub struct ChangeTracker {
    /// The newest change that was reported, or 0.
    last_change: Version,
    /// Every batch after `last_change` and up to this version was reported.
    through: Version,
    /// The versions of later batches without a change, by the version of their predecessors.
    waiting: BTreeMap<Version, Version>,
}

impl ChangeTracker {
    /// Begins an epoch, whose first batch follows `recovery_version`.
    #[must_use]
    pub fn new(recovery_version: Version) -> ChangeTracker {
        let waiting = BTreeMap::new();
        ChangeTracker { last_change: Version::ZERO, through: recovery_version, waiting }
    }

    /// Notes a committed batch. A report may be repeated.
    pub fn record(&mut self, &BatchReport { prev, version, last_change, .. }: &BatchReport) {
        match last_change.filter(|change| *change > self.last_change) {
            // Earlier batches no longer matter, whether or not they were reported.
            Some(change) => (self.last_change, self.through) = (change, version),
            None => _ = self.waiting.insert(prev, version),
        }

        while let Some(next) = self.waiting.first_entry()
            && *next.key() <= self.through
        {
            self.through = self.through.max(next.remove());
        }

        // The sequencer hears of only a few batches of an only proxy, so those gaps never close.
        if self.waiting.len() > WAITING_REPORTS {
            self.waiting.pop_first();
        }
    }

    /// Returns the last change up to a committed version, or 0 if the epoch has had none. Returns `None` if that is
    /// unknown, as while a batch has been overtaken by the report of a later one.
    #[must_use]
    pub fn last_change(&self, version: Version) -> Option<Version> {
        (self.last_change..=self.through).contains(&version).then_some(self.last_change)
    }
}

#[cfg(test)]
mod tests {
    use plinth_types::Epoch;

    use super::*;

    /// Reports the batch that follows the one ten versions earlier, and returns the last change up to `latest`.
    fn report(
        tracker: &mut ChangeTracker,
        version: u64,
        change: Option<u64>,
        latest: u64,
    ) -> Option<u64> {
        tracker.record(&BatchReport {
            epoch: Epoch(1),
            version: Version(version),
            prev: Version(version - 10),
            last_change: change.map(Version),
        });
        tracker.last_change(Version(latest)).map(|it| it.0)
    }

    #[test]
    fn the_last_change_is_unknown_while_a_batch_after_it_is_unreported() {
        let tracker = &mut ChangeTracker::new(Version(10));
        assert_eq!(report(tracker, 20, None, 20), Some(0));
        assert_eq!(report(tracker, 40, None, 40), None);
        assert_eq!(report(tracker, 30, Some(28), 40), Some(28));
        assert_eq!(report(tracker, 30, Some(28), 40), Some(28));
    }

    #[test]
    fn a_change_makes_the_batches_before_it_irrelevant() {
        let tracker = &mut ChangeTracker::new(Version(10));
        assert_eq!(report(tracker, 50, None, 50), None);
        assert_eq!(report(tracker, 40, Some(40), 50), Some(40));
        assert_eq!(report(tracker, 20, Some(20), 50), Some(40));
        assert!(tracker.waiting.is_empty());
    }

    #[test]
    fn gaps_that_never_close_take_bounded_memory() {
        let tracker = &mut ChangeTracker::new(Version(10));
        for version in (100..).step_by(100).take(2 * WAITING_REPORTS) {
            assert_eq!(report(tracker, version, None, version), None);
        }
        assert_eq!(tracker.waiting.len(), WAITING_REPORTS);
    }
}
