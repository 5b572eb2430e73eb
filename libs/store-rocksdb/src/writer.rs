//! How a group of batches is written: first its appends to data files, then its rows to RocksDB, and then its removals of files.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use plinth_store::data_files::{Extent, FILES, FileChange};
use plinth_store::{Batch, Change, StoreError};
use rocksdb::properties::IS_WRITE_STOPPED;
use rocksdb::{ErrorKind, WriteBatch, WriteOptions};
use tokio::time::Instant;

use crate::compaction::{Deletions, Notifier};
use crate::engine::Engine;
use crate::ingestion::Ingester;
use crate::mark::Mark;

/// How long a write waits before it is tried again while RocksDB is behind with writing out memory.
const STALL_RETRY: Duration = Duration::from_millis(1);
/// A stalled write is attempted at least after this many pauses, because only an attempt reports that a flush has failed.
const STALL_PAUSES: usize = 100;

/// The type, table and lengths of a change in RocksDB's batch take at most this many bytes.
const CHANGE_OVERHEAD: usize = 10;
/// Enough for the header of RocksDB's batch and for the mark.
const WRITE_OVERHEAD: usize = 64;

/// Writes to a store. One thread does.
pub(crate) struct Writer {
    engine: Arc<Engine>,
    mark: Mark,
    ingester: Option<Ingester>,
    compactor: Notifier,
    /// The number of flushes and compactions that had ended when the files were last measured.
    measured_at: AtomicU64,
    log_bytes: AtomicU64,
    stalled_micros: AtomicU64,
}

impl Writer {
    pub(crate) fn new(
        engine: Arc<Engine>,
        mark: Mark,
        ingester: Option<Ingester>,
        compactor: Notifier,
    ) -> Writer {
        let (measured_at, log_bytes, stalled_micros) = Default::default();
        Writer { engine, mark, ingester, compactor, measured_at, log_bytes, stalled_micros }
    }

    pub(crate) fn log_bytes(&self) -> u64 {
        self.log_bytes.load(Relaxed)
    }

    pub(crate) fn stalled(&self) -> Duration {
        Duration::from_micros(self.stalled_micros.load(Relaxed))
    }

    /// Makes appends durable.
    fn append(&self, mut appends: Vec<(Extent, &Bytes)>) -> Result<(), StoreError> {
        appends.sort_by_key(|(extent, _)| (extent.file, extent.offset));
        let unsynced = self.engine.data_files.write(&appends)?;

        // The kernel may have dropped the pages whose sync failed, and one of them can also hold earlier appends.
        let synced = unsynced.sync();
        let synced =
            synced.map_err(|error| self.engine.io(format!("cannot sync a data file: {error}")));
        synced.inspect_err(|error| self.engine.stop(error))
    }

    fn write_rows(&self, batches: &[&Batch], is_synced: bool) -> Result<(), StoreError> {
        let Some(cache) = &self.engine.ranges else { return write(self, batches, is_synced) };

        // Measuring visits every blob file, which is too slow for each write.
        let jobs = self.engine.jobs.ended.load(Relaxed);
        if self.measured_at.swap(jobs, Relaxed) != jobs {
            cache.resize(self.engine.file_sizes(cache.table()));
        }
        cache.write(batches, || write(self, batches, is_synced))
    }
}

impl plinth_store::Engine for Writer {
    fn write(&self, batches: &[&Batch], is_synced: bool) -> Result<(), StoreError> {
        let engine = &self.engine;
        let changes = || batches.iter().flat_map(|batch| &batch.0);
        let mut appends = Vec::new();
        let mut removals = Vec::new();
        for change in changes().filter_map(FileChange::of) {
            match change {
                FileChange::Append(extent, bytes) => appends.push((extent, bytes)),
                FileChange::Remove(file) => removals.push(file),
            }
        }

        // The rows count too. Otherwise each attempt on a nearly full disk could leave its appends behind.
        if !appends.is_empty() {
            engine.check()?;
            engine.check_room(
                changes().map(|it| it.size() + CHANGE_OVERHEAD).sum::<usize>() + WRITE_OVERHEAD,
            )?;
            self.append(appends)?;
        }
        if removals.is_empty() {
            return self.write_rows(batches, is_synced);
        }

        // Removals alone must work on a full disk, so they sync the earlier writes without adding one.
        if changes().count() == removals.len() {
            engine.check()?;
            engine.db().flush_wal(true).map_err(|error| engine.write_failed(error))?;
        } else {
            self.write_rows(batches, true)?;
        }

        // The rows are durable, so the write can no longer fail.
        for file in removals {
            engine.data_files.remove(file);
        }
        Ok(())
    }

    fn directory(&self) -> &str {
        &self.engine.directory
    }
}

fn write(writer: &Writer, batches: &[&Batch], is_synced: bool) -> Result<(), StoreError> {
    if let (Some(ingester), [batch]) = (&writer.ingester, batches)
        && is_synced
        && ingester.accepts(batch)
    {
        // The file must not become durable before the earlier writes. This also waits while compactions are behind.
        write_to_log(writer, &[], true)?;
        if ingester.write(&writer.engine, batch) {
            return Ok(());
        }
    }
    write_to_log(writer, batches, is_synced)
}

fn write_to_log(writer: &Writer, batches: &[&Batch], is_synced: bool) -> Result<(), StoreError> {
    let Writer { engine, mark, compactor, .. } = writer;
    let mut options = WriteOptions::default();
    options.set_sync(is_synced);
    // A write that waits inside RocksDB for memory to be written out blocks RocksDB's
    // own recovery from a full disk, and both wait for ever. So it is told not to wait, and tried again.
    options.set_no_slowdown(true);
    let number = mark.next();
    let deletions = Deletions::of(engine, batches);
    loop {
        engine.check()?;
        let mut together = merge(engine, batches)?;
        deletions.record(&mut together);
        if is_synced {
            mark.put(engine.db(), number, &mut together);
        }
        let bytes = together.size_in_bytes();
        engine.check_room(bytes)?;
        match engine.db().write_opt(together, &options) {
            Ok(()) => {
                if is_synced {
                    mark.synced(number);
                }
                writer.log_bytes.fetch_add(bytes as u64, Relaxed);
                compactor.written(deletions);
                return Ok(());
            }
            Err(error) if is_stalled(&error) => {
                let started = Instant::now();
                wait_while_stalled(engine);
                writer.stalled_micros.fetch_add(started.elapsed().as_micros() as u64, Relaxed);
            }
            Err(error) => return Err(engine.write_failed(error)),
        }
    }
}

/// Each attempt consumes its batch. Building it again every millisecond would take a core from the flush that ends the stall.
fn wait_while_stalled(engine: &Engine) {
    for _ in 0..STALL_PAUSES {
        thread::park_timeout(STALL_RETRY);
        if engine.db().property_int_value(IS_WRITE_STOPPED) != Ok(Some(1)) {
            return;
        }
    }
}

fn is_stalled(error: &rocksdb::Error) -> bool {
    error.kind() == ErrorKind::Incomplete && error.as_ref().contains("Write stall")
}

fn merge(engine: &Engine, batches: &[&Batch]) -> Result<WriteBatch, StoreError> {
    let rows = batches.iter().flat_map(|batch| &batch.0).filter(|it| it.table() != FILES);
    let sizes = rows.map(|it| it.size() + CHANGE_OVERHEAD);
    let mut together = WriteBatch::with_capacity_bytes(sizes.sum::<usize>() + WRITE_OVERHEAD);
    for changes in batches.iter().flat_map(|batch| batch.0.chunk_by(|a, b| a.table() == b.table()))
    {
        if changes[0].table() == FILES {
            continue;
        }
        let family = engine.table(changes[0].table())?;
        for change in changes {
            match change {
                Change::Put(_, key, value) => together.put_cf(family, key, value),
                Change::Delete(_, key) => together.delete_cf(family, key),
                // RocksDB takes a reversed range for an error.
                Change::DeleteRange(_, from, to) if from >= to => {}
                Change::DeleteRange(_, from, to) => together.delete_range_cf(family, from, to),
            }
        }
    }
    Ok(together)
}
