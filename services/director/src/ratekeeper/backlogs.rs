//! Sums up how much the logs keep for each storage, and decides when that is too much. Pure.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::log::MemberBacklog;
use plinth_types::{ServiceRef, StoreId, Tag};

/// Commits slow down for a storage once its backlog exceeds `max_log_backlog_bytes` divided by this. That is long before
/// the distributor drops it, and bounds what a new log must copy in a recovery.
const LIMIT_DIVISOR: u64 = 4;
/// A backlog is growing once it exceeds its lowest value by `max_log_backlog_bytes` divided by this. It varies with each flush.
const GROWTH_DIVISOR: u64 = 16;

/// The lowest backlog of each storage since it began to trail its team.
#[derive(Default)]
pub(super) struct BacklogTrends(BTreeMap<ServiceRef, u64>);

impl BacklogTrends {
    /// Records the backlogs of the trailing storages, and returns those that are large and growing. A storage that returns
    /// with a large backlog and gains on the others needs no help.
    pub(super) fn update(
        &mut self,
        backlogs: BTreeMap<ServiceRef, u64>,
        max_log_backlog_bytes: u64,
    ) -> BTreeSet<ServiceRef> {
        self.0.retain(|service, _| backlogs.contains_key(service));
        let mut growing = BTreeSet::new();
        for (service, bytes) in backlogs {
            let lowest = self.0.entry(service.clone()).or_insert(bytes);
            *lowest = bytes.min(*lowest);
            if bytes > max_log_backlog_bytes / LIMIT_DIVISOR
                && bytes - *lowest > max_log_backlog_bytes / GROWTH_DIVISOR
            {
                growing.insert(service);
            }
        }
        growing
    }
}

/// Returns the bytes that each storage is behind in each tag. Several logs report the same tag, and the largest of those
/// reports counts.
pub(crate) fn backlogs_by_tag<'a>(
    reports: impl IntoIterator<Item = &'a MemberBacklog>,
) -> BTreeMap<(StoreId, Tag), u64> {
    let mut by_tag: BTreeMap<(StoreId, Tag), u64> = BTreeMap::new();
    for report in reports {
        let largest = by_tag.entry((report.store, report.tag)).or_default();
        *largest = report.bytes.max(*largest);
    }
    by_tag
}

/// Returns the bytes that each storage is behind in all its tags together.
pub(crate) fn total_backlogs<'a>(
    reports: impl IntoIterator<Item = &'a MemberBacklog>,
) -> BTreeMap<StoreId, u64> {
    let mut totals = BTreeMap::new();
    for ((store, _), bytes) in backlogs_by_tag(reports) {
        *totals.entry(store).or_default() += bytes;
    }
    totals
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::service;

    #[test]
    fn only_a_large_backlog_that_grows_slows_commits_down() {
        let mut trends = BacklogTrends::default();
        let mut slows = |bytes: Option<u64>| {
            let backlogs = bytes.map(|bytes| (service("storage-1@node-1"), bytes));
            !trends.update(backlogs.into_iter().collect(), 1_600).is_empty()
        };
        assert_eq!([10, 400, 401, 400].map(|it| slows(Some(it))), [false, false, true, false]);

        // The storage is down for a while, gains on the others, and then loses ground again.
        assert!(!slows(None));
        assert_eq!([900, 700, 800, 801].map(|it| slows(Some(it))), [false, false, false, true]);
    }
}
