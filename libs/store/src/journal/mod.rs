//! A store whose rows live in a journal: for what is written in order, soon removed, and seldom read.
//!
//! Each batch is an entry of the journal. Memory has where each row's value is, and no values. Rows that
//! still count in an old segment whose others are gone are written once more at the end, so that the segment
//! can go. They are found by the index, and copied in small steps between writes.

mod codec;
mod index;
mod store;
#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use plinth_journal::{Files, Journal, JournalError, Options, Position};

pub use self::store::JournalStore;

use self::index::{Index, Row};
use crate::{Batch, Change, Direction, Rows, StoreError, Table, undeclared_table};

/// A segment whose live rows take less than this part of it is emptied at once. The part is small because a log's rows
/// die in order: each segment is nearly empty for a moment, and copying its rest then would be wasted.
const EMPTIED_BELOW: u64 = 64;
/// One step copies this part of a segment, beyond the bytes that were written since the last step.
const COPY_STEPS: u64 = 16;
/// So many times what counts, and as many segments beside, may be on the disk.
const MOST_GARBAGE: u64 = 4;

/// The rows of a journal. Calls that write come from one thread at a time, and block.
pub struct JournalEngine {
    directory: String,
    /// Kept outside the index, so that queueing a write takes no lock that the writer's thread holds.
    tables: Vec<Table>,
    writer: Mutex<Box<Writer>>,
    index: RwLock<Index>,
}

/// The state that only writing calls use.
struct Writer {
    journal: Journal,
    /// Bytes of the batches written since the last [`JournalEngine::tidy`].
    written: u64,
    /// Keys to copy out of the oldest segment, the next one last. Only a hint: the index decides which are still there.
    to_copy: Vec<(Table, Bytes)>,
}

impl JournalEngine {
    /// Opens the store of a directory. Answers also whether the end of its journal was torn.
    ///
    /// # Errors
    /// It is damaged, a table was not declared, or the files refuse.
    pub fn open(
        directory: &str,
        files: Arc<dyn Files>,
        options: Options,
        tables: &[Table],
    ) -> Result<(JournalEngine, bool), StoreError> {
        let mut index = Index::new(tables);
        let mut undeclared = None;
        let opened = Journal::open(files, options, |entry| {
            if entry.is_damaged && !codec::is_readable(entry.bytes) {
                return Err("changes of a batch do not match their checksum".to_owned());
            }
            index.add_segment(entry.position.segment, entry.file);
            for change in codec::decode(entry.bytes) {
                if let Err(table) = index.apply(entry.position, change?) {
                    undeclared = Some(table.to_owned());
                    return Err(format!("table {table} was not declared"));
                }
            }
            Ok(())
        });
        let (journal, opened) = opened.map_err(|error| match undeclared {
            Some(table) => StoreError::Io {
                path: directory.to_owned(),
                detail: format!("table {table} exists there and was not declared"),
            },
            None => failed(directory, error),
        })?;
        let engine = JournalEngine {
            directory: directory.to_owned(),
            tables: tables.to_vec(),
            writer: Mutex::new(Box::new(Writer { journal, written: 0, to_copy: Vec::new() })),
            index: RwLock::new(index),
        };
        Ok((engine, opened.torn))
    }

    /// The name of the first table of a batch that was not declared.
    #[must_use]
    pub fn undeclared(&self, batch: &Batch) -> Option<Table> {
        batch.0.iter().map(Change::table).find(|table| !self.tables.contains(table))
    }

    /// Writes batches, each whole or not at all, and syncs them where it is asked to.
    ///
    /// # Errors
    /// No batch has happened: the disk is full, or refuses.
    pub fn write(&self, batches: &[&Batch], is_synced: bool) -> Result<(), StoreError> {
        let Writer { journal, written, .. } = &mut **self.writer();
        let entries: Vec<Vec<u8>> = batches.iter().map(|batch| codec::encode(batch)).collect();
        self.append(journal, &entries)?;
        *written += entries.iter().map(|entry| entry.len() as u64).sum::<u64>();
        if is_synced {
            journal.sync().map_err(|error| self.failed(error))?;
        }
        Ok(())
    }

    fn append(&self, journal: &mut Journal, entries: &[Vec<u8>]) -> Result<(), StoreError> {
        let given: Vec<&[u8]> =
            entries.iter().map(Vec::as_slice).filter(|entry| !entry.is_empty()).collect();
        if given.is_empty() {
            return Ok(());
        }
        let positions = journal.append(&given).map_err(|error| self.failed(error))?;
        let mut index = self.index.write();
        for (position, entry) in positions.into_iter().zip(given) {
            if let Some(file) = journal.file(position.segment) {
                index.add_segment(position.segment, &file);
            }
            for change in codec::decode(entry) {
                let applied = index.apply(position, change.map_err(|detail| self.io(detail))?);
                applied.map_err(|table| undeclared_table(&self.directory, table))?;
            }
        }
        Ok(())
    }

    /// Makes room: gives up the oldest segments whose rows are gone, or few. To be called now and then
    /// after writes; `is_idle` where no other write waits.
    ///
    /// # Errors
    /// The disk refuses. A full one may have room later.
    pub fn tidy(&self, is_idle: bool) -> Result<(), StoreError> {
        let writer = &mut **self.writer();

        // Writes wait for this call, so it copies little and leaves the rest to later calls. The budget grows with the
        // writes, or large ones would add garbage faster than it is reached.
        let size = writer.journal.segments().next().map_or(0, |(_, size)| u64::from(size));
        let mut budget = size / COPY_STEPS + std::mem::take(&mut writer.written);
        while let Some(oldest) = self.reclaimable(&writer.journal) {
            if budget > 0 && self.index.read().live(oldest) > 0 {
                budget = budget.saturating_sub(self.copy_rows(writer, oldest, budget)?);
            }
            if self.index.read().live(oldest) > 0 {
                break;
            }
            writer.journal.release_oldest();
            writer.to_copy = Vec::new();
            self.index.write().remove_segment(oldest);
        }

        if is_idle {
            writer.journal.settle().map_err(|error| self.failed(error))?;
        }
        Ok(())
    }

    fn reclaimable(&self, journal: &Journal) -> Option<u32> {
        let index = self.index.read();
        let mut segments = journal.segments().peekable();
        let (oldest, size) = segments.next()?;
        let (_, next_size) = segments.peek().copied()?;
        let on_disk = u64::from(size) + segments.map(|(_, size)| u64::from(size)).sum::<u64>();
        let allowed = MOST_GARBAGE * (index.all_live() + u64::from(next_size));
        let is_mostly_gone = index.live(oldest) * EMPTIED_BELOW <= u64::from(size);
        (is_mostly_gone || on_disk > allowed).then_some(oldest)
    }

    /// Appends live rows of a segment again until they reach `budget` bytes, and returns their bytes.
    fn copy_rows(&self, writer: &mut Writer, segment: u32, budget: u64) -> Result<u64, StoreError> {
        // The keys that a failed step has taken are found again here.
        if writer.to_copy.is_empty() {
            writer.to_copy = self.index.read().keys_in(segment);
        }

        let (mut rows, mut bytes) = (Batch::new(), 0);
        while bytes < budget
            && let Some((table, key)) = writer.to_copy.pop()
        {
            let row = self.index.read().row(table, &key);
            if let Some((row, file)) = row.filter(|(row, _)| row.position.segment == segment) {
                // A damaged value fails the step and stays where it is. A copy would get a checksum that matches it.
                rows.put(table, key, self.value(table, row, &*file)?);
                bytes += row.size();
            }
        }

        self.append(&mut writer.journal, &[codec::encode(&rows)])?;
        Ok(bytes)
    }

    /// The value of a key.
    ///
    /// # Errors
    /// It can't be read back.
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if !self.tables.contains(&table) {
            return Err(undeclared_table(&self.directory, table));
        }
        let row = self.index.read().row(table, key);
        row.map(|(row, file)| self.value(table, row, &*file)).transpose()
    }

    /// Rows in a range.
    ///
    /// # Errors
    /// One of them can't be read back.
    pub fn scan(
        &self,
        table: Table,
        range: (&[u8], Option<&[u8]>),
        direction: Direction,
        limit: usize,
    ) -> Result<Rows, StoreError> {
        if !self.tables.contains(&table) {
            return Err(undeclared_table(&self.directory, table));
        }
        let rows = self.index.read().rows(table, range, direction, limit);
        let read = |(key, row, file): (Bytes, Row, Arc<dyn plinth_journal::File>)| {
            Ok((key, self.value(table, row, &*file)?))
        };
        rows.into_iter().map(read).collect()
    }

    fn value(
        &self,
        table: Table,
        row: Row,
        file: &dyn plinth_journal::File,
    ) -> Result<Bytes, StoreError> {
        let read = file.read_at(row.position.offset, row.length);
        let value = read.map_err(|error| self.io(error.to_string()))?;
        if crc32c::crc32c(&value) != row.checksum {
            let Position { segment, offset } = row.position;
            return Err(StoreError::Corrupt {
                path: self.directory.clone(),
                detail: format!(
                    "a value of table {table} does not match its checksum, at offset {offset} of segment {segment:08x}"
                ),
            });
        }
        Ok(value.into())
    }

    /// Where a row's value is: the name of its file, and its first byte there. Used to inject damage.
    pub(crate) fn place(&self, table: Table, key: &[u8]) -> Option<(String, u32)> {
        let (row, _) = self.index.read().row(table, key)?;
        Some((plinth_journal::segment_name(row.position.segment), row.position.offset))
    }

    /// The keys of a table.
    pub(crate) fn keys(&self, table: Table) -> Vec<Bytes> {
        let rows = self.index.read().rows(table, (&[], None), Direction::Forward, usize::MAX);
        rows.into_iter().map(|(key, ..)| key).collect()
    }

    fn failed(&self, error: JournalError) -> StoreError {
        failed(&self.directory, error)
    }

    fn io(&self, detail: String) -> StoreError {
        StoreError::Io { path: self.directory.clone(), detail }
    }

    // A panic under one of these locks is a bug that ends the process' writer; what it left is whole.
    fn writer(&self) -> MutexGuard<'_, Box<Writer>> {
        self.writer.lock()
    }
}

fn failed(directory: &str, error: JournalError) -> StoreError {
    let path = directory.to_owned();
    match error {
        JournalError::Io { source, .. } if is_full(&source) => StoreError::Full { path },
        JournalError::Damaged { .. } => StoreError::Corrupt { path, detail: error.to_string() },
        error => StoreError::Io { path, detail: error.to_string() },
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
