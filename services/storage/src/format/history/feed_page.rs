//! Builds the responses of the change feed.

use plinth_api::storage::{RowChange, RowChanges};
use plinth_types::{KeyRange, Version};

/// A transaction of a few bytes can replace many large values, and its changes are never divided. Beyond this size a
/// response therefore omits the replaced rows, or it would exceed what a caller accepts. A caller that needs them reads
/// them at the version before.
const MOST_BYTES: usize = 16 << 20;

/// Returns the memory that a change takes.
pub(crate) fn memory(change: &RowChange) -> usize {
    change.size() + size_of::<RowChange>()
}

/// Returns the part of a change that concerns a watcher of `range`.
pub(super) fn within(change: &RowChange, range: &KeyRange) -> Option<RowChange> {
    let Some(to) = &change.to else {
        return range.contains(change.key.as_bytes()).then(|| change.clone());
    };
    let KeyRange { from, to } =
        KeyRange::new(change.key.clone(), to.clone()).intersection(range)?;
    Some(RowChange { key: from, to, ..change.clone() })
}

/// Collects the changes of some ranges, and ends the response only between two versions.
pub(crate) struct FeedPage<'a> {
    ranges: &'a [KeyRange],
    /// True if the ranges are disjoint and in order, as those of gateways are.
    is_ordered: bool,
    /// The response's version is that of the last change examined.
    answer: RowChanges,
    /// Bytes that may still be added.
    budget: usize,
    bytes: usize,
}

impl<'a> FeedPage<'a> {
    pub(crate) fn new(ranges: &[KeyRange], after: Version, budget: usize) -> FeedPage<'_> {
        FeedPage {
            ranges,
            is_ordered: ranges
                .is_sorted_by(|a, b| a.to.as_ref().is_some_and(|to| a.from < *to && *to <= b.from)),
            answer: RowChanges { version: after, ..RowChanges::default() },
            budget,
            bytes: 0,
        }
    }

    /// Returns the ranges that may contain a key, or all without one. A gateway asks for up to a thousand.
    pub(crate) fn candidates(&self, key: Option<&[u8]>) -> &'a [KeyRange] {
        let Some(key) = key.filter(|_| self.is_ordered) else { return self.ranges };
        let end = self.ranges.partition_point(|range| range.from.as_bytes() <= key);
        &self.ranges[end.saturating_sub(1)..end]
    }

    /// Adds the next change. Returns false, and adds nothing, if the page is full and the change begins a new version.
    pub(crate) fn add(&mut self, change: &RowChange) -> bool {
        if !self.pass(change.version) {
            return false;
        }
        // References count as their values, which the response will have.
        let rows = change.row.iter().chain(&change.previous);
        let referenced: usize = rows.map(|row| row.omitted_bytes as usize).sum();
        let ranges = self.candidates(change.to.is_none().then(|| change.key.as_bytes()));
        for mut event in ranges.iter().filter_map(|range| within(change, range)) {
            self.budget = self.budget.saturating_sub(memory(change) + referenced);
            self.bytes += event.size() + referenced;
            if self.bytes > MOST_BYTES {
                event.is_previous_lost |= event.previous.take().is_some();
            }
            self.answer.changes.push(event);
        }
        true
    }

    /// As [`FeedPage::add`], for a change of other keys.
    pub(crate) fn pass(&mut self, version: Version) -> bool {
        if self.budget == 0 && self.answer.version < version {
            self.answer.more = true;
            return false;
        }
        self.answer.version = version;
        true
    }

    /// Ends the page after the current version.
    pub(crate) fn exhaust(&mut self) {
        self.budget = 0;
    }

    /// Returns the response. It extends to `through` unless a change was left out.
    pub(crate) fn finish(mut self, through: Version) -> RowChanges {
        if !self.answer.more {
            self.answer.version = self.answer.version.max(through);
        }
        self.answer
    }
}
