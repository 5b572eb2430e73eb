//! The compactor: a thread that flushes memtables while the store is quiet, and frees the space of deleted rows.
//!
//! RocksDB flushes a memtable when it is full, and drops deleted rows only when new files make it rewrite theirs. Without
//! further writes, the disk would stay as full as it was. The compactor therefore works in [rounds](schedule). Each
//! flushes the memtables, and then compacts the [large deleted ranges](crate::deleted_ranges). A flush is enough for single
//! deletions, because RocksDB compacts a file that has many (see `options`). It also empties the write-ahead log, which
//! then cannot be damaged and need not be replayed. The round ends with the garbage in [blob files](crate::blobs).
//!
//! A busy store skips the table with the range cache, whose compactions cost most. That table is included if a large range
//! was deleted from it, and in every tenth round. Its [runs of deletions](crate::deleted_runs) are compacted then.
//!
//! Deleted ranges in a memtable slow down their table, however small they are: RocksDB sorts them all again after each
//! new one. A table with many of them is flushed at once, even if the store is busy.
//!
//! The thread sleeps while nothing is written.

mod schedule;

use std::mem::take;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use plinth_store::data_files::FILES;
use plinth_store::{Batch, Change, StoreError, Table};
use rocksdb::WriteBatch;
use rocksdb::properties::NUM_DELETES_ACTIVE_MEM_TABLE;
use tokio::time::Instant;

use self::schedule::{Conditions, Outcome, Pending, QUIET, Scope};
use crate::blobs::reclaim::Progress;
use crate::deleted_ranges::DeletedRange;
use crate::deleted_runs::compact_if_in_run;
use crate::engine::{BLOB_BYTES, Engine};
use crate::range_cache::RangeCache;

const RANGES_PER_ROUND: usize = 1_000;

struct Shared {
    pending: Mutex<Pending>,
    changed: Condvar,
}

impl Shared {
    /// No holder of the lock can panic halfway through a change.
    fn lock(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock()
    }

    fn is_closed(&self) -> bool {
        self.lock().is_closed
    }

    fn note_garbage(&self) {
        let mut pending = self.lock();
        pending.has_garbage = true;
        if !std::mem::replace(&mut pending.is_unflushed, true) {
            self.changed.notify_one();
        }
    }
}

/// The deletions in one write.
#[derive(Default)]
pub(crate) struct Deletions {
    large_ranges: Vec<DeletedRange>,
    singles: usize,
    /// The deleted keys of the table with the range cache.
    cached_keys: Vec<Bytes>,
    /// The table of each deleted range, large or small.
    range_tables: Vec<Table>,
    /// True if the table with blob files changes. A put there may replace a value.
    has_garbage: bool,
}

impl Deletions {
    /// Examines the batches of a write, before it is made.
    pub(crate) fn of(engine: &Engine, batches: &[&Batch]) -> Deletions {
        let mut found = Deletions::default();
        let blob_table = engine.blobs.as_ref().map(|blobs| blobs.table);
        for change in batches.iter().flat_map(|batch| &batch.0) {
            found.has_garbage |= Some(change.table()) == blob_table;
            match change {
                Change::Put(..) | Change::DeleteRange(FILES, ..) => {}
                Change::Delete(table, key) => {
                    found.singles += 1;
                    found.cached_keys.extend(engine.cache_of(table).map(|_| key.clone()));
                }
                Change::DeleteRange(table, from, to) => {
                    found.range_tables.push(table);
                    let index = found.large_ranges.len() as u64;
                    let range = DeletedRange::if_large(engine, table, (from, to), index);
                    found.large_ranges.extend(range);
                }
            }
        }
        found
    }

    /// Adds the rows of the large ranges to the write.
    pub(crate) fn record(&self, write: &mut WriteBatch) {
        self.large_ranges.iter().for_each(|range| range.record(write));
    }
}

/// The writer's connection to the compactor.
pub(crate) struct Notifier(Arc<Shared>);

impl Notifier {
    pub(crate) fn garbage_reported(&self) {
        self.0.note_garbage();
    }

    pub(crate) fn written(&self, deletions: Deletions) {
        let mut pending = self.0.lock();
        pending.writes += 1;
        pending.singles += deletions.singles;
        pending.has_garbage |= deletions.has_garbage;
        deletions.cached_keys.iter().for_each(|key| pending.deleted_keys.add(key));
        pending.has_ranges |= !deletions.large_ranges.is_empty();
        for table in deletions.range_tables {
            *pending.range_counts.entry(table).or_default() += 1;
        }
        let was_unflushed = std::mem::replace(&mut pending.is_unflushed, true);
        if !was_unflushed || pending.crowded_table().is_some() {
            self.0.changed.notify_one();
        }
    }
}

/// Dropping this stops the thread, and cancels its compaction.
pub(crate) struct Compactor {
    shared: Arc<Shared>,
    engine: Arc<Engine>,
    thread: Option<JoinHandle<()>>,
}

impl Compactor {
    /// Starts with the work that the previous process has left.
    pub(crate) fn start(engine: Arc<Engine>) -> Result<Self, StoreError> {
        let pending = Pending {
            has_ranges: !DeletedRange::read(&engine, 1).is_empty(),
            has_garbage: engine.blobs.iter().any(|it| engine.property(it.table, BLOB_BYTES) > 0),
            singles: replayed_deletions(&engine),
            is_unflushed: true,
            ..Pending::default()
        };
        let shared = Arc::new(Shared { pending: Mutex::new(pending), changed: Condvar::new() });
        let (its, engines) = (Arc::clone(&shared), Arc::clone(&engine));
        let thread = thread::Builder::new()
            .name("store-compactor".to_owned())
            .spawn(move || run(&its, &engines));
        let thread = thread
            .map_err(|error| engine.io(format!("its compactor can't be started: {error}")))?;
        Ok(Compactor { shared, engine, thread: Some(thread) })
    }

    pub(crate) fn notifier(&self) -> Notifier {
        Notifier(Arc::clone(&self.shared))
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        self.shared.changed.notify_one();
        // The writer has stopped. If this flush fails, its rows are still in the write-ahead log.
        if self.engine.check().is_ok()
            && let Err(error) = flush(&self.engine, None)
        {
            tracing::warn!(%error, "memory is not written out: the next opening reads the log");
        }
        self.engine.db().cancel_all_background_work(true);
        if let Some(thread) = self.thread.take() {
            // A panic there has been reported by the hook.
            let _ = thread.join();
        }
    }
}

/// Counts the deletions that the write-ahead log has put back into the memtables.
fn replayed_deletions(engine: &Engine) -> usize {
    let families = engine.tables().iter().filter_map(|table| engine.db().cf_handle(table));
    let counts = families.filter_map(|family| {
        engine.db().property_int_value_cf(family, NUM_DELETES_ACTIVE_MEM_TABLE).ok().flatten()
    });
    usize::try_from(counts.sum::<u64>()).unwrap_or(usize::MAX)
}

fn run(shared: &Shared, engine: &Engine) {
    let (mut is_first, mut previous) = (true, None);
    while let Some(scope) = await_round(shared, engine, take(&mut is_first), previous) {
        let (started, has_deletions) = (Instant::now(), shared.lock().has_many_deletions());
        let has_failed_compaction = run_round(shared, engine, scope);
        if has_deletions || has_failed_compaction {
            let outcome = Outcome { duration: elapsed(engine, started), has_failed_compaction };
            previous = Some((outcome, Instant::now()));
        }
    }
}

/// Returns the time since `start` as the schedule counts it.
fn elapsed(engine: &Engine, start: Instant) -> Duration {
    start.elapsed() * engine.speed_up
}

/// Waits until a round is due. Returns `None` once the store is closed.
fn await_round(
    shared: &Shared,
    engine: &Engine,
    is_first: bool,
    previous: Option<(Outcome, Instant)>,
) -> Option<Scope> {
    shared.changed.wait_while(&mut shared.lock(), |it| !it.is_unflushed && !it.is_closed);
    let (started, mut writes) = (Instant::now(), shared.lock().writes);
    let mut quiet_since = started;
    loop {
        let is_calm = |it: &mut Pending| !it.is_closed && it.crowded_table().is_none();
        let mut pending = shared.lock();
        shared.changed.wait_while_for(&mut pending, is_calm, QUIET / engine.speed_up);
        if pending.is_closed {
            return None;
        }
        if pending.writes != writes {
            (writes, quiet_since) = (pending.writes, Instant::now());
        }
        drop(pending);
        flush_crowded_table(shared, engine);
        let conditions = Conditions {
            quiet_for: elapsed(engine, quiet_since),
            is_short_of_space: engine.is_short_of_space(),
            waited: elapsed(engine, started),
            is_first,
            previous: previous.map(|(outcome, ended)| (outcome, elapsed(engine, ended))),
        };
        if let Some(scope) = shared.lock().due(conditions) {
            return Some(scope);
        }
    }
}

/// Returns true if a compaction has failed.
fn run_round(shared: &Shared, engine: &Engine, scope: Scope) -> bool {
    // Cleared before the rows are read, so that a range which is recorded meanwhile sets it again.
    shared.lock().has_ranges = false;
    let ranges = DeletedRange::read(engine, RANGES_PER_ROUND);
    let cached = engine.ranges.as_ref().map(RangeCache::table);
    let is_of_cached = |range: &DeletedRange| Some(range.table.as_str()) == cached;
    let scope = if ranges.iter().any(is_of_cached) { Scope::AllTables } else { scope };
    let round = {
        let mut pending = shared.lock();
        pending.has_ranges |= ranges.len() == RANGES_PER_ROUND;
        pending.take(cached, scope)
    };

    let errors = engine.background_errors();
    if let Err(error) = flush(engine, round.skipped) {
        tracing::warn!(%error, "memory can't be written out now, so what was deleted keeps its room");
        shared.lock().restore(round, !ranges.is_empty());
        return false;
    }
    // A round can take minutes, which a crowded table must not wait for.
    let goes_on = || {
        flush_crowded_table(shared, engine);
        !shared.is_closed()
    };
    // A failure does not end the round, because other compactions may free the space that this one needs.
    let mut has_failed = false;
    for range in ranges.iter().take_while(|_| goes_on()) {
        has_failed |= !range.compact(engine, errors, || shared.is_closed());
    }
    if let Some(table) = cached
        && let Ok(family) = engine.table(table)
    {
        let goes_on = || goes_on() && !engine.damage().affects(table);
        for key in round.deleted_keys.keys().iter().take_while(|_| goes_on()) {
            compact_if_in_run(engine.db(), family, key);
        }
    }
    if let Some(blobs) = engine.blobs.as_ref().filter(|_| goes_on()) {
        let progress = blobs.reclaim(engine, errors, goes_on);
        if progress != Progress::Complete {
            shared.note_garbage();
        }
        has_failed |= progress == Progress::Failed;
    }

    if has_failed {
        shared.lock().restore(round, true);
    }
    has_failed
}

fn flush_crowded_table(shared: &Shared, engine: &Engine) {
    let mut pending = shared.lock();
    let Some(table) = pending.crowded_table() else { return };
    pending.range_counts.remove(table);
    drop(pending);
    // A failure, as on a full disk, only leaves the table slow until the next attempt.
    let _ = engine.table(table).map(|family| engine.db().flush_cf(family));
}

/// Flushes all tables but `skipped`. A write-ahead log is kept until every table with rows in it has been flushed.
fn flush(engine: &Engine, skipped: Option<Table>) -> Result<(), rocksdb::Error> {
    let tables = engine.tables().iter().filter(|table| Some(**table) != skipped);
    let families = tables.filter_map(|table| engine.db().cf_handle(table));
    families.into_iter().try_for_each(|family| engine.db().flush_cf(family))
}
