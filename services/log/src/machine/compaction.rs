//! Removes popped data that is stored behind data that is still needed.
//!
//! Pops delete only the oldest entries, so one write to a lost shard would keep everything after it. A compaction walks
//! the committed entries, removes the messages of tags that have popped them, and deletes the entries that become empty.
//! For example, if tag 1 has popped version 30 and tag 2 nothing:
//!
//! ```text
//! before:  10 [2]   20 [1]   30 [1, 2]   40 [1]
//! after:   10 [2]            30 [2]      40 [1]
//! ```
//!
//! No pull can tell the difference, because a pull below a tag's popped version is refused. Each step is one atomic
//! batch that also records the popped versions, so after a crash a message is either still there or known to be popped.
//! The steps therefore need no sync, and an interrupted compaction needs no repair. The journal reclaims the space.

use std::sync::Arc;

use plinth_api::log::{Entry, Generation};
use plinth_types::Version;

use super::{Machine, Spilled};
use crate::backlog::message_bytes;
use crate::records::Row;
use crate::refusal::Refusal;

/// Entries that one step examines.
const STEP_ENTRIES: usize = 10_000;
/// Bytes that one step rewrites, approximately. Pushes wait behind this write.
const STEP_BYTES: u64 = 1 << 20;
/// The memory limit divided by this is the garbage that is always tolerated.
const SLACK_DIVISOR: u64 = 4;

/// The position of a compaction.
#[derive(Clone, Copy, Debug)]
pub struct Compaction {
    /// Taking up another generation may rewrite entries, and ends the compaction.
    generation: Generation,
    /// Entries up to here are done.
    after: Version,
    /// The last version to examine. It is durable and committed, so no recovery truncates it.
    through: Version,
}

impl Machine {
    /// Returns true if the log has more garbage than needed data, beyond some slack. A compaction then reads at most
    /// twice as much as it frees. Returns false if nothing was pushed or popped since the last call.
    pub fn check_garbage(&mut self) -> bool {
        let has_changed = std::mem::take(&mut self.may_have_garbage);
        let stored = self.entries.stored_bytes();
        let excess = stored.saturating_sub(self.limits.memory_bytes / SLACK_DIVISOR);
        has_changed && excess > 0 && excess > 2 * self.tags.needed_bytes()
    }

    /// Begins a compaction of everything that is committed now, if the log is in a state to run one.
    #[must_use]
    pub fn begin_compaction(&self) -> Option<Compaction> {
        // Once an entry of this generation is durable, so is everything that `take_up` has rewritten. Before that, a
        // read from disk could return an entry without the tags that a copy has added.
        let generation = self.generations.open().filter(|it| self.durable() >= it.first_version)?;
        Some(Compaction { generation, after: Version::ZERO, through: self.positions.settled() })
    }

    /// Runs one step of a compaction, and returns where to continue unless it has ended. A step stops early at entries
    /// that `disk` does not have at hand.
    ///
    /// # Errors
    /// An entry cannot be read from disk. The step then changes nothing.
    pub fn compact(
        &mut self,
        mut compaction: Compaction,
        disk: &dyn Spilled,
    ) -> Result<Option<Compaction>, Refusal> {
        if self.generations.open() != Some(compaction.generation) {
            return Ok(None);
        }
        compaction.after = compaction.after.max(self.positions.dropped());
        let entries = self.next_to_compact(&mut compaction, disk)?;

        let queued = self.sequence();
        // The adjacent entries `(after, through]` that are deleted by one row.
        let mut run: Option<(Version, Version)> = None;
        let mut runs = Vec::new();
        for entry in entries {
            let version = entry.version;
            let needed = self.tags.needed_messages(&entry).count();
            if needed == 0 {
                self.entries.remove(version);
                run = Some((run.map_or(version.minus(1), |(after, _)| after), version));
                continue;
            }
            runs.extend(run.take());
            if needed < entry.messages.len() {
                let messages = self.tags.needed_messages(&entry).cloned().collect();
                let traceparent = entry.traceparent.clone();
                self.rewrite_entry(Entry { messages, traceparent, ..*entry });
            }
        }
        for (after, through) in runs.into_iter().chain(run) {
            self.rows.push_lazily(Row::DropThrough { after, through });
        }
        if self.sequence() > queued {
            // A deleted entry may have been the only record of the log's end, or of the known committed version.
            self.rows.push_lazily(self.state_row());
            self.positions.advance_compacted(compaction.after);
        }
        Ok((compaction.after < compaction.through).then_some(compaction))
    }

    /// Returns the entries of the next step, without leaving any out, and advances the position past them.
    fn next_to_compact(
        &self,
        compaction: &mut Compaction,
        disk: &dyn Spilled,
    ) -> Result<Vec<Arc<Entry>>, Refusal> {
        let Compaction { after, through, .. } = compaction;
        let (mut entries, mut rewritten) = (Vec::new(), 0);
        while *after < *through && entries.len() < STEP_ENTRIES && rewritten < STEP_BYTES {
            let (next, end) = if *after < self.spilled() {
                let end = self.spilled().min(*through);
                if !disk.has(*after, end) {
                    break;
                }
                (disk.next(*after, end)?.map(Arc::new), end)
            } else {
                (self.entries.between(*after, *through).next().cloned(), *through)
            };
            *after = next.as_ref().map_or(end, |entry| entry.version);
            if let Some(entry) = next {
                if self.tags.needed_messages(&entry).count() < entry.messages.len() {
                    rewritten += self.tags.needed_messages(&entry).map(message_bytes).sum::<u64>();
                }
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    fn rewrite_entry(&mut self, entry: Entry) {
        debug_assert!(entry.version <= self.known_committed(), "rewrote an uncommitted entry");
        let entry = Arc::new(entry);
        self.entries.replace(&entry);
        self.rows.push_lazily(Row::Entry(entry));
    }
}
