//! Matches acknowledged writes with the events of one watch. Either can arrive first.

use std::collections::BTreeSet;

/// A write, as both its client and a watcher know it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Change {
    pub(super) revision: i64,
    pub(super) id: u64,
    /// The revision of the replaced value, or 0 for a new object and at a watch without previous values.
    pub(super) previous: i64,
    pub(super) is_deletion: bool,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// Acknowledged writes that lack their event.
    pub(super) unreported: BTreeSet<Change>,
    /// Events that lack an acknowledgement. One stays here if its write failed for the client, but was committed.
    pub(super) unacknowledged: BTreeSet<Change>,
}

impl Ledger {
    pub(super) fn acknowledged(&mut self, change: Change) {
        if !self.unacknowledged.remove(&change) {
            self.unreported.insert(change);
        }
    }

    pub(super) fn reported(&mut self, change: Change) {
        if !self.unreported.remove(&change) {
            self.unacknowledged.insert(change);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_change_settles_an_entry_in_either_order() {
        let change = |revision, previous| Change { revision, id: 1, previous, is_deletion: false };
        let mut ledger = Ledger::default();
        ledger.acknowledged(change(2, 0));
        ledger.reported(change(2, 0));
        ledger.reported(change(3, 2));
        ledger.acknowledged(change(3, 2));
        assert!(ledger.unreported.is_empty() && ledger.unacknowledged.is_empty());

        // This event has the wrong previous value.
        ledger.acknowledged(change(4, 3));
        ledger.reported(change(4, 2));
        assert_eq!((ledger.unreported.len(), ledger.unacknowledged.len()), (1, 1));
    }
}
