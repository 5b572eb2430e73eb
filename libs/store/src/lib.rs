//! Durable storage as services see it: small files, directory locks, and an ordered key-value store
//! with tables. The seam behind which RocksDB and the simulated disk stand.
//!
//! Reads are synchronous and see every write whose call was made before them and whose future has
//! completed. Writes take effect in the order in which [`Store::write`] was called. A write whose
//! future completed with [`Durability::Synced`] survives the loss of power, and with it every write
//! called before it. So does everything that a store holds when it is opened: what a process left
//! behind that was killed before its sync is durable by then.

pub mod conformance;
pub mod data_files;
mod group_commit;
mod journal;
pub mod record;
mod simulated;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::data_files::{Extent, FILES};

pub use group_commit::{Engine, GroupCommit};
pub use journal::{JournalEngine, JournalStore};
pub use simulated::{DiskCounts, DiskDelays, DiskEvent, DiskHook, Image, SimulatedDisk};

/// What went wrong at the disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// Another process holds the directory.
    #[error("{path} is in use by another process: stop that one, or name another directory")]
    Locked {
        /// The directory.
        path: String,
    },
    /// Bytes that do not match their checksum, or a structure that can't be.
    #[error("{path} is damaged: {detail}")]
    Corrupt {
        /// The directory or file.
        path: String,
        /// What was found.
        detail: String,
    },
    /// No space is left.
    #[error("no space left at {path}: free some, the operation can then be tried again")]
    Full {
        /// The directory.
        path: String,
    },
    /// A read that was told not to wait needs the disk.
    #[error("the row is not cached")]
    NotCached,
    /// Any other refusal of the disk. After a failed write or sync nothing more is accepted.
    #[error("{path}: {detail}")]
    Io {
        /// The directory or file.
        path: String,
        /// What the operating system or the engine said.
        detail: String,
    },
}

/// A named ordered map within a store. Tables are declared when the store is opened.
pub type Table = &'static str;

/// One change of a [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets a key.
    Put(Table, Bytes, Bytes),
    /// Removes a key.
    Delete(Table, Bytes),
    /// Removes the keys from the first (inclusive) to the second (exclusive).
    DeleteRange(Table, Bytes, Bytes),
}

impl Change {
    /// The table that it changes.
    #[must_use]
    pub fn table(&self) -> Table {
        match self {
            Change::Put(table, ..) | Change::Delete(table, ..) | Change::DeleteRange(table, ..) => {
                table
            }
        }
    }

    /// Bytes of its keys and values.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Change::Put(_, key, value) => key.len() + value.len(),
            Change::Delete(_, key) => key.len(),
            Change::DeleteRange(_, from, to) => from.len() + to.len(),
        }
    }
}

/// Changes that happen together or not at all, in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch(pub Vec<Change>);

impl Batch {
    /// An empty batch.
    #[must_use]
    pub fn new() -> Self {
        Batch::default()
    }
    /// Adds a put.
    pub fn put(
        &mut self,
        table: Table,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> &mut Self {
        self.0.push(Change::Put(table, key.into(), value.into()));
        self
    }
    /// Adds a removal.
    pub fn delete(&mut self, table: Table, key: impl Into<Bytes>) -> &mut Self {
        self.0.push(Change::Delete(table, key.into()));
        self
    }
    /// Adds the removal of a range.
    pub fn delete_range(
        &mut self,
        table: Table,
        from: impl Into<Bytes>,
        to: impl Into<Bytes>,
    ) -> &mut Self {
        self.0.push(Change::DeleteRange(table, from.into(), to.into()));
        self
    }
    /// Whether nothing is in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// How much a completed write promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Survives the process, not the loss of power.
    Buffered,
    /// Survives the loss of power (fdatasync or fsync has returned).
    Synced,
}

/// Which way a scan goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Ascending keys.
    Forward,
    /// Descending keys.
    Reverse,
}

/// Keys and values, in the order of a scan.
pub type Rows = Vec<(Bytes, Bytes)>;

/// Where a scan stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanLimit {
    /// The most rows.
    pub rows: usize,
    /// The scan stops after the row with which its keys and values reach this size.
    pub bytes: usize,
}

impl ScanLimit {
    /// The limit for one step of a pass over much data, such as a copy or a check. The store reads ahead for a scan with
    /// exactly this limit, and keeps its rows out of the caches.
    pub const BULK: ScanLimit = ScanLimit { rows: 16_384, bytes: 1 << 20 };

    /// Returns true if a scan that has read so much must stop.
    #[must_use]
    pub fn is_reached(self, rows: usize, bytes: usize) -> bool {
        rows >= self.rows || bytes >= self.bytes
    }

    /// Takes rows until the limit is reached.
    pub fn take(self, rows: impl IntoIterator<Item = (Bytes, Bytes)>) -> Scanned {
        let (mut rows, mut taken, mut bytes) = (rows.into_iter(), Rows::new(), 0);
        while !self.is_reached(taken.len(), bytes) {
            let Some((key, value)) = rows.next() else {
                return Scanned { rows: taken, is_cut: false };
            };
            bytes += key.len() + value.len();
            taken.push((key, value));
        }
        Scanned { rows: taken, is_cut: true }
    }
}

/// The first rows of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scanned<Row = (Bytes, Bytes)> {
    /// In the order of the scan.
    pub rows: Vec<Row>,
    /// True if the scan stopped at its limit, so that more rows may follow.
    pub is_cut: bool,
}

impl<Row> Default for Scanned<Row> {
    fn default() -> Self {
        Scanned { rows: Vec::new(), is_cut: false }
    }
}

/// Reads the tables of a store.
pub trait Reader {
    /// The value of a key.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] or [`StoreError::Io`].
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Returns the bytes of several appends to [data files](data_files), as a lookup of each would. A store may read
    /// neighbours together, and wait for the disk only once.
    ///
    /// # Errors
    /// Any of the lookups fails.
    fn read_extents(&self, extents: &[Extent]) -> Result<Vec<Option<Bytes>>, StoreError> {
        extents.iter().map(|extent| self.get(FILES, &extent.key())).collect()
    }

    /// Returns the first rows from `from` (inclusive) to `to` (exclusive; `None`: the end).
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] or [`StoreError::Io`].
    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError>;

    /// Returns up to `limit` rows of a range, whatever their size.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] or [`StoreError::Io`].
    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: usize,
    ) -> Result<Rows, StoreError> {
        let limit = ScanLimit { rows: limit, bytes: usize::MAX };
        Ok(self.scan_part(table, from, to, direction, limit)?.rows)
    }
}

/// An ordered key-value store with tables, in one directory, held by one process. Its reads may wait for the disk.
pub trait Store: Reader + Send + Sync {
    /// Returns a reader that never waits for the disk, and fails with [`StoreError::NotCached`] instead.
    fn cache(&self) -> &dyn Reader;

    /// Applies a batch atomically. Calls take effect in their order even if their futures are
    /// polled in another; the write is queued by the call itself, not by the first poll.
    /// Concurrent synced writes share one sync.
    fn write(
        &self,
        batch: Batch,
        durability: Durability,
    ) -> BoxFuture<'static, Result<(), StoreError>>;

    /// Returns the length of each [data file](data_files), by its number. Does not wait for the disk.
    fn data_files(&self) -> BTreeMap<u32, u64> {
        BTreeMap::new()
    }

    /// Reports that completed writes have deleted large values of this size. The engine cannot tell that from the
    /// deletions, and uses it to decide when to free their space.
    fn report_garbage(&self, _bytes: u64) {}

    /// Returns the damage that the engine's background work has found, also before a restart. Rows that the damage does
    /// not affect can still be read and written.
    fn damage(&self) -> Option<StoreError> {
        None
    }

    /// Returns the engine's figures for metrics. Does not wait for the disk.
    fn counters(&self) -> EngineCounters {
        EngineCounters::default()
    }
}

/// Figures of a store's engine. Totals count from the opening of the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineCounters {
    /// The total time for which writes have waited for flushes and compactions.
    pub stalled: Duration,
    /// The total bytes written to the write-ahead log.
    pub log_bytes: u64,
    /// The total bytes written by flushes of memory.
    pub flush_bytes: u64,
    /// The total bytes written by compactions.
    pub compaction_bytes: u64,
    /// The total bytes appended to data files.
    pub appended_bytes: u64,
    /// The estimated bytes that compactions have yet to rewrite.
    pub pending_compaction_bytes: u64,
    /// The bytes of deleted large values that are still in their files.
    pub garbage_bytes: u64,
    /// The bytes in all tables and data files, after compression and including garbage. Data that is not yet flushed counts as it is in memory.
    pub stored_bytes: u64,
}

/// The refusal of a table that was not named when the store was opened.
fn undeclared_table(directory: &str, table: &str) -> StoreError {
    StoreError::Io {
        path: directory.to_owned(),
        detail: format!("table {table} was not declared when the store was opened"),
    }
}

/// The value of a key, or what is wrong with it where that alone is damaged.
///
/// # Errors
/// Any other reason why it can't be read.
pub fn get_or_damage(
    store: &dyn Store,
    table: Table,
    key: &[u8],
) -> Result<Result<Option<Bytes>, String>, StoreError> {
    match store.get(table, key) {
        Ok(value) => Ok(Ok(value)),
        Err(error @ StoreError::Corrupt { .. }) => Ok(Err(error.to_string())),
        Err(error) => Err(error),
    }
}

/// A held directory. Dropping it lets the next process in.
pub trait DirectoryLock: Send + Sync {}

/// Directories, small files and stores. Paths are below what the process was given.
pub trait Disk: Send + Sync {
    /// A small file's bytes, or `None` where there is none.
    ///
    /// # Errors
    /// [`StoreError::Io`].
    fn read_file(&self, path: &Path) -> Result<Option<Bytes>, StoreError>;

    /// Replaces a small file, atomically and durably; makes its directories.
    ///
    /// # Errors
    /// [`StoreError::Full`] or [`StoreError::Io`]; the old content then stands.
    fn write_file(&self, path: &Path, bytes: &[u8]) -> Result<(), StoreError>;

    /// The names in a directory, sorted; none where there is no such directory.
    ///
    /// # Errors
    /// [`StoreError::Io`].
    fn list(&self, directory: &Path) -> Result<Vec<String>, StoreError>;

    /// Returns the bytes in a directory and those below it. Anything that cannot be measured counts as empty.
    fn size(&self, _directory: &Path) -> u64 {
        0
    }

    /// Returns the size of a directory's *ballast*: a file that only takes space, so that the space
    /// can be freed when the disk is full. [`Disk::list`] omits it, and [`Disk::size`] includes it.
    fn ballast(&self, _directory: &Path) -> u64 {
        0
    }

    /// Resizes a directory's ballast. Shrinking needs no free space. After a crash, the ballast may
    /// have any size between the old and the new one. A disk of unlimited size keeps none.
    ///
    /// # Errors
    /// [`StoreError::Full`] or [`StoreError::Io`].
    fn set_ballast(&self, _directory: &Path, _bytes: u64) -> Result<(), StoreError> {
        Ok(())
    }

    /// Makes a directory and those above it, durably.
    ///
    /// # Errors
    /// [`StoreError::Full`] or [`StoreError::Io`].
    fn create_directory(&self, directory: &Path) -> Result<(), StoreError>;

    /// Renames a file or directory, durably.
    ///
    /// # Errors
    /// [`StoreError::Io`].
    fn rename(&self, from: &Path, to: &Path) -> Result<(), StoreError>;

    /// Removes a file, or a directory with all that is in it.
    ///
    /// # Errors
    /// [`StoreError::Io`].
    fn remove(&self, path: &Path) -> Result<(), StoreError>;

    /// Takes a directory for this process alone, making it where it is missing.
    ///
    /// # Errors
    /// [`StoreError::Locked`] where another process has it.
    fn lock(&self, directory: &Path) -> Result<Box<dyn DirectoryLock>, StoreError>;

    /// Opens the store in a directory, making it where it is missing. `tables` must hold every
    /// table that was ever opened there.
    fn open(
        &self,
        directory: &Path,
        tables: &[Table],
    ) -> BoxFuture<'static, Result<Arc<dyn Store>, StoreError>>;

    /// Opens the store in a directory, as [`Disk::open`] does, that keeps its rows in a journal: for what is
    /// written in order, soon removed and seldom read. Here damage to what had been synced is always told from
    /// what a loss of power took of an end that was not.
    fn open_journal(
        &self,
        directory: &Path,
        tables: &[Table],
    ) -> BoxFuture<'static, Result<OpenedJournal, StoreError>>;
}

/// A store that was opened, and how its journal ended.
#[derive(Clone)]
pub struct OpenedJournal {
    /// The store.
    pub store: Arc<dyn Store>,
    /// Whether its end could not be read and was dropped. It was never synced, unless the disk lost the very last
    /// of what was: nothing here can tell, but others may know of more.
    pub is_torn: bool,
}
