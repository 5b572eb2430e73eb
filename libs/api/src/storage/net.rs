//! Reduces the recorded changes of each transaction to their net effect.
//!
//! A storage records every write. If a transaction deletes `a`, sets it to `draft` and then to `new`, that is three changes,
//! although nobody could ever read the first two states. The record also depends on the replica: a range that is removed as a
//! whole comes with separate deletions of the keys that happened to be in its memory.
//!
//! In the net changes of a version, no two concern the same key:
//!
//! - A key's change runs from its row before the transaction to its row after it. A key with neither has no change.
//! - A removed range stands for all deletions within it, and is divided around the keys that have a row afterwards.

use std::iter;

use plinth_types::{KeyRange, RangeSet, Version};

use super::{OLDEST_VERSION, RowChange, RowChanges};
use crate::{ErrorCode, Problem};

impl RowChanges {
    /// Returns the net changes. These must be ordered by version and key, and those of one key as they were made.
    #[must_use]
    pub fn net(mut self) -> RowChanges {
        let are_distinct = |a: &RowChange, b: &RowChange| a.version != b.version || a.key != b.key;
        if self.changes.is_sorted_by(are_distinct) && self.changes.iter().all(|it| it.to.is_none())
        {
            return self;
        }

        let mut recorded = std::mem::take(&mut self.changes).into_iter().peekable();
        while let Some(version) = recorded.peek().map(|change| change.version) {
            let transaction = iter::from_fn(|| recorded.next_if(|it| it.version == version));
            self.changes.append(&mut net_transaction(version, transaction));
        }

        // An empty response would otherwise claim that the ranges have been quiet until now.
        self.more |= self.changes.is_empty();
        self
    }
}

fn net_transaction(version: Version, recorded: impl Iterator<Item = RowChange>) -> Vec<RowChange> {
    let mut removed = RangeSet::default();
    let mut changes = Vec::<RowChange>::new();
    for change in recorded {
        if let Some(to) = change.to {
            removed.insert(&KeyRange::new(change.key, to));
        } else if let Some(first) = changes.last_mut().filter(|last| last.key == change.key) {
            first.row = change.row;
        } else {
            changes.push(change);
        }
    }

    // A key that was written before the removal of its range has its own deletion, so each key's last change holds.
    changes.retain(|it| it.has_effect() && (it.row.is_some() || !removed.contains(&it.key)));
    if removed.is_empty() {
        return changes;
    }

    let mut written = RangeSet::default();
    for change in changes.iter_mut().filter(|change| removed.contains(&change.key)) {
        // A write after the removal has found no row, whatever the key had before the transaction.
        change.is_previous_lost = change.previous.is_none();
        written.insert(&KeyRange::single(&change.key));
    }
    for KeyRange { from: key, to } in removed.into_iter().flat_map(|range| written.gaps(&range)) {
        let (row, previous) = (None, None);
        changes.push(RowChange { version, key, row, previous, is_previous_lost: true, to });
    }
    changes.sort_by(|a, b| a.key.cmp(&b.key));
    changes
}

impl RowChange {
    /// Returns false if the key is known to have been absent both before and after the change.
    #[must_use]
    pub fn has_effect(&self) -> bool {
        self.row.is_some() || self.previous.is_some() || self.is_previous_lost
    }

    /// Returns true if the change of one user's key has come without the row that it may have replaced.
    #[must_use]
    pub fn lacks_previous(&self) -> bool {
        self.is_previous_lost && self.to.is_none() && !self.key.is_system()
    }

    /// Returns the length of the previous value if only its row's header is present, and otherwise 0.
    #[must_use]
    pub fn omitted_bytes(&self) -> usize {
        self.previous.as_ref().map_or(0, |row| row.omitted_bytes as usize)
    }

    /// Returns the refusal of a watcher that needs the keys of this removed range, or else this change's previous row.
    /// `alternative` says how to watch without them.
    #[must_use]
    pub fn history_gone(&self, alternative: &str) -> Problem {
        let RowChange { version, key, to, .. } = self;
        let cause = match to {
            Some(to) => format!("removed the keys from {key} up to {to}, too many to name each"),
            None => format!("changed {key}, whose previous value is not in the history"),
        };
        let detail = format!("version {version} {cause}: read the keys again, or {alternative}");
        Problem::new(ErrorCode::HistoryGone, detail).with(OLDEST_VERSION, version.0)
    }
}

#[cfg(test)]
mod tests {
    use plinth_types::Row;

    use super::*;

    fn change(version: u64, key: &str, previous: Option<&str>, value: Option<&str>) -> RowChange {
        let row = |value: &str| Row::new(value.into(), None);
        let (row, previous) = (value.map(row), previous.map(row));
        let (version, key) = (Version(version), key.into());
        RowChange { version, key, row, previous, is_previous_lost: false, to: None }
    }

    fn lost(change: RowChange) -> RowChange {
        RowChange { is_previous_lost: true, ..change }
    }

    fn removal(from: &str, to: &str) -> RowChange {
        RowChange { to: Some(to.into()), ..lost(change(1, from, None, None)) }
    }

    fn net(changes: Vec<RowChange>) -> RowChanges {
        RowChanges { changes, version: Version(9), more: false }.net()
    }

    #[test]
    fn a_key_changes_once_in_a_version() {
        let recorded = vec![
            change(1, "again", Some("old"), None),
            change(1, "again", None, Some("draft")),
            change(1, "again", Some("draft"), Some("new")),
            lost(change(1, "large", None, Some("draft"))),
            change(1, "large", Some("draft"), None),
            change(1, "passing", None, Some("draft")),
            change(1, "passing", Some("draft"), None),
            change(2, "passing", None, Some("new")),
        ];
        let expected = [
            change(1, "again", Some("old"), Some("new")),
            lost(change(1, "large", None, None)),
            change(2, "passing", None, Some("new")),
        ];
        assert_eq!(net(recorded).changes, expected);
    }

    #[test]
    fn a_response_that_loses_all_its_changes_reports_more() {
        let answer = net(vec![change(1, "a", None, Some("1")), change(1, "a", Some("1"), None)]);
        assert_eq!(answer, RowChanges { changes: Vec::new(), version: Version(9), more: true });
        assert!(!net(Vec::new()).more);
    }

    #[test]
    fn a_removed_range_is_the_same_whichever_keys_were_in_memory() {
        let written = || change(1, "k", None, Some("new"));
        let from_disk = vec![removal("a", "z"), written(), change(1, "z", Some("old"), None)];
        let from_two_shards = vec![
            change(1, "a", Some("old"), None),
            removal("a", "f"),
            change(1, "b", Some("old"), None),
            removal("f", "z"),
            written(),
            change(1, "z", Some("old"), None),
        ];

        let expected = [
            removal("a", "k"),
            lost(written()),
            removal("k\0", "z"),
            change(1, "z", Some("old"), None),
        ];
        assert_eq!(net(from_disk).changes, expected);
        assert_eq!(net(from_two_shards).changes, expected);
    }
}
