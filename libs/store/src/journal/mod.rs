//! A store whose rows live in a journal: for what is written in order, soon removed, and seldom read.
//!
//! Each batch is an entry of the journal. Memory has where each row's value is, and no values. Rows that
//! still count in an old segment whose others are gone are written once more at the end, so that the segment
//! can go: at most as much as is written anyhow.

mod codec;
mod index;
mod store;

use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use plinth_journal::{Files, Journal, JournalError, Options, Position};

pub use self::store::JournalStore;

use self::codec::Recorded;
use self::index::{Index, Row};
use crate::{Batch, Change, Direction, Rows, StoreError, Table, undeclared_table};

/// A segment whose rows that count take less than this part of it is emptied.
const EMPTIED_BELOW: u64 = 4;
/// So many times what counts, and as many segments beside, may be on the disk.
const MOST_GARBAGE: u64 = 4;

/// The rows of a journal. Calls that write come from one thread at a time, and block.
pub struct JournalEngine {
    directory: String,
    journal: Mutex<Journal>,
    index: RwLock<Index>,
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
            journal: Mutex::new(journal),
            index: RwLock::new(index),
        };
        Ok((engine, opened.torn))
    }

    /// The name of the first table of a batch that was not declared.
    #[must_use]
    pub fn undeclared(&self, batch: &Batch) -> Option<Table> {
        let index = self.index();
        batch.0.iter().map(Change::table).find(|table| !index.has_table(table))
    }

    /// Writes batches, each whole or not at all, and syncs them where it is asked to.
    ///
    /// # Errors
    /// No batch has happened: the disk is full, or refuses.
    pub fn write(&self, batches: &[&Batch], is_synced: bool) -> Result<(), StoreError> {
        let mut journal = self.journal();
        let entries: Vec<Vec<u8>> = batches.iter().map(|batch| codec::encode(batch)).collect();
        self.append(&mut journal, &entries)?;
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
        let mut index = self.index_mut();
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
        let mut journal = self.journal();
        // Writes wait for this call, so it copies about one segment of rows at most, and leaves the rest to later calls.
        // Otherwise the whole backlog of a lost shard would be copied at once to reach the garbage behind it.
        let mut budget = journal.segments().next().map_or(0, |(_, size)| u64::from(size) / 2);
        while let Some(oldest) = self.reclaimable(&journal).filter(|_| budget > 0) {
            budget = budget.saturating_sub(self.index().live(oldest));
            let rows = self.live_rows(&journal, oldest)?;
            if !rows.is_empty() {
                self.append(&mut journal, &[codec::encode(&rows)])?;
            }
            journal.release_oldest();
            self.index_mut().remove_segment(oldest);
        }
        if is_idle {
            journal.settle().map_err(|error| self.failed(error))?;
        }
        Ok(())
    }

    fn reclaimable(&self, journal: &Journal) -> Option<u32> {
        let index = self.index();
        let mut segments = journal.segments().peekable();
        let (oldest, size) = segments.next()?;
        let (_, next_size) = segments.peek().copied()?;
        let on_disk = u64::from(size) + segments.map(|(_, size)| u64::from(size)).sum::<u64>();
        let allowed = MOST_GARBAGE * (index.all_live() + u64::from(next_size));
        let is_mostly_gone = index.live(oldest) * EMPTIED_BELOW <= u64::from(size);
        (is_mostly_gone || on_disk > allowed).then_some(oldest)
    }

    /// The rows that count in a segment, as they were written.
    fn live_rows(&self, journal: &Journal, segment: u32) -> Result<Batch, StoreError> {
        let mut rows = Batch::new();
        let index = self.index();
        if index.live(segment) == 0 {
            return Ok(rows);
        }
        for (entry, bytes) in journal.entries(segment).map_err(|error| self.failed(error))? {
            for change in codec::decode(&bytes) {
                let Recorded::Put { table, key, value, checksum } =
                    change.map_err(|it| self.io(it))?
                else {
                    continue;
                };
                let position = Position { offset: entry.offset + value.start, ..entry };
                if let Some(table) = index.table(table)
                    && index.is_live(table, key, position)
                {
                    let value = bytes.get(value.start as usize..value.end as usize);
                    let value = Bytes::copy_from_slice(value.unwrap_or_default());
                    // A damaged value would get a checksum that matches it. It stays where it is.
                    self.check(table, &value, position, checksum)?;
                    rows.put(table, Bytes::copy_from_slice(key), value);
                }
            }
        }
        Ok(rows)
    }

    /// The value of a key.
    ///
    /// # Errors
    /// It can't be read back.
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let row = {
            let index = self.index();
            if !index.has_table(table) {
                return Err(undeclared_table(&self.directory, table));
            }
            index.row(table, key)
        };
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
        let rows = {
            let index = self.index();
            if !index.has_table(table) {
                return Err(undeclared_table(&self.directory, table));
            }
            index.rows(table, range, direction, limit)
        };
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
        self.check(table, &value, row.position, row.checksum)?;
        Ok(value.into())
    }

    fn check(
        &self,
        table: Table,
        value: &[u8],
        position: Position,
        checksum: u32,
    ) -> Result<(), StoreError> {
        if crc32c::crc32c(value) != checksum {
            let Position { segment, offset } = position;
            return Err(StoreError::Corrupt {
                path: self.directory.clone(),
                detail: format!(
                    "a value of table {table} does not match its checksum, at offset {offset} of segment {segment:08x}"
                ),
            });
        }
        Ok(())
    }

    /// Where a row's value is: the name of its file, and its first byte there. Used to inject damage.
    pub(crate) fn place(&self, table: Table, key: &[u8]) -> Option<(String, u32)> {
        let (row, _) = self.index().row(table, key)?;
        Some((plinth_journal::segment_name(row.position.segment), row.position.offset))
    }

    /// The keys of a table.
    pub(crate) fn keys(&self, table: Table) -> Vec<Bytes> {
        let rows = self.index().rows(table, (&[], None), Direction::Forward, usize::MAX);
        rows.into_iter().map(|(key, ..)| key).collect()
    }

    fn failed(&self, error: JournalError) -> StoreError {
        failed(&self.directory, error)
    }

    fn io(&self, detail: String) -> StoreError {
        StoreError::Io { path: self.directory.clone(), detail }
    }

    // A panic under one of these locks is a bug that ends the process' writer; what it left is whole.
    fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn index(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn index_mut(&self) -> RwLockWriteGuard<'_, Index> {
        self.index.write().unwrap_or_else(PoisonError::into_inner)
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

#[cfg(test)]
mod tests {
    use plinth_journal::PagedFiles;

    use super::*;

    const TABLE: Table = "rows";
    const SEGMENT: u32 = 64 << 10;

    #[test]
    fn backlog_in_front_of_garbage_is_copied_in_small_steps() {
        let options = Options { segment_size: SEGMENT, id: 1, drops_damage: false };
        let files = Arc::new(PagedFiles::default());
        let (engine, _) = JournalEngine::open("", files, options, &[TABLE]).unwrap();
        let numbers = || engine.journal().segments().map(|(number, _)| number).collect::<Vec<_>>();
        // Returns the number of segments that tidying has begun.
        let put = |key: u32| {
            let mut batch = Batch::new();
            batch.put(TABLE, key.to_be_bytes().to_vec(), vec![7; 4_000]);
            engine.write(&[&batch], true).unwrap();
            let before = numbers().pop().unwrap();
            engine.tidy(false).unwrap();
            numbers().pop().unwrap() - before
        };
        // About ten segments of rows that stay, then sixty of one row that is overwritten.
        let most = (1..=150).chain([0; 900]).map(put).max().unwrap();
        assert!((1..=2).contains(&most), "one call wrote {most} segments");
        assert!(numbers().len() <= 48, "the garbage was not reclaimed: {:?}", numbers());
        assert!((1..=150_u32).all(|key| engine.get(TABLE, &key.to_be_bytes()).unwrap().is_some()));
    }
}
