//! How a group of batches is written to RocksDB.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use plinth_store::{Batch, Change, StoreError};
use rocksdb::properties::IS_WRITE_STOPPED;
use rocksdb::{ErrorKind, WriteBatch, WriteOptions};

use crate::compaction::{Deletions, Notifier};
use crate::engine::Engine;
use crate::mark::Mark;

/// How long a write waits before it is tried again while RocksDB is behind with writing out memory.
const STALL_RETRY: Duration = Duration::from_millis(1);
/// A stalled write is attempted at least after this many pauses, because only an attempt reports that a flush has failed.
const STALL_PAUSES: usize = 100;

/// Writes to a store. One thread does.
pub(crate) struct Writer {
    pub(crate) engine: Arc<Engine>,
    pub(crate) mark: Mark,
    pub(crate) compactor: Notifier,
}

impl plinth_store::Engine for Writer {
    fn write(&self, batches: &[&Batch], is_synced: bool) -> Result<(), StoreError> {
        let Some(cache) = &self.engine.ranges else { return write(self, batches, is_synced) };
        cache.resize(self.engine.file_sizes(cache.table()));
        cache.write(batches, || write(self, batches, is_synced))
    }

    fn directory(&self) -> &str {
        &self.engine.directory
    }
}

fn write(writer: &Writer, batches: &[&Batch], is_synced: bool) -> Result<(), StoreError> {
    let Writer { engine, mark, compactor } = writer;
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
        engine.check_room(together.size_in_bytes())?;
        match engine.db().write_opt(together, &options) {
            Ok(()) => {
                if is_synced {
                    mark.synced(number);
                }
                compactor.written(deletions);
                return Ok(());
            }
            Err(error) if is_stalled(&error) => wait_while_stalled(engine),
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
    let mut together = WriteBatch::default();
    for changes in batches.iter().flat_map(|batch| batch.0.chunk_by(|a, b| a.table() == b.table()))
    {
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
