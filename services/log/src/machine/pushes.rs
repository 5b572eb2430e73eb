//! Pushes, which the log appends in the order of the chain `prev` → `version`, and the notices of their commits.
//!
//! The log never has a hole, apart from what it has dropped or skipped under invariant 9. Its durable version therefore acknowledges
//! all earlier ones, and its end tells a recovery all that it holds.

use plinth_api::log::{CommitNotice, Entry};
use plinth_types::Version;

use super::Machine;
use crate::refusal::Refusal;

/// Entries that a log without tags keeps before it drops them.
const KEPT_WITHOUT_TAGS: usize = 1_000;

/// The maximum size of the entries that wait for a gap to be filled, if this log may fall behind.
const WAITING_BYTES: u64 = 64 << 20;

const UNACKNOWLEDGED: &str = "it claims as committed what this log has not acknowledged";

/// The result of an accepted push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pushed {
    /// The entry was appended. It counts once it is durable.
    Appended,
    /// The entry waits for its predecessor.
    Waiting,
    /// The log had reached the entry's version already.
    Duplicate,
}

impl Machine {
    /// Takes an entry. Respond once [`Machine::durable`] has reached its version.
    ///
    /// # Errors
    /// The entry is not of the open epoch, does not fit into the chain, or exceeds a limit.
    pub fn push(&mut self, entry: Entry) -> Result<Pushed, Refusal> {
        // A recovery relies on this refusal: once it has locked the log, the previous epoch cannot move the end (invariant 3).
        let generation = self.generations.serving(entry.epoch)?;

        // The entry must be a possible link of this epoch's chain.
        let Entry { prev, version, .. } = entry;
        let is_first = prev == generation.recovery_version;
        if is_first != (version == generation.first_version) || version < generation.first_version {
            return misfit(
                &entry,
                "the first entry of an epoch leads from its recovery version to its first version",
            );
        }
        if version <= prev {
            return misfit(&entry, "its version is not above the one before");
        }

        // The log may have the entry already, from a repeated push or from another log. Otherwise it must not fork the chain.
        if version <= self.end() {
            return self.check_duplicate(&entry);
        }
        if prev < self.end() {
            return misfit(&entry, "another entry follows the one before it");
        }

        if !self.may_be_committed(entry.known_committed) {
            return misfit(&entry, UNACKNOWLEDGED);
        }
        self.record_commit(entry.known_committed);

        // Pushes may overtake each other, and a proxy may have skipped this log. The entry then waits until the gap is filled.
        if prev > self.end() {
            return self.wait_for_predecessor(entry);
        }

        // The entry follows the end. Append it and the ones that waited for it, unless memory is full.
        if self.entries.memory_bytes() >= self.limits.queue_bytes {
            return Err(Refusal::Full { what: "entries that storages have not made durable" });
        }
        self.append(entry);
        self.append_waiting();

        // Nobody pulls from a log without tags, so nobody pops.
        if self.tags.records().is_empty() && self.entries.count_in_memory() >= KEPT_WITHOUT_TAGS {
            self.drop_what_is_popped();
        }
        Ok(Pushed::Appended)
    }

    /// Takes a proxy's notice of a commit. It causes no sync, so a restart may forget it. A later entry stores it.
    ///
    /// # Errors
    /// The notice is not of the open epoch, or its version cannot be committed.
    pub fn take_notice(&mut self, notice: CommitNotice) -> Result<(), Refusal> {
        // Another epoch's version says nothing about this epoch's batches below it (invariant 7).
        let CommitNotice { epoch, version } = notice;
        self.generations.serving(epoch)?;

        if !self.may_be_committed(version) {
            return Err(Refusal::Misfit { prev: self.durable(), version, reason: UNACKNOWLEDGED });
        }
        self.record_commit(version);
        Ok(())
    }

    /// If commits wait for all logs, none can have happened without this one.
    fn may_be_committed(&self, version: Version) -> bool {
        version <= self.durable() || self.catch_up.may_lag()
    }

    fn record_commit(&mut self, version: Version) {
        // The epoch's first commit releases the tags of earlier layouts, even if nobody pops anything here.
        let had_commit = self.knows_commit_of_newest();
        self.positions.advance_known_committed(version);
        if !had_commit && self.knows_commit_of_newest() {
            self.drop_what_is_popped();
        }
    }

    /// Compares a repeated push with the stored entry, if memory still has that as it was pushed.
    fn check_duplicate(&self, entry: &Entry) -> Result<Pushed, Refusal> {
        if entry.version <= self.positions.compacted() {
            return Ok(Pushed::Duplicate);
        }

        match self.entries.get(entry.version) {
            Some(stored) if !is_same(stored, entry) => {
                misfit(entry, "another entry has this version")
            }
            None if let Some(oldest) = self.entries.oldest()
                && oldest.version < entry.version =>
            {
                misfit(entry, "the chain of entries passes over this version")
            }
            Some(_) | None => Ok(Pushed::Duplicate),
        }
    }

    fn wait_for_predecessor(&mut self, entry: Entry) -> Result<Pushed, Refusal> {
        match self.waiting.successor_of(entry.prev) {
            Some(other) if is_same(other, &entry) => return Ok(Pushed::Waiting),
            Some(_) => return misfit(&entry, "another entry waits for the one before it"),
            None => {}
        }

        // Without the majority, the proxies' own limits bound these bytes, because nothing commits meanwhile.
        if self.waiting.count() >= self.limits.waiting_entries
            || (self.catch_up.may_lag() && self.waiting.bytes() >= WAITING_BYTES)
        {
            return Err(Refusal::Full { what: "entries that wait for the one before them" });
        }
        self.waiting.insert(entry);
        Ok(Pushed::Waiting)
    }

    /// Appends the waiting entries that now follow the end.
    pub(super) fn append_waiting(&mut self) {
        while let Some(entry) = self.waiting.take_next(self.positions.end()) {
            self.append(entry);
        }
    }

    fn append(&mut self, entry: Entry) {
        assert!(self.confirm(entry.epoch).is_ok(), "invariant 3: an entry is of the open epoch");
        assert_eq!(entry.prev, self.end(), "invariant 17: an entry follows the end");

        self.positions.advance_end(entry.version);
        self.may_have_garbage = true;
        self.store_entry(entry);
    }
}

fn misfit(entry: &Entry, reason: &'static str) -> Result<Pushed, Refusal> {
    Err(Refusal::Misfit { prev: entry.prev, version: entry.version, reason })
}

/// Returns true if two entries are the same batch. Their traces and known committed versions may differ.
fn is_same(a: &Entry, b: &Entry) -> bool {
    a.epoch == b.epoch && a.prev == b.prev && a.version == b.version && a.messages == b.messages
}
