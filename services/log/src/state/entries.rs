//! The log's entries: the newest in memory, and the sizes of the older ones that are only on disk.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

use plinth_api::log::Entry;
use plinth_types::Version;

use crate::backlog::entry_bytes;
use crate::spilled::SpilledSizes;

#[derive(Debug)]
struct Held {
    entry: Arc<Entry>,
    bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Entries {
    in_memory: BTreeMap<Version, Held>,
    memory_bytes: u64,
    spilled: SpilledSizes,
}

impl Entries {
    pub(crate) fn new(in_memory: Vec<Entry>, spilled: SpilledSizes) -> Entries {
        let mut entries = Entries { spilled, ..Entries::default() };
        in_memory.into_iter().for_each(|entry| entries.insert(Arc::new(entry)));
        entries
    }

    pub(crate) const fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Returns the size of all entries, including the spilled ones.
    pub(crate) const fn stored_bytes(&self) -> u64 {
        self.memory_bytes + self.spilled.total()
    }

    pub(crate) fn count_in_memory(&self) -> usize {
        self.in_memory.len()
    }

    /// Returns an entry if it is in memory.
    pub(crate) fn get(&self, version: Version) -> Option<&Entry> {
        self.in_memory.get(&version).map(|held| &*held.entry)
    }

    /// Returns the entries in memory, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.in_memory.values().map(|held| &*held.entry)
    }

    /// Returns the oldest entry in memory. Earlier ones are dropped or spilled.
    pub(crate) fn oldest(&self) -> Option<&Entry> {
        self.iter().next()
    }

    /// Returns the entries in memory above `after` and up to `through`, which must not be below it.
    pub(crate) fn between(
        &self,
        after: Version,
        through: Version,
    ) -> impl Iterator<Item = &Arc<Entry>> {
        self.in_memory.range((Excluded(after), Included(through))).map(|(_, held)| &held.entry)
    }

    /// Puts an entry into memory, in place of any with its version.
    pub(crate) fn insert(&mut self, entry: Arc<Entry>) {
        let (version, bytes) = (entry.version, entry_bytes(&entry));
        self.memory_bytes += bytes;
        if let Some(replaced) = self.in_memory.insert(version, Held { entry, bytes }) {
            self.memory_bytes -= replaced.bytes;
        }
    }

    /// Counts an entry that goes straight to disk.
    pub(crate) fn insert_spilled(&mut self, entry: &Entry) {
        self.spilled.insert(entry.version, entry_bytes(entry));
    }

    /// Replaces an entry, which stays in memory or spilled as it was.
    pub(crate) fn replace(&mut self, entry: &Arc<Entry>) {
        if self.in_memory.contains_key(&entry.version) {
            self.insert(Arc::clone(entry));
        } else {
            self.insert_spilled(entry);
        }
    }

    pub(crate) fn remove(&mut self, version: Version) {
        self.memory_bytes -= self.in_memory.remove(&version).map_or(0, |held| held.bytes);
        self.spilled.remove(version);
    }

    /// Forgets the spilled entries up to a version.
    pub(crate) fn remove_spilled(&mut self, through: Version) {
        self.spilled.drop_through(through);
    }

    /// Removes the entries above a recovery version, none of which is spilled. Returns true if there were any.
    pub(crate) fn truncate(&mut self, recovery_version: Version) -> bool {
        let void = self.in_memory.split_off(&recovery_version.plus(1));
        self.memory_bytes -= void.values().map(|held| held.bytes).sum::<u64>();
        !void.is_empty()
    }

    /// Spills the oldest entries, but none above `through`, until memory holds at most `max_bytes`. Returns the version of the
    /// last one that it has spilled.
    pub(crate) fn spill(&mut self, through: Version, max_bytes: u64) -> Option<Version> {
        let mut last = None;
        while self.memory_bytes > max_bytes
            && let Some(oldest) = self.in_memory.first_entry()
            && *oldest.key() <= through
        {
            let (version, held) = oldest.remove_entry();
            self.memory_bytes -= held.bytes;
            self.spilled.insert(version, held.bytes);
            last = Some(version);
        }
        last
    }
}
