//! The pushes that arrived before their predecessors.

use std::collections::BTreeMap;

use plinth_api::log::Entry;
use plinth_types::Version;

use crate::backlog::entry_bytes;

#[derive(Debug, Default)]
pub(crate) struct WaitingEntries {
    /// Each entry, by the version that it waits for.
    by_prev: BTreeMap<Version, Entry>,
    bytes: u64,
}

impl WaitingEntries {
    pub(crate) fn count(&self) -> usize {
        self.by_prev.len()
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the entry that waits for this version.
    pub(crate) fn successor_of(&self, prev: Version) -> Option<&Entry> {
        self.by_prev.get(&prev)
    }

    pub(crate) fn insert(&mut self, entry: Entry) {
        self.bytes += entry_bytes(&entry);
        let replaced = self.by_prev.insert(entry.prev, entry);
        assert!(replaced.is_none(), "a version has one successor");
    }

    /// Takes the entry that follows the log's end, and discards those that catching up has overtaken.
    pub(crate) fn take_next(&mut self, end: Version) -> Option<Entry> {
        while let Some(first) = self.by_prev.first_entry()
            && *first.key() <= end
        {
            let entry = first.remove();
            self.bytes -= entry_bytes(&entry);
            if entry.prev == end {
                return Some(entry);
            }
        }
        None
    }
}
