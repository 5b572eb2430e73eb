//! The changes that wait to be written. The driver writes all that it takes in one atomic batch, so the rows of one request
//! survive a crash together or not at all.

use plinth_types::Version;

use crate::records::Row;

/// Identifies the rows of one write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    sequence: u64,
    urgent: bool,
    truncations: u64,
    end: Version,
}

impl Mark {
    /// Returns the number of rows that were ever queued, up to and including these.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns true if the write must be synced. Otherwise a power cut may lose it, and the storages repeat their pops.
    #[must_use]
    pub fn urgent(&self) -> bool {
        self.urgent
    }

    /// Returns the log's end when the rows were taken.
    pub(crate) const fn end(&self) -> Version {
        self.end
    }
}

#[derive(Debug, Default)]
pub(crate) struct RowQueue {
    rows: Vec<Row>,
    /// True if one of the rows must be synced.
    urgent: bool,
    sequence: u64,
    truncations: u64,
}

impl RowQueue {
    /// Returns the number of rows that were ever queued.
    pub(crate) const fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Queues a row that must be synced.
    pub(crate) fn push(&mut self, row: Row) {
        self.urgent = true;
        self.push_lazily(row);
    }

    /// Queues a row that a power cut may lose.
    pub(crate) fn push_lazily(&mut self, row: Row) {
        // Pops keep queueing the state while the disk is full or hangs, and only the last one counts.
        if matches!(row, Row::State(_)) {
            self.rows.pop_if(|last| matches!(last, Row::State(_)));
        }
        self.rows.push(row);
        self.sequence += 1;
    }

    /// Returns true if a queued row must be synced.
    pub(crate) const fn is_urgent(&self) -> bool {
        self.urgent
    }

    /// Lets all queued rows wait for a later sync, as if they had been queued lazily.
    pub(crate) fn defer_sync(&mut self) {
        self.urgent = false;
    }

    /// Takes the rows for the next write, which brings the disk to `end`.
    pub(crate) fn take(&mut self, end: Version) -> Option<(Vec<Row>, Mark)> {
        if self.rows.is_empty() {
            return None;
        }
        let urgent = std::mem::take(&mut self.urgent);
        let mark = Mark { sequence: self.sequence, urgent, truncations: self.truncations, end };
        Some((std::mem::take(&mut self.rows), mark))
    }

    /// Records that the writes in flight no longer describe the log's entries.
    pub(crate) fn note_truncation(&mut self) {
        self.truncations += 1;
    }

    /// Returns true if the log was truncated after this mark's rows were taken.
    pub(crate) const fn is_outdated(&self, mark: Mark) -> bool {
        mark.truncations != self.truncations
    }
}
