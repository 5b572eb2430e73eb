//! One open RocksDB.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_store::data_files::{Extent, FILES};
use plinth_store::{
    Batch, Direction, DirectoryLock, Durability, EngineCounters, GroupCommit, Reader, ScanLimit,
    Scanned, Store, StoreError, Table,
};
use rocksdb::properties::{
    CUR_SIZE_ALL_MEM_TABLES, ESTIMATE_PENDING_COMPACTION_BYTES, TOTAL_SST_FILES_SIZE,
};
use rocksdb::{DB, DEFAULT_COLUMN_FAMILY_NAME};

use crate::compaction::Compactor;
use crate::damage::monitor::DamageMonitor;
use crate::data_files::DataFiles;
use crate::engine::{BLOB_BYTES, Engine, GARBAGE_BYTES, classify};
use crate::ffi::{self, Jobs};
use crate::files::{self, STORE_LOCK};
use crate::log_file::{self, WRITE_AHEAD_LOG};
use crate::mark::Mark;
use crate::options::Tuning;
use crate::reader::{RocksReader, Tier};
use crate::warm_up::WarmUp;
use crate::writer::Writer;

/// An open store. Dropping it writes what was queued and closes it.
pub(crate) struct RocksStore {
    // The threads end in this order. The writer and the compactor may wait for a stall that only the monitor ends.
    queue: GroupCommit,
    writer: Arc<Writer>,
    _warm_up: Option<WarmUp>,
    compactor: Compactor,
    _monitor: DamageMonitor,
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

        // The family that is always there would otherwise come with RocksDB's defaults, whose large
        // buffers it would want to see free on the disk before it recovers from a full one.
        let names: BTreeSet<Table> =
            tables.iter().copied().chain([DEFAULT_COLUMN_FAMILY_NAME]).collect();
        let tables: Vec<Table> = names.into_iter().collect();
        let families = tables.iter().map(|table| (table, tuning.family(table)));

        let (path, jobs) = (directory.display().to_string(), Arc::<Jobs>::default());
        let mut options = tuning.database().map_err(|error| classify(&path, error))?;
        ffi::listen(&mut options, Arc::clone(&jobs));
        let db = DB::open_cf_with_opts(&options, directory, families)
            .map_err(|error| classify(&path, error))?;
        let (mark, lost) = Mark::open(directory, &db)?;
        let engine = Arc::new(Engine {
            ranges: tuning.range_cache(&db, &tables),
            blobs: tuning.blobs(&tables),
            data_files: DataFiles::open(directory, tuning.open_data_files())?,
            db,
            jobs,
            tables,
            directory: path,
            reserve: tuning.reserve(),
            speed_up: tuning.speed_up(),
            failed: OnceLock::new(),
        });

        let monitor = DamageMonitor::start(Arc::clone(&engine))?;
        let compactor = Compactor::start(Arc::clone(&engine))?;
        let ingester = tuning.ingester(directory, engine.tables());
        let writer =
            Arc::new(Writer::new(Arc::clone(&engine), mark, ingester, compactor.notifier()));
        let store = RocksStore {
            queue: GroupCommit::start(Arc::clone(&writer))?,
            writer,
            _warm_up: WarmUp::start(&engine),
            compactor,
            _monitor: monitor,
            disk: RocksReader::new(Arc::clone(&engine), Tier::Disk),
            cache: RocksReader::new(Arc::clone(&engine), Tier::Cache),
            engine,
            _lock: lock,
        };
        Ok((store, lost))
    }

    fn accepts(&self, batch: &Batch) -> Result<(), StoreError> {
        self.engine.check()?;
        for changes in batch.0.chunk_by(|a, b| a.table() == b.table()) {
            if changes[0].table() != FILES {
                self.engine.table(changes[0].table())?;
            }
        }
        Ok(())
    }
}

impl Reader for RocksStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.disk.get(table, key)
    }

    fn read_extents(&self, extents: &[Extent]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.disk.read_extents(extents)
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
        self.queue.write(batch, durability)
    }

    fn data_files(&self) -> BTreeMap<u32, u64> {
        self.engine.data_files.lengths()
    }

    fn report_garbage(&self, bytes: u64) {
        if let Some(blobs) = self.engine.blobs.as_ref().filter(|_| bytes > 0) {
            blobs.report(bytes);
            self.compactor.notifier().garbage_reported();
        }
    }

    fn damage(&self) -> Option<StoreError> {
        let detail = self.engine.damage().describe()?;
        Some(StoreError::Corrupt { path: self.engine.directory.clone(), detail })
    }

    fn counters(&self) -> EngineCounters {
        let engine = &self.engine;
        let pending = |table: &Table| engine.property(table, ESTIMATE_PENDING_COMPACTION_BYTES);
        // Compactions may have found any part of the reported garbage, so the sum could count it twice.
        let garbage = (engine.blobs.as_ref())
            .map(|blobs| engine.property(blobs.table, GARBAGE_BYTES).max(blobs.reported()));
        let stored = |table: &Table| {
            engine.property(table, TOTAL_SST_FILES_SIZE)
                + engine.property(table, BLOB_BYTES)
                + engine.property(table, CUR_SIZE_ALL_MEM_TABLES)
        };
        let file_bytes: u64 = engine.data_files.lengths().values().sum();
        EngineCounters {
            stored_bytes: engine.tables().iter().map(stored).sum::<u64>() + file_bytes,
            appended_bytes: engine.data_files.appended_bytes(),
            stalled: self.writer.stalled(),
            log_bytes: self.writer.log_bytes(),
            flush_bytes: engine.jobs.flush_bytes.load(Relaxed),
            compaction_bytes: engine.jobs.compaction_bytes.load(Relaxed),
            pending_compaction_bytes: engine.tables().iter().map(pending).sum(),
            garbage_bytes: garbage.unwrap_or(0),
        }
    }
}
