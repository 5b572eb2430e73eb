//! The RocksDB handle that readers, the writer and the compactor share, and its errors.

use std::sync::{Arc, OnceLock};

use plinth_store::{StoreError, Table};
use rocksdb::properties::{BACKGROUND_ERRORS, CUR_SIZE_ALL_MEM_TABLES, LIVE_SST_FILES_SIZE};
use rocksdb::{CStrLike, ColumnFamily, DB, ErrorKind};

use crate::blobs::Blobs;
use crate::damage::{Damage, is_missing_file};
use crate::data_files::DataFiles;
use crate::ffi::Jobs;
use crate::memory::FileSizes;
use crate::range_cache::RangeCache;

/// The property for the size of a table's blob files, including their garbage.
pub(crate) const BLOB_BYTES: &str = "rocksdb.live-blob-file-size";
/// The property for the garbage that compactions have found in them.
pub(crate) const GARBAGE_BYTES: &str = "rocksdb.live-blob-file-garbage-size";

/// RocksDB and whether it can still be trusted. Shared by the store and its writer.
pub(crate) struct Engine {
    pub(crate) db: DB,
    pub(crate) ranges: Option<RangeCache>,
    pub(crate) blobs: Option<Blobs>,
    pub(crate) data_files: DataFiles,
    pub(crate) jobs: Arc<Jobs>,
    pub(crate) tables: Vec<Table>,
    pub(crate) directory: String,
    /// The maximum bytes that must stay free after a write.
    pub(crate) reserve: u64,
    /// Divides the waiting times of background work.
    pub(crate) speed_up: u32,
    pub(crate) failed: OnceLock<StoreError>,
}

impl Engine {
    pub(crate) fn db(&self) -> &DB {
        &self.db
    }

    /// Every table, this crate's own among them.
    pub(crate) fn tables(&self) -> &[Table] {
        &self.tables
    }

    pub(crate) fn table(&self, table: Table) -> Result<&ColumnFamily, StoreError> {
        self.db.cf_handle(table).ok_or_else(|| {
            self.io(format!("table {table} was not declared when the store was opened"))
        })
    }

    /// Returns the range cache if it is for this table.
    pub(crate) fn cache_of(&self, table: Table) -> Option<&RangeCache> {
        self.ranges.as_ref().filter(|cache| cache.table() == table)
    }

    pub(crate) fn damage(&self) -> &Damage {
        &self.jobs.damage
    }

    pub(crate) fn property(&self, table: Table, name: impl CStrLike) -> u64 {
        property(&self.db, table, name)
    }

    pub(crate) fn file_sizes(&self, cached: Table) -> FileSizes {
        file_sizes(&self.db, &self.tables, cached)
    }

    /// Refuses everything after a write or a sync has failed: what the operating system still
    /// holds of it, and will write or not, can't be known.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        self.failed.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Returns the number of flushes and compactions that have failed.
    pub(crate) fn background_errors(&self) -> u64 {
        self.db.property_int_value(BACKGROUND_ERRORS).ok().flatten().unwrap_or(0)
    }

    fn free_bytes(&self) -> Option<u64> {
        let disk = rustix::fs::statvfs(&self.directory).ok()?;
        Some(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// Returns the bytes that can be used before writes may be refused.
    pub(crate) fn spare_bytes(&self) -> u64 {
        self.free_bytes().unwrap_or(u64::MAX).saturating_sub(self.reserve)
    }

    /// Returns true if the disk is close to the point at which the cluster refuses commits.
    pub(crate) fn is_short_of_space(&self) -> bool {
        rustix::fs::statvfs(&self.directory).is_ok_and(|disk| {
            let [free, total] =
                [disk.f_bavail, disk.f_blocks].map(|it| it.saturating_mul(disk.f_frsize));
            free < (total / 4).clamp(192 << 20, 6 << 30)
        })
    }

    /// Refuses a write that might fill the disk. After a failed write to its write-ahead log, RocksDB accepts no more
    /// until the store is opened again.
    pub(crate) fn check_room(&self, bytes: usize) -> Result<(), StoreError> {
        let Some(free) = self.free_bytes() else { return Ok(()) };
        if free >= self.reserve + bytes as u64 {
            return Ok(());
        }

        // Only a write can free the disk, so keep no more than the memtables need to be written out,
        // twice over. The compactor empties them once the store is quiet.
        let unflushed = |table: &Table| self.property(table, CUR_SIZE_ALL_MEM_TABLES);
        let unflushed_bytes: u64 = self.tables.iter().map(unflushed).sum();
        if free < self.reserve / 32 + 2 * unflushed_bytes + bytes as u64 {
            return Err(StoreError::Full { path: self.directory.clone() });
        }
        Ok(())
    }

    /// Notes that a write failed. Where the disk was too full to write memory out, that is no such failure: RocksDB
    /// does it again by itself soon after there is space.
    pub(crate) fn write_failed(&self, error: rocksdb::Error) -> StoreError {
        // The file's name stands before a colon: a directory may be called so too.
        let is_of_log = error.as_ref().contains(".log:");
        let error = self.error(error);
        if is_of_log || !matches!(error, StoreError::Full { .. }) {
            self.stop(&error);
        }
        error
    }

    /// Refuses everything until the store is opened again.
    pub(crate) fn stop(&self, error: &StoreError) {
        tracing::error!(%error, "a write failed: the store accepts nothing more until it is opened again");
        let detail = format!("stopped after a failed write: {error}");
        // The first failure is the one that is remembered.
        let _ = self.failed.set(self.io(detail));
    }

    pub(crate) fn io(&self, detail: String) -> StoreError {
        StoreError::Io { path: self.directory.clone(), detail }
    }

    pub(crate) fn error(&self, error: rocksdb::Error) -> StoreError {
        classify(&self.directory, error)
    }
}

/// Returns a figure of a table, or 0 if RocksDB does not report it.
fn property(db: &DB, table: Table, name: impl CStrLike) -> u64 {
    db.cf_handle(table).and_then(|it| db.property_int_value_cf(it, name).ok()?).unwrap_or(0)
}

/// Measures a store's table files and blob files.
pub(crate) fn file_sizes(db: &DB, tables: &[Table], cached: Table) -> FileSizes {
    let size =
        |table: &Table| property(db, table, LIVE_SST_FILES_SIZE) + property(db, table, BLOB_BYTES);
    let others = tables.iter().filter(|table| **table != cached).map(size).sum();
    FileSizes { cached: size(&cached), others }
}

/// RocksDB's C interface gives a kind and a text; where the kind is not enough, the text has to do.
pub(crate) fn classify(path: &str, error: rocksdb::Error) -> StoreError {
    let path = path.to_owned();
    let kind = error.kind();
    let detail = error.into_string();
    match kind {
        ErrorKind::Corruption => StoreError::Corrupt { path, detail },
        _ if is_missing_file(&detail) => StoreError::Corrupt { path, detail },
        // Incomplete: it is told so as well when the error was there before the write.
        ErrorKind::IOError | ErrorKind::Incomplete
            if detail.contains("No space left on device")
                || detail.contains("Disk quota exceeded") =>
        {
            StoreError::Full { path }
        }
        ErrorKind::IOError
            if detail.contains("lock hold by current process")
                || detail.contains("While lock file") =>
        {
            StoreError::Locked { path }
        }
        _ => StoreError::Io { path, detail },
    }
}
