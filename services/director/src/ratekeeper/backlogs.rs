//! Sums up how much the logs keep for each storage. Pure.

use std::collections::BTreeMap;

use plinth_api::log::MemberBacklog;
use plinth_types::{StoreId, Tag};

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
