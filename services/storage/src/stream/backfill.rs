//! A stream's part in carrying its history to a new copy, at either end.

use plinth_types::Version;

use super::Stream;
use crate::history::archive::backfill::CopiedPeriod;
use crate::history::archive::export::HistoryRead;
use crate::refusal::Refusal;

impl Stream {
    /// Prepares the read of a page of the changes up to a version.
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
        if self.durable.version < through {
            return Err(Refusal::Future { asked: through, at: self.durable.version });
        }
        let read = self.archive.export((self.tag, self.ranges()), through, cursor, now_ms);
        read.ok_or_else(|| self.history_gone(through))
    }

    /// Lets a task add earlier history, in place of any other task. Returns false if the archive takes none.
    pub fn begin_backfill(&mut self, task: u64) -> bool {
        self.archive.begin_backfill(task)
    }

    /// Returns true if the rows of a period may be written. Otherwise makes the flush due that this waits for.
    pub fn prepare_backfill(&mut self) -> bool {
        let is_whole = self.copy.is_none();
        self.must_expire |= is_whole && self.archive.has_garbage() && !self.is_writing();
        is_whole && !self.archive.has_garbage()
    }

    /// Makes a flush due that lowers the floor by a period.
    pub fn add_period(&mut self, task: u64, period: CopiedPeriod) {
        self.archive.add_period(task, period);
        self.must_expire |= self.archive.has_copied_periods();
    }

    pub(crate) fn end_backfill(&mut self) {
        self.archive.refuse_backfills();
    }

    pub(crate) fn stop_backfill(&mut self) {
        self.archive.stop_backfill();
    }
}
