//! One open RocksDB.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_store::{
    Batch, Direction, DirectoryLock, Durability, GroupCommit, Reader, ScanLimit, Scanned, Store,
    StoreError, Table,
};
use rocksdb::{DB, DEFAULT_COLUMN_FAMILY_NAME};

use crate::compaction::Compactor;
use crate::engine::{Engine, classify};
use crate::files::{self, STORE_LOCK};
use crate::log_file::{self, WRITE_AHEAD_LOG};
use crate::mark::Mark;
use crate::options::Tuning;
use crate::reader::{RocksReader, Tier};
use crate::warm_up::WarmUp;
use crate::writer::Writer;

/// How the system says that a file is missing.
const MISSING: &str = "No such file or directory";

/// An open store. Dropping it writes what was queued and closes it.
pub(crate) struct RocksStore {
    // The writer goes first, then the compactor: they end their threads, which hold the engine too.
    writer: GroupCommit,
    _warm_up: Option<WarmUp>,
    _compactor: Compactor,
    disk: RocksReader,
    cache: RocksReader,
    engine: Arc<Engine>,
    _lock: Box<dyn DirectoryLock>,
}

impl RocksStore {
    /// Opens the store in a directory. Answers as well what it has lost that was synced. Blocks.
    pub(crate) fn open(
        tuning: &Tuning,
        directory: &Path,
        tables: &[Table],
    ) -> Result<(Self, Option<String>), StoreError> {
        // RocksDB has a lock of its own, but takes it too late for what is repaired here.
        let lock = files::lock_by(directory, STORE_LOCK)?;
        // A process that was killed before its sync leaves records that only the system's memory has.
        // RocksDB reads them, and its later syncs cover newer files only.
        files::sync_files(directory, WRITE_AHEAD_LOG)?;
        log_file::repair_manifest(directory)?;
        log_file::mark_gaps(directory)?;
        let path = directory.display().to_string();
        // The family that is always there would otherwise come with RocksDB's defaults, whose large
        // buffers it would want to see free on the disk before it recovers from a full one.
        let names: BTreeSet<Table> =
            tables.iter().copied().chain([DEFAULT_COLUMN_FAMILY_NAME]).collect();
        let tables: Vec<Table> = names.into_iter().collect();
        let options = tuning.database().map_err(|error| classify(&path, error))?;
        let families = tables.iter().map(|table| (table, tuning.family(table)));
        let db = DB::open_cf_with_opts(&options, directory, families).map_err(|error| {
            match classify(&path, error) {
                // It names a file of its own that is not there.
                StoreError::Io { path, detail } if detail.contains(MISSING) => {
                    StoreError::Corrupt { path, detail }
                }
                error => error,
            }
        })?;
        let (mark, lost) = Mark::open(directory, &db)?;
        let engine = Arc::new(Engine {
            ranges: tuning.range_cache(&db, &tables),
            db,
            tables,
            directory: path,
            reserve: tuning.reserve(),
            failed: OnceLock::new(),
        });
        let compactor = Compactor::start(Arc::clone(&engine))?;
        let writer = Writer { engine: Arc::clone(&engine), mark, compactor: compactor.notifier() };
        let writer = GroupCommit::start(Arc::new(writer))?;
        let disk = RocksReader::new(Arc::clone(&engine), Tier::Disk);
        let cache = RocksReader::new(Arc::clone(&engine), Tier::Cache);
        let warm_up = WarmUp::start(&engine);
        Ok((
            RocksStore {
                writer,
                _warm_up: warm_up,
                _compactor: compactor,
                disk,
                cache,
                engine,
                _lock: lock,
            },
            lost,
        ))
    }

    fn accepts(&self, batch: &Batch) -> Result<(), StoreError> {
        self.engine.check()?;
        for changes in batch.0.chunk_by(|a, b| a.table() == b.table()) {
            self.engine.table(changes[0].table())?;
        }
        Ok(())
    }
}

impl Reader for RocksStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.disk.get(table, key)
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        self.disk.scan_part(table, from, to, direction, limit)
    }
}

impl Store for RocksStore {
    fn cache(&self) -> &dyn Reader {
        &self.cache
    }

    fn write(
        &self,
        batch: Batch,
        durability: Durability,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        if let Err(error) = self.accepts(&batch) {
            return futures::future::ready(Err(error)).boxed();
        }
        self.writer.write(batch, durability)
    }
}
