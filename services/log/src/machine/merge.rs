//! Merges the copy of further tags into the entries of a log that keeps its own.
//!
//! An entry holds the mutations of all tags, so each copied entry rewrites one of the log's:
//!
//! ```text
//! own:     10 [1]               30 [1]      40 [1]
//! copy:    10 [2]      20 [2]               40 [2]
//! merged:  10 [1, 2]   20 [2]   30 [1]      40 [1, 2]
//! ```
//!
//! Committed entries are merged page by page before the log joins the epoch, which bounds its memory. Those pages change neither
//! the log's end nor its tags. If the copy is interrupted, they are garbage of a tag that the log does not hold, and it still
//! has all that the previous layout counts on. A closed log drops nothing, so the pages stay until it joins.
//!
//! The remaining entries are few, and are in memory. They are merged in the write that adds the tags.

use std::collections::VecDeque;
use std::sync::Arc;

use plinth_api::log::{Assignment, Entry};
use plinth_types::Version;

use super::take_up::kept_prefix;
use super::{AssignStep, Copied, Machine, Spilled, entry_bytes, merge_by_version};
use crate::records::Row;
use crate::refusal::Refusal;

/// The entries that one step merges. The log responds to nobody while it reads them from disk.
const STEP_ENTRIES: usize = 1_000;
/// The bytes that one step rewrites, approximately. The log's own entries may be far larger than the copied ones.
const STEP_BYTES: u64 = 8 << 20;

impl Machine {
    /// Returns the version up to which [`Machine::merge_page`] must merge this assignment's copy. Returns `None` if the copy
    /// replaces or continues the log's entries instead.
    #[must_use]
    pub fn merges_through(&self, assignment: &Assignment) -> Option<Version> {
        // A closed log learns of no further commits, so it spills nothing above this version before it joins.
        let committed = self.known_committed().min(self.end()).max(self.spilled());
        (kept_prefix(assignment).is_some() || !self.is_obsolete(assignment)).then_some(committed)
    }

    /// Merges one or more of the first entries of a page, and removes them from it. The rows that this queues must be written
    /// before the next call, and before [`Machine::take_up`].
    ///
    /// # Errors
    /// As [`Machine::assign`], or an entry cannot be read from disk.
    pub fn merge_page(
        &mut self,
        assignment: &Assignment,
        page: &mut VecDeque<Entry>,
        disk: &dyn Spilled,
    ) -> Result<(), Refusal> {
        if self.assign(assignment)? == AssignStep::Done {
            page.clear();
            return Ok(());
        }

        let (mut count, mut bytes) = (0, 0);
        while count < STEP_ENTRIES
            && bytes < STEP_BYTES
            && let Some(copied) = page.pop_front()
        {
            let version = copied.version;
            let merged = if version <= self.spilled() {
                let merged = combine(disk.next(version.minus(1), version)?, copied);
                self.entries.insert_spilled(&merged);
                self.queue_merged(&merged);
                merged
            } else {
                self.merge_in_memory(copied)
            };
            (count, bytes) = (count + 1, bytes + entry_bytes(&merged));
        }
        Ok(())
    }

    /// Merges what the pages have left of the copies, and adds their tags.
    pub(super) fn finish_merge(&mut self, copied: Vec<Copied>, recovery_version: Version) {
        let mut entries = Vec::new();
        for Copied { tag, popped, known_committed, mut sizes, entries: rest, .. } in copied {
            let rest =
                rest.into_iter().filter(|it| popped < it.version && it.version <= self.end());
            entries.extend(rest.inspect(|entry| sizes.add(entry)));

            self.tags.insert(tag, popped);
            self.tags.replace_sizes(tag, sizes);
            self.positions.advance_known_committed(known_committed.min(recovery_version));
        }

        // Other logs may read these entries before they are written, which is possible only from memory.
        for entry in merge_by_version(entries) {
            assert!(entry.version > self.spilled(), "spilled entries are merged in pages");
            self.merge_in_memory(entry);
        }
    }

    fn merge_in_memory(&mut self, copied: Entry) -> Arc<Entry> {
        let merged = combine(self.entries.get(copied.version).cloned(), copied);
        self.entries.insert(Arc::clone(&merged));
        self.queue_merged(&merged);
        merged
    }

    fn queue_merged(&mut self, merged: &Arc<Entry>) {
        assert!(merged.version <= self.end(), "invariant 17: a merge does not extend the log");

        // The copy may bring back a version that this log has dropped.
        self.positions.reset_dropped();
        self.rows.push(Row::Entry(Arc::clone(merged)));
    }
}

/// Adds the copied messages to the log's own entry, in place of any that an earlier copy or layout has left there.
fn combine(own: Option<Entry>, copied: Entry) -> Arc<Entry> {
    let Some(mut own) = own else { return Arc::new(copied) };
    own.messages.retain(|message| copied.messages.iter().all(|it| it.tag != message.tag));
    own.messages.extend(copied.messages);
    own.messages.sort_by_key(|message| message.tag);
    Arc::new(own)
}
