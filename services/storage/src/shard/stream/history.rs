//! One tag's committed changes: the newest in memory, and the durable ones in the archive on disk.
//!
//! A change enters memory once it is known to be committed. The next flush copies it to the archive, and only then may
//! memory evict it. [`crate::format::history`] has the formats and the invariants.

use std::collections::BTreeMap;

use plinth_api::storage::{RowChange, RowChanges};
use plinth_store::Batch;
use plinth_store::record::RecordError;
use plinth_types::{KeyRange, Tag, Version};

use super::recent::Recent;
use crate::format::history::archive::backfill::CopiedPeriod;
use crate::format::history::archive::{Archive, EarlyExpiry, Flushed, Hold, Retention};
use crate::format::history::reader::ArchiveRead;
use crate::refusal::Refusal;
use crate::shard::window::{Deletion, Window};

/// Bytes of committed changes that all shards together keep in memory for watchers.
const RECENT_BYTES: usize = 32 << 20;
/// Bytes of changes in one response from memory, about.
const CHANGES_BYTES: usize = 1 << 20;

/// The history of one tag.
#[derive(Clone, Debug)]
pub struct History {
    /// The newest committed changes, up to `recorded`.
    recent: Recent,
    recorded: Version,
    /// This tag's part of [`RECENT_BYTES`].
    recent_bytes: usize,
    archive: Archive,
    /// Some history has expired or arrived, so a flush is due even without new versions.
    needs_flush: bool,
    /// True if few changes stay in memory, and the archive has small segments and chunks.
    is_short: bool,
}

/// The flush that [`History::begin_flush`] adds to.
#[derive(Clone, Copy)]
pub(super) struct FlushSpan {
    pub(super) tag: Tag,
    /// The durable version before the flush.
    pub(super) after: Version,
    /// The durable version after the flush.
    pub(super) through: Version,
    /// The oldest version that the window serves.
    pub(super) window_floor: Version,
}

impl History {
    /// Creates a history that knows no change up to `version`.
    pub(super) fn since(version: Version) -> History {
        History {
            recent: Recent::since(version),
            recorded: version,
            recent_bytes: RECENT_BYTES,
            archive: Archive::empty(version),
            needs_flush: false,
            is_short: false,
        }
    }

    /// Adds the archive that was found on disk.
    pub(super) fn with_archive(self, archive: Archive) -> History {
        History { archive, ..self }
    }

    /// Forgets every change, and begins again after `version`. The limits stay.
    pub(super) fn restart(&mut self, version: Version) {
        *self = History {
            recent_bytes: self.recent_bytes,
            is_short: self.is_short,
            ..History::since(version)
        };
    }

    /// Lets the history of a new copy begin before its last page, at a version since which its source saw no change.
    pub(crate) fn backdate(&mut self, unchanged_since: Version) {
        debug_assert_eq!(self.archive.bytes(), 0, "the copy has already followed the logs");
        self.archive = Archive::empty(unchanged_since.min(self.archive.floor()));
    }

    /// Limits the recent changes in memory to this tag's part among `shards`.
    pub(crate) fn share_memory(&mut self, shards: usize) {
        self.recent_bytes = RECENT_BYTES / shards.max(1);
    }

    /// Chooses tiny sizes, with which a simulation's few changes reach the disk and fill many segments.
    pub(crate) fn set_short(&mut self, is_short: bool) {
        self.is_short = is_short;
    }

    pub(crate) fn is_short(&self) -> bool {
        self.is_short
    }

    /// Returns the sizes of segments and chunks that this history uses.
    pub(crate) fn adapted(&self, retention: &Retention) -> Retention {
        if self.is_short {
            Retention { segment_bytes: 8 << 10, chunk_bytes: 200, ..*retention }
        } else {
            *retention
        }
    }

    pub(super) fn archive(&self) -> &Archive {
        &self.archive
    }

    /// Returns the version after which every change has passed through memory.
    pub(super) fn memory_start(&self) -> Version {
        self.recent.start()
    }

    /// Returns the version up to which changes have been recorded.
    pub(super) fn recorded(&self) -> Version {
        self.recorded
    }

    /// Takes the changes up to a committed version out of the window.
    pub(super) fn record(&mut self, window: &mut Window, committed: Version) {
        if committed > self.recorded {
            self.recent.add(window.take_changes(self.recorded, committed));
            self.recorded = committed;
        }
    }

    /// Replaces the change of a deletion's range by those of its stored keys.
    pub(super) fn replace_range(&mut self, deletion: &Deletion, changes: Vec<RowChange>) {
        self.recent.replace_range(deletion.version, &deletion.range, deletion.recorded, changes);
    }

    /// Evicts the oldest changes that exceed the limit of memory, if they are durable.
    pub(super) fn evict(&mut self, durable: Version) {
        let limit = if self.is_short { 2 << 10 } else { self.recent_bytes };
        self.recent.shrink(limit, durable);
    }

    /// Returns the changes after a version, as far as memory still has them.
    pub(crate) fn changes_since(&self, after: Version) -> impl Iterator<Item = &RowChange> {
        self.recent.between(after, self.recorded)
    }

    /// Returns one response with the changes of some ranges after a version, if memory still has them all. It ends
    /// before `awaited`, and then reports more.
    pub(super) fn read_memory(
        &self,
        ranges: &[KeyRange],
        after: Version,
        awaited: Option<Version>,
    ) -> Result<RowChanges, Refusal> {
        let through = awaited.map_or(self.recorded, |version| version.minus(1));
        let mut answer = self.recent.after(after, through, ranges, CHANGES_BYTES)?;
        answer.more |= awaited.is_some();
        Ok(answer)
    }

    /// Prepares a read of the changes after a version from the disk, if none of them has expired.
    pub(super) fn read_archive(&self, tag: Tag, after: Version) -> Result<ArchiveRead, Refusal> {
        if after < self.archive.floor() {
            return Err(self.gone(after));
        }
        Ok(ArchiveRead {
            tag,
            version: after,
            segments: self.archive.segments_after(tag, after),
            writer_ranges: self.archive.writer_ranges(),
            cache: self.archive.chunk_cache(),
            cache_bytes: if self.is_short { 1 << 10 } else { self.recent_bytes / 2 },
            is_unchecked: false,
        })
    }

    /// Marks the archived writes whose transaction has left the replaced row unread. The first format of chunks stores such a
    /// write like a creation.
    pub(crate) fn mark_lost_rows(&self, changes: &mut [RowChange]) {
        for change in changes.iter_mut().filter(|change| change.previous.is_none()) {
            let is_refused = |version| self.archive.refuses_key(&change.key, version);
            change.is_previous_lost |=
                is_refused(change.version.minus(1)) && !is_refused(change.version);
        }
    }

    /// Returns the refusal of a watch that needs changes below the archive's floor.
    pub(crate) fn gone(&self, asked: Version) -> Refusal {
        Refusal::HistoryGone {
            asked,
            oldest: self.archive.next_floor(),
            has_expired: self.archive.has_expired(asked),
        }
    }

    /// Returns the version up to which changes have expired and must be summarized. Makes a flush due for the changes
    /// that need no further summary.
    pub(super) fn check_retention(&mut self, retention: &Retention) -> Option<Version> {
        self.needs_flush |= self.archive.awaits_flush(retention);
        self.archive.to_summarize(retention)
    }

    /// Closes or expires some segments although they are within the limits.
    pub fn expire_early(
        &mut self,
        tag: Tag,
        segments: &BTreeMap<(Tag, Version), EarlyExpiry>,
        hold: Option<Hold>,
    ) {
        self.archive.expire_early(tag, segments, hold);
    }

    /// Makes a flush due that deletes the changes up to a version. Their summary must have been written.
    pub(super) fn expire(&mut self, through: Version) {
        self.archive.set_summarized(through);
        self.needs_flush = true;
    }

    /// Returns true if a flush is due even without new versions.
    pub(super) fn needs_flush(&self) -> bool {
        self.needs_flush
    }

    /// Refuses reads of each range below its version from now on.
    pub(super) fn raise_range_floors(&mut self, floors: &[(KeyRange, Version)]) {
        for (range, version) in floors {
            self.archive.raise_range_floor(range, *version);
        }
    }

    /// Allows those reads again. Only a negative control does this.
    pub(crate) fn forget_range_floors(&mut self) {
        self.archive.forget_range_floors();
    }

    /// Adds to a flush the rows that archive its changes and expire old ones. `with_references` returns the form in which
    /// a change is stored, if that differs. [`History::flushed`] or [`History::unflushed`] follows.
    pub(super) fn begin_flush(
        &mut self,
        batch: &mut Batch,
        span: FlushSpan,
        retention: &Retention,
        with_references: impl Fn(&RowChange) -> Option<RowChange>,
    ) -> Result<(), RecordError> {
        let FlushSpan { tag, after, through, window_floor } = span;
        let retention = self.adapted(retention);
        self.needs_flush = false;

        // Only the changes with large values are copied.
        let mut changes: Vec<&RowChange> = self.recent.between(after, through).collect();
        let mut referring = Vec::new();
        for (index, change) in changes.iter().enumerate() {
            if let Some(change) = with_references(change) {
                referring.push((index, change));
            }
        }
        for (index, change) in &referring {
            changes[*index] = change;
        }

        let flushed = Flushed { tag, through, changes: &changes, window_floor };
        self.archive.begin_flush(batch, &flushed, &retention)
    }

    /// Takes the place of [`History::begin_flush`] in a flush that archives nothing.
    pub(super) fn skip_flush(&mut self) {
        self.needs_flush = false;
    }

    /// Counts the large values that the flush in flight has removed unread towards the limits of the history.
    pub(crate) fn charge(&mut self, bytes: u64) {
        self.archive.charge(bytes);
    }

    /// Records that the flush in flight is durable.
    pub(super) fn flushed(&mut self) {
        self.archive.end_flush(true);
    }

    /// Records that the flush in flight did not happen.
    pub(super) fn unflushed(&mut self) {
        self.archive.end_flush(false);
        self.needs_flush |= self.archive.has_copied_periods();
    }

    /// Lets a task add earlier history, in place of any other task. Returns false if the archive takes none.
    pub fn begin_backfill(&mut self, task: u64) -> bool {
        self.archive.begin_backfill(task)
    }

    /// Returns true if the rows of a period may be written. Otherwise a flush must first delete the rows of a discarded
    /// archive, and is made due unless one is in flight.
    pub(super) fn prepare_backfill(&mut self, is_writing: bool) -> bool {
        let has_garbage = self.archive.has_garbage();
        self.needs_flush |= has_garbage && !is_writing;
        !has_garbage
    }

    /// Makes a flush due that lowers the floor by a period.
    pub fn add_period(&mut self, task: u64, period: CopiedPeriod) {
        self.archive.add_period(task, period);
        self.needs_flush |= self.archive.has_copied_periods();
    }

    pub(crate) fn end_backfill(&mut self) {
        self.archive.refuse_backfills();
    }

    pub(crate) fn stop_backfill(&mut self) {
        self.archive.stop_backfill();
    }
}
