//! Which of a tag's older changes and versions can be served, and from where.

use plinth_api::storage::{ChangeFilter, RowChange, RowChanges};
use plinth_types::{KeyRange, Version};

use super::Stream;
use crate::history::archive::{Archive, Retention};
use crate::history::reader::ArchiveRead;
use crate::history::resumption::Resumption;
use crate::history::summarizer::SummaryPlan;
use crate::refusal::Refusal;

/// Bytes of changes in one response from memory, about.
const CHANGES_BYTES: usize = 1 << 20;
/// A watcher cannot wait for the summary of a larger segment.
const SKIPPED_SEGMENT_BYTES: u64 = 512 << 20;

impl Stream {
    /// Returns the extent of the history on disk.
    #[must_use]
    pub fn archive(&self) -> &Archive {
        &self.archive
    }

    /// Lets the history of a new copy begin before its last page, at a version since which its source saw no change.
    pub(crate) fn backdate_history(&mut self, unchanged_since: Version) {
        debug_assert_eq!(self.archive.bytes(), 0, "the copy has already followed the logs");
        self.archive = Archive::empty(unchanged_since.min(self.archive.floor()));
    }

    /// Returns the reads that summarize the expired history, if there is any. Store their result, and then call
    /// [`Stream::expire`].
    pub fn check_retention(&mut self, retention: &Retention) -> Option<SummaryPlan> {
        self.must_expire |= self.archive.awaits_flush(retention);
        let through = self.archive.to_summarize(retention).filter(|_| self.term.is_some())?;
        Some(self.summary_plan(through))
    }

    /// Prepares the summary of all changes up to a version. They must be durable.
    pub(crate) fn summary_plan(&self, through: Version) -> SummaryPlan {
        SummaryPlan {
            tag: self.tag,
            // The keys of a tag are unknown while it is not assigned.
            ranges: self
                .term
                .as_ref()
                .map_or_else(|| vec![KeyRange::all()], |term| term.ranges.clone()),
            floor: self.archive.floor(),
            through,
            parts: self.archive.segments_through(self.tag, through),
            read_limit: usize::MAX,
            will_repeat: false,
            forgets_deletions: self.faults.summary_forgets_deletions,
        }
    }

    /// Prepares to skip the segments that a watcher has yet to read, and that are from before this process. For later
    /// changes, memory shows which ranges they have touched.
    pub(crate) fn skipping_plan(&self, ranges: &[KeyRange], after: Version) -> Option<SummaryPlan> {
        let through = self.recent.start().min(self.durable.version);
        (after < through && self.archive.largest_segment() <= SKIPPED_SEGMENT_BYTES).then(|| {
            let mut plan = SummaryPlan {
                ranges: ranges.to_vec(),
                will_repeat: true,
                ..self.summary_plan(through)
            };
            plan.parts.retain(|part| part.last > after);
            plan.parts.sort_by_key(|part| part.first);
            plan
        })
    }

    /// Returns true if no segment of a plan can have been deleted since the plan was made.
    pub(crate) fn is_current(&self, plan: &SummaryPlan) -> bool {
        self.copy.is_none()
            && self.archive.floor() == plan.floor
            && plan.through <= self.durable.version
    }

    /// Makes a flush due, which deletes the history that a plan has summarized.
    pub fn expire(&mut self, plan: &SummaryPlan) {
        if self.is_current(plan) {
            self.archive.set_summarized(plan.through);
            self.must_expire = true;
        }
    }

    /// Prepares the reads that decide whether a watch can resume below the archive's floor.
    ///
    /// # Errors
    /// There is no whole copy here, or commits were lost after the watch's version.
    pub fn resumption(
        &self,
        ranges: &[KeyRange],
        after: Version,
        has_create_versions: bool,
        filter: Option<ChangeFilter>,
    ) -> Result<Resumption, Refusal> {
        self.check_position(after)?;
        let floor = self.archive.floor();
        let has_rows = |range| {
            floor <= self.durable.version
                && KeyRange::user_keys().covers(range)
                && !self.archive.refuses(range, floor)
        };
        let ranges = ranges
            .iter()
            .filter(|it| !it.is_empty())
            .map(|it| (it.clone(), has_rows(it)))
            .collect();
        Ok(Resumption {
            after,
            at_floor: self.archived_changes(floor)?,
            ranges,
            has_create_versions,
            filter,
        })
    }

    /// Returns the refusal of a watch that needs changes below the archive's floor.
    pub(crate) fn history_gone(&self, asked: Version) -> Refusal {
        Refusal::HistoryGone {
            asked,
            oldest: self.archive.next_floor(),
            has_expired: self.archive.has_expired(asked),
        }
    }

    /// Returns the committed changes of ranges after a version, from memory. Replaced rows may be references.
    ///
    /// # Errors
    /// There is no whole copy here, or some changes are not in memory: try [`Stream::archived_changes`].
    pub fn changes(&self, ranges: &[KeyRange], after: Version) -> Result<RowChanges, Refusal> {
        self.check_position(after)?;
        self.recent.after(after, self.recorded, ranges, CHANGES_BYTES)
    }

    /// Returns the committed changes after a version, as far as memory still has them.
    pub fn changes_since(&self, after: Version) -> impl Iterator<Item = &RowChange> {
        self.recent.between(after, self.recorded)
    }

    /// Prepares a read of the changes after a version from the disk. Its result is valid if this returns the same
    /// afterwards.
    ///
    /// # Errors
    /// There is no whole copy here, or some changes have expired.
    pub fn archived_changes(&self, after: Version) -> Result<ArchiveRead, Refusal> {
        self.check_position(after)?;
        if after < self.archive.floor() {
            return Err(self.history_gone(after));
        }
        let segments = self.archive.segments_after(self.tag, after);
        Ok(ArchiveRead {
            tag: self.tag,
            version: after,
            segments,
            writer_ranges: self.archive.writer_ranges(),
            cache: self.archive.chunk_cache(),
            cache_bytes: if self.faults.short_history { 1 << 10 } else { self.recent_bytes / 2 },
            is_unchecked: false,
        })
    }

    /// Prepares a read of users' keys at an older version from the disk. Its result is valid if this returns the same
    /// afterwards.
    ///
    /// # Errors
    /// [`Refusal::PastGone`] if the version is no longer kept, [`Refusal::Future`] if it is not durable yet.
    pub fn archived_range(&self, range: &KeyRange, asked: Version) -> Result<ArchiveRead, Refusal> {
        let version = match self.generation() {
            // Nothing was committed between the recovery version and the epoch's first version.
            Some(generation) if asked < generation.first_version => {
                asked.min(generation.recovery_version)
            }
            _ => asked,
        };
        let read = match self.archived_changes(version) {
            Err(Refusal::HistoryGone { oldest, has_expired, .. }) => {
                Err(Refusal::PastGone { asked, oldest, has_expired })
            }
            Err(Refusal::WatchBeforeLoss { .. }) => Err(Refusal::ReadBeforeLoss(asked)),
            read => read,
        }?;
        if self.archive.refuses(range, version) {
            Err(Refusal::RangeGone(asked))
        } else if version > self.durable.version {
            Err(Refusal::Future { asked, at: self.durable.version })
        } else {
            Ok(read)
        }
    }

    /// Returns true if a manual recovery has given up data since `version`. No change reports such a loss, and the
    /// history of an emptied shard looks as if it had never had a key.
    pub(super) fn is_before_loss(&self, version: Version) -> bool {
        version < self.loss_floor()
    }

    /// Returns the oldest version that a loss permits. The start of an era counts as a loss without being recorded.
    fn loss_floor(&self) -> Version {
        let Some(term) = &self.term else { return Version::ZERO };
        term.loss_floor.max(term.generation.first_version.era_start())
    }

    /// Refuses lower versions until the next assignment.
    pub(crate) fn set_loss_floor(&mut self, floor: Version) {
        if let Some(term) = &mut self.term {
            term.loss_floor = floor;
        }
    }

    fn check_position(&self, after: Version) -> Result<(), Refusal> {
        self.check_whole()?;
        if self.is_before_loss(after) {
            let oldest = self.loss_floor().max(self.archive.floor());
            return Err(Refusal::WatchBeforeLoss { asked: after, oldest });
        }
        Ok(())
    }

    pub(super) fn check_whole(&self) -> Result<(), Refusal> {
        if self.is_joining() || self.copy.is_some() {
            Err(Refusal::Joining(self.tag))
        } else {
            Ok(())
        }
    }
}
