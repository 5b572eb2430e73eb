//! Which of a tag's older changes and versions can be served. The [`History`](super::History) knows only which changes it
//! holds; the checks here add the assignment, the progress of a copy, and the loss floor.

use plinth_api::storage::{ChangeFilter, RowChanges};
use plinth_types::{KeyRange, Version};

use super::Stream;
use crate::format::history::archive::Retention;
use crate::format::history::archive::export::HistoryRead;
use crate::format::history::reader::ArchiveRead;
use crate::format::history::remnants::Remnants;
use crate::format::history::resumption::Resumption;
use crate::format::history::summarizer::SummaryPlan;
use crate::refusal::Refusal;

/// A watcher cannot wait for the summary of a larger segment.
const SKIPPED_SEGMENT_BYTES: u64 = 512 << 20;

impl Stream {
    /// Returns the reads that summarize the expired history, if there is any. Store their result, and then call
    /// [`Stream::expire`].
    pub fn check_retention(&mut self, retention: &Retention) -> Option<SummaryPlan> {
        let through = self.history.check_retention(retention).filter(|_| self.term.is_some())?;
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
            floor: self.archive().floor(),
            through,
            parts: self.archive().segments_through(self.tag, through),
            read_limit: usize::MAX,
            will_repeat: false,
        }
    }

    /// Prepares to skip the segments that a watcher has yet to read, and that are from before this process. For later
    /// changes, memory shows which ranges they have touched.
    pub(crate) fn skipping_plan(&self, ranges: &[KeyRange], after: Version) -> Option<SummaryPlan> {
        let through = self.history.memory_start().min(self.durable().version);
        (after < through && self.archive().largest_segment() <= SKIPPED_SEGMENT_BYTES).then(|| {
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
            && self.archive().floor() == plan.floor
            && plan.through <= self.durable().version
    }

    /// Makes a flush due, which deletes the history that a plan has summarized.
    pub fn expire(&mut self, plan: &SummaryPlan) {
        if self.is_current(plan) {
            self.history.expire(plan.through);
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
        filter: Option<ChangeFilter>,
    ) -> Result<Resumption, Refusal> {
        self.check_position(after)?;
        let floor = self.archive().floor();
        let has_rows = |range| {
            floor <= self.durable().version
                && KeyRange::user_keys().covers(range)
                && !self.archive().refuses(range, floor)
        };
        let ranges = ranges
            .iter()
            .filter(|it| !it.is_empty())
            .map(|it| (it.clone(), has_rows(it)))
            .collect();
        Ok(Resumption { after, at_floor: self.archived_changes(floor)?, ranges, filter })
    }

    /// Returns the committed changes of ranges after a version, from memory. Replaced rows may be references.
    /// The response ends before a deletion of their keys that awaits its last slice, and reports more even if it is empty.
    ///
    /// # Errors
    /// There is no whole copy here, or some changes are not in memory: try [`Stream::archived_changes`].
    pub fn changes(&self, ranges: &[KeyRange], after: Version) -> Result<RowChanges, Refusal> {
        self.check_position(after)?;
        self.history.read_memory(ranges, after, self.awaited_deletion(ranges, after))
    }

    /// Prepares a read of the changes after a version from the disk. Its result is valid if this returns the same
    /// afterwards.
    ///
    /// # Errors
    /// There is no whole copy here, or some changes have expired.
    pub fn archived_changes(&self, after: Version) -> Result<ArchiveRead, Refusal> {
        self.check_position(after)?;
        self.history.read_archive(self.tag, after)
    }

    /// Prepares a read of users' keys at an older version from the disk. Its result is valid if this returns the same
    /// afterwards.
    ///
    /// # Errors
    /// [`Refusal::PastGone`] if the version is no longer kept, [`Refusal::Future`] if it is not durable yet.
    pub fn archived_range(&self, range: &KeyRange, asked: Version) -> Result<ArchiveRead, Refusal> {
        let version = self.last_commit_bound(asked);
        let read = match self.archived_changes(version) {
            // Without history, a large deletion expires at once. Its watchers must still learn why its rows are missing.
            Err(Refusal::HistoryGone { .. }) if self.archive().refuses(range, version) => {
                Err(Refusal::RangeGone(asked))
            }
            Err(Refusal::HistoryGone { oldest, has_expired, .. }) => {
                Err(Refusal::PastGone { asked, oldest, has_expired })
            }
            Err(Refusal::WatchBeforeLoss { .. }) => Err(Refusal::ReadBeforeLoss(asked)),
            read => read,
        }?;
        if self.archive().refuses(range, version) {
            Err(Refusal::RangeGone(asked))
        } else if version > self.durable().version {
            Err(Refusal::Future { asked, at: self.durable().version })
        } else {
            Ok(read)
        }
    }

    /// Returns the version at which to read in place of `asked`.
    fn last_commit_bound(&self, asked: Version) -> Version {
        match self.generation() {
            // Nothing was committed between the recovery version and the epoch's first version.
            Some(generation) if asked < generation.first_version => {
                asked.min(generation.recovery_version)
            }
            _ => asked,
        }
    }

    /// As [`Stream::archived_range`], but also below the floor if remnants lead up to it.
    pub(crate) fn past_range(
        &self,
        remnants: &Remnants,
        range: &KeyRange,
        asked: Version,
    ) -> Result<ArchiveRead, Refusal> {
        // This refusal comes only after the checks of the loss floor and of the range floors.
        let gone = match self.archived_range(range, asked) {
            Err(gone @ Refusal::PastGone { .. }) => gone,
            read => return read,
        };

        let version = self.last_commit_bound(asked);
        let floor = self.archive().floor();
        match remnants.segments_between(range, version, floor) {
            Some(mut segments) if floor <= self.durable().version => {
                let at_floor = self.archived_changes(floor)?;
                segments.extend(&at_floor.segments);
                Ok(ArchiveRead { version, segments, ..at_floor })
            }
            _ => Err(gone),
        }
    }

    /// Prepares a read of the next changes below the floor from a remnant, and returns it with the
    /// version at which it must end. Its result is valid if this returns the same read afterwards.
    pub(crate) fn remnant_changes(
        &self,
        remnants: &Remnants,
        ranges: &[KeyRange],
        after: Version,
    ) -> Option<(ArchiveRead, Version)> {
        let floor = self.archive().floor();
        if after >= floor || floor > self.durable().version || self.check_position(after).is_err() {
            return None;
        }

        let (through, part) = remnants.next_changes(ranges, after)?;
        let at_floor = self.archived_changes(floor).ok()?;
        let read = ArchiveRead { version: after, segments: Vec::from_iter(part), ..at_floor };
        Some((read, through.min(floor)))
    }

    /// Prepares the read of a page of the changes up to a version, for a new copy.
    ///
    /// # Errors
    /// There is no whole copy here, the version is not durable yet, or the cursor's period has expired.
    pub fn export_history(
        &self,
        through: Version,
        cursor: Option<&[u8]>,
        now_ms: u64,
    ) -> Result<HistoryRead, Refusal> {
        if self.copy.is_some() || self.term.is_none() {
            return Err(Refusal::NoCopy(self.tag));
        }
        if self.durable().version < through {
            return Err(Refusal::Future { asked: through, at: self.durable().version });
        }
        let read = self.archive().export((self.tag, self.ranges()), through, cursor, now_ms);
        read.ok_or_else(|| self.history.gone(through))
    }

    /// Returns true if the rows of an earlier period may be written. Otherwise makes the flush due that this waits for.
    pub fn prepare_backfill(&mut self) -> bool {
        let is_writing = self.is_writing();
        self.copy.is_none() && self.history.prepare_backfill(is_writing)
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
            let oldest = self.loss_floor().max(self.archive().floor());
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
