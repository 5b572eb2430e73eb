//! One committed change, and the feed responses that are built from such changes.

use plinth_api::storage::{ChangesAnswer, KeyChange};
use plinth_types::{Key, KeyRange, Value, Version};
use serde::{Deserialize, Serialize};

use crate::row::Row;

/// The memory that a change takes beside its keys and values.
const OVERHEAD: usize = 160;

/// A change of a key, or the removal of a range that was too large to list. Stored in this form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The transaction's version.
    pub version: Version,
    /// The key, or the first key of the range.
    pub key: Key,
    /// The new value; `None` for a removal.
    pub value: Option<Value>,
    /// The replaced row. `None` if there was none, or if it was not read; a floor then refuses older reads of the key.
    pub previous: Option<Row>,
    /// The end of a removed range.
    pub to: Option<Key>,
}

impl Change {
    /// Returns the keys that the change affects.
    pub(crate) fn range(&self) -> KeyRange {
        KeyRange::new(self.key.clone(), self.to.clone().unwrap_or_else(|| self.key.successor()))
    }

    /// Returns the bytes of its keys and values.
    pub(crate) fn payload(&self) -> usize {
        let values = self.value.iter().chain(self.previous.as_ref().map(|row| &row.value));
        let to = self.to.as_ref().map_or(0, |to| to.0.len());
        self.key.0.len() + to + values.map(|value| value.0.len()).sum::<usize>()
    }

    pub(crate) fn memory(&self) -> usize {
        self.payload() + OVERHEAD
    }

    /// Returns the event for a watcher of `range`, if the change concerns it.
    fn within(&self, range: &KeyRange) -> Option<KeyChange> {
        let KeyRange { from: key, to } = match self.to {
            None => range
                .contains(self.key.as_bytes())
                .then(|| KeyRange { from: self.key.clone(), to: None })?,
            Some(_) => self.range().intersection(range)?,
        };
        let previous = self.previous.as_ref().map(|row| row.value.clone());
        Some(KeyChange { version: self.version, key, value: self.value.clone(), previous, to })
    }
}

/// Collects the changes of some ranges, and ends the response only between two versions.
pub(super) struct FeedPage<'a> {
    ranges: &'a [KeyRange],
    /// The response's version is that of the last change examined.
    answer: ChangesAnswer,
    /// Bytes that may still be added.
    budget: usize,
}

impl FeedPage<'_> {
    pub(super) fn new(ranges: &[KeyRange], after: Version, budget: usize) -> FeedPage<'_> {
        FeedPage {
            ranges,
            answer: ChangesAnswer { version: after, ..ChangesAnswer::default() },
            budget,
        }
    }

    /// Adds the next change. Returns false, and adds nothing, if the page is full and the change begins a new version.
    pub(super) fn add(&mut self, change: &Change) -> bool {
        if self.budget == 0 && self.answer.version < change.version {
            self.answer.more = true;
            return false;
        }
        self.answer.version = change.version;
        for event in self.ranges.iter().filter_map(|range| change.within(range)) {
            self.budget = self.budget.saturating_sub(change.memory());
            self.answer.changes.push(event);
        }
        true
    }

    /// Ends the page after the current version.
    pub(super) fn exhaust(&mut self) {
        self.budget = 0;
    }

    /// Returns the response. It extends to `through` unless a change was left out.
    pub(super) fn finish(mut self, through: Version) -> ChangesAnswer {
        if !self.answer.more {
            self.answer.version = self.answer.version.max(through);
        }
        self.answer
    }
}
