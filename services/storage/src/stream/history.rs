//! Which of a tag's older changes and versions can be served, and from where.

use plinth_api::storage::{RowChange, RowChanges};
use plinth_types::{KeyRange, Version};

use super::Stream;
use crate::history::archive::{Archive, Retention};
use crate::history::reader::ArchiveRead;
use crate::refusal::Refusal;

/// Bytes of changes in one response from memory, about.
const CHANGES_BYTES: usize = 1 << 20;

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

    /// Makes a flush due if some history has expired.
    pub fn check_retention(&mut self, retention: &Retention) {
        self.must_expire |= self.archive.has_expired(retention);
    }

    /// Returns the committed changes of ranges after a version, from memory.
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
        let oldest = self.archive.floor();
        if after < oldest {
            return Err(Refusal::HistoryGone { asked: after, oldest });
        }
        let segments = self.archive.segments_after(self.tag, after);
        Ok(ArchiveRead { tag: self.tag, version: after, segments, is_unchecked: false })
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
            Err(Refusal::HistoryGone { oldest, .. }) => Err(Refusal::PastGone { asked, oldest }),
            Err(Refusal::WatchBeforeLoss(_)) => Err(Refusal::ReadBeforeLoss(asked)),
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
        self.generation().is_some_and(|current| version < current.first_version.era_start())
    }

    fn check_position(&self, after: Version) -> Result<(), Refusal> {
        self.check_whole()?;
        if self.is_before_loss(after) { Err(Refusal::WatchBeforeLoss(after)) } else { Ok(()) }
    }

    pub(super) fn check_whole(&self) -> Result<(), Refusal> {
        if self.is_joining() || self.copy.is_some() {
            Err(Refusal::Joining(self.tag))
        } else {
            Ok(())
        }
    }
}
