//! Writes memory out while the store is quiet, and gives the room of what was deleted back to the disk.
//!
//! RocksDB writes memory out once it is full, and drops deleted rows when it rewrites the files that they are
//! in, which it does for the sake of new ones. Where none come, the disk would stay as full as it was. So a
//! thread waits until the store has been quiet for a moment, writes out what is in memory, and has the
//! ranges compacted that were deleted. Single deletions need no more than the writing out: a file with many
//! of them is compacted by RocksDB itself (see `options`). Nor is anything left then in the write-ahead log
//! that could be damaged, or had to be read when the store is opened.
//!
//! A busy store with pending deletions does this once a minute, but skips the table with the range cache, whose
//! compactions cost most. That table is included if a large range was deleted from it, and in every tenth round. Its
//! [runs of deletions](crate::deleted_runs) are compacted whenever it is included.
//!
//! Deleted ranges that are still in memory slow down their table, however small they are: after each new one RocksDB sorts
//! them all again. So a table with many of them is written out at once, even if the store is busy.
//!
//! Large ranges are noted on disk with their deletion, for the next life of the process. A store to which
//! nothing is written costs nothing.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use plinth_store::{Batch, Change, StoreError, Table, record};
use rocksdb::properties::NUM_DELETES_ACTIVE_MEM_TABLE;
use rocksdb::{
    DEFAULT_COLUMN_FAMILY_NAME, Direction, IteratorMode, ReadOptions, WriteBatch, WriteOptions,
};

use crate::deleted_runs::{DeletedKeys, compact_if_in_run};
use crate::engine::Engine;
use crate::range_cache::RangeCache;

/// A range of fewer bytes is left to RocksDB.
const LARGE: usize = 1 << 20;
/// So many single deletions are worth to be written out.
const MANY: usize = 1_000;
/// A table is written out after this many deletions of ranges.
const MANY_RANGES: usize = 128;
/// Ranges that wait at most. Beyond them RocksDB goes its own pace.
const RANGES: usize = 1_000;
/// How often it is looked whether the store is quiet.
const LOOK: Duration = Duration::from_secs(5);
/// For so long deletions wait for that, and so long it is until memory is written out again without any: a
/// write now and then must not make for many small files.
const PAUSE: Duration = Duration::from_secs(60);
/// A busy store compacts runs of deletions after this many pauses.
const RUN_PAUSES: u32 = 10;
/// What the rows of ranges begin with, in the table that is this crate's own.
const ROWS: &[u8] = b"deleted/";
const FORMAT: u8 = 1;

/// A range that was deleted: its table, and its bounds.
type Deleted = (String, Vec<u8>, Vec<u8>);

#[derive(Default)]
struct Pending {
    /// With the keys of their rows.
    ranges: Vec<(Vec<u8>, Deleted)>,
    singles: usize,
    /// The single deletions in the table with the range cache.
    deleted_keys: DeletedKeys,
    /// The consecutive rounds that have left `deleted_keys` for later.
    postponed: u32,
    /// The deletions of ranges in each table since this thread last wrote it out.
    range_counts: BTreeMap<Table, usize>,
    /// Writes so far.
    writes: u64,
    /// Whether memory holds anything.
    unwritten: bool,
    closed: bool,
}

impl Pending {
    /// Returns a table that has too many deleted ranges in memory.
    fn crowded_table(&self) -> Option<Table> {
        self.range_counts.iter().find(|(_, count)| **count >= MANY_RANGES).map(|(table, _)| *table)
    }

    /// Whether much room is to be won.
    fn is_worth_it(&self) -> bool {
        !self.ranges.is_empty() || self.singles.max(self.deleted_keys.count()) >= MANY
    }

    /// Takes the work that is due. Unless `is_urgent`, that may exclude the `cached` table.
    fn take(&mut self, cached: Option<Table>, is_urgent: bool) -> Round {
        let has_range = self.ranges.iter().any(|(_, (table, ..))| Some(table.as_str()) == cached);
        let is_complete = is_urgent || has_range || self.postponed + 1 >= RUN_PAUSES;
        let skipped = cached.filter(|_| !is_complete);
        self.postponed = if skipped.is_some() { self.postponed + 1 } else { 0 };
        self.unwritten = skipped.is_some();
        self.range_counts.retain(|table, _| Some(*table) == skipped);
        Round {
            skipped,
            ranges: take(&mut self.ranges),
            singles: take(&mut self.singles),
            deleted_keys: if is_complete {
                take(&mut self.deleted_keys)
            } else {
                DeletedKeys::default()
            },
        }
    }
}

/// The work of one round of the thread.
struct Round {
    /// A table that stays in memory.
    skipped: Option<Table>,
    ranges: Vec<(Vec<u8>, Deleted)>,
    singles: usize,
    deleted_keys: DeletedKeys,
}

#[derive(Default)]
struct Shared {
    pending: Mutex<Pending>,
    changed: Condvar,
}

impl Shared {
    /// Nothing that holds it can panic half-way through a change of it.
    fn lock(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for as long as something holds, and at most for so long.
    fn wait<'a>(
        &self,
        pending: MutexGuard<'a, Pending>,
        most: Duration,
        holds: impl FnMut(&mut Pending) -> bool,
    ) -> MutexGuard<'a, Pending> {
        let waited = self.changed.wait_timeout_while(pending, most, holds);
        waited.unwrap_or_else(PoisonError::into_inner).0
    }
}

/// What the writer tells of deletions.
#[derive(Clone)]
pub(crate) struct Deletions(Arc<Shared>);

impl Deletions {
    /// Adds the rows of large ranges to a group that is about to be written. `number` is its own.
    pub(crate) fn note(
        &self,
        engine: &Engine,
        batches: &[&Batch],
        number: u64,
        together: &mut WriteBatch,
    ) -> Noted {
        let mut noted = Noted::default();
        for change in batches.iter().flat_map(|batch| &batch.0) {
            match change {
                Change::Put(..) => {}
                Change::Delete(table, key) => {
                    noted.singles += 1;
                    noted.cached_keys.extend(engine.cache_of(table).map(|_| key.clone()));
                }
                Change::DeleteRange(table, from, to) => {
                    noted.tables.push(table);
                    if from >= to || !is_large(engine, table, from, to) {
                        continue;
                    }
                    let deleted = ((*table).to_owned(), from.to_vec(), to.to_vec());
                    let index = noted.ranges.len() as u64;
                    let row = [ROWS, &number.to_be_bytes(), &index.to_be_bytes()].concat();
                    if let Ok(value) = record::seal(FORMAT, &deleted)
                        && let Some(own) = engine.db().cf_handle(DEFAULT_COLUMN_FAMILY_NAME)
                    {
                        together.put_cf(own, &row, value);
                        noted.ranges.push((row, deleted));
                    }
                }
            }
        }
        noted
    }

    /// The group is written.
    pub(crate) fn written(&self, noted: Noted) {
        let mut pending = self.0.lock();
        pending.writes += 1;
        pending.singles += noted.singles;
        noted.cached_keys.iter().for_each(|key| pending.deleted_keys.add(key));
        pending.ranges.extend(noted.ranges);
        pending.ranges.truncate(RANGES);
        for table in noted.tables {
            *pending.range_counts.entry(table).or_default() += 1;
        }
        if !std::mem::replace(&mut pending.unwritten, true) || pending.crowded_table().is_some() {
            self.0.changed.notify_one();
        }
    }
}

/// What a group deletes.
#[derive(Default)]
pub(crate) struct Noted {
    ranges: Vec<(Vec<u8>, Deleted)>,
    singles: usize,
    /// The deleted keys of the table with the range cache.
    cached_keys: Vec<Bytes>,
    /// The table of each deleted range, large or small.
    tables: Vec<Table>,
}

/// Reads as much of a range as it takes to know.
fn is_large(engine: &Engine, table: &str, from: &[u8], to: &[u8]) -> bool {
    let Some(family) = engine.db().cf_handle(table) else { return false };
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(from);
    options.set_iterate_upper_bound(to);
    options.fill_cache(false);
    let mut cursor = engine.db().raw_iterator_cf_opt(family, options);
    cursor.seek_to_first();
    let mut size = 0;
    while let Some((key, value)) = cursor.item() {
        size += key.len() + value.len();
        if size >= LARGE {
            return true;
        }
        cursor.next();
    }
    false
}

/// The thread. Dropping this ends it, and whatever it is doing.
pub(crate) struct Compactor {
    shared: Arc<Shared>,
    engine: Arc<Engine>,
    thread: Option<JoinHandle<()>>,
}

impl Compactor {
    /// Starts with what the process before has left to be done.
    pub(crate) fn start(engine: Arc<Engine>) -> Result<Self, StoreError> {
        let (ranges, singles) = (read(&engine), singles(&engine));
        // What the log has brought back is in memory.
        let pending = Pending { ranges, singles, unwritten: true, ..Pending::default() };
        let shared = Arc::new(Shared { pending: Mutex::new(pending), ..Shared::default() });
        let (its, engines) = (Arc::clone(&shared), Arc::clone(&engine));
        let thread = thread::Builder::new()
            .name("store-compactor".to_owned())
            .spawn(move || run(&its, &engines));
        let thread = thread
            .map_err(|error| engine.io(format!("its compactor can't be started: {error}")))?;
        Ok(Compactor { shared, engine, thread: Some(thread) })
    }

    pub(crate) fn deletions(&self) -> Deletions {
        Deletions(Arc::clone(&self.shared))
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.shared.lock().closed = true;
        self.shared.changed.notify_one();
        // Nothing more is written by now, and what was is in the log where there is no room.
        if self.engine.check().is_ok()
            && let Err(error) = write_out(&self.engine, None)
        {
            tracing::warn!(%error, "memory is not written out: the next opening reads the log");
        }
        // A compaction that is under way may last for long.
        self.engine.db().cancel_all_background_work(true);
        if let Some(thread) = self.thread.take() {
            // A panic there has been reported by the hook.
            let _ = thread.join();
        }
    }
}

/// Ranges whose rows are there.
fn read(engine: &Engine) -> Vec<(Vec<u8>, Deleted)> {
    let rows = engine.db().iterator(IteratorMode::From(ROWS, Direction::Forward));
    let rows = rows.map_while(Result::ok).take_while(|(row, _)| row.starts_with(ROWS));
    let ranges =
        rows.filter_map(|(row, value)| Some((row.into(), record::open(FORMAT, &value).ok()?)));
    ranges.take(RANGES).collect()
}

/// Deletions in memory, where the log has brought them back.
fn singles(engine: &Engine) -> usize {
    let families = engine.tables().iter().filter_map(|table| engine.db().cf_handle(table));
    let counts = families.filter_map(|family| {
        engine.db().property_int_value_cf(family, NUM_DELETES_ACTIVE_MEM_TABLE).ok().flatten()
    });
    usize::try_from(counts.sum::<u64>()).unwrap_or(usize::MAX)
}

/// Waits until the store is quiet, or deletions have waited for that for long. None once it is closed.
fn next(shared: &Shared, engine: &Engine, mut pause: Duration) -> Option<Round> {
    let mut pending = shared.lock();
    while !pending.unwritten && !pending.closed {
        pending = shared.changed.wait(pending).unwrap_or_else(PoisonError::into_inner);
    }
    let mut waited = Duration::ZERO;
    while !pending.closed {
        let writes = pending.writes;
        pending = shared.wait(pending, LOOK, |it| !it.closed && it.crowded_table().is_none());
        let is_quiet = pending.writes == writes && pending.crowded_table().is_none();
        if let Some(table) = pending.crowded_table() {
            pending.range_counts.remove(table);
            drop(pending);
            // A failure, as on a full disk, only leaves the table slow until the next attempt.
            let _ = engine.table(table).map(|family| engine.db().flush_cf(family));
            pending = shared.lock();
        }
        (waited, pause) = (waited + LOOK, pause.saturating_sub(LOOK));
        let (is_urgent, is_overdue) = match pending.is_worth_it() {
            true => (is_quiet || engine.is_short_of_space(), waited >= PAUSE),
            false => (is_quiet && pause.is_zero(), false),
        };
        if (is_urgent || is_overdue) && !pending.closed {
            return Some(pending.take(engine.ranges.as_ref().map(RangeCache::table), is_urgent));
        }
    }
    None
}

fn run(shared: &Shared, engine: &Engine) {
    let mut pause = Duration::ZERO;
    while let Some(round) = next(shared, engine, pause) {
        pause = PAUSE;
        if let Err(error) = write_out(engine, round.skipped) {
            // There is no room now, or the store has failed. It is tried again.
            tracing::warn!(%error, "memory can't be written out now, so what was deleted keeps its room");
            let mut since = shared.lock();
            since.unwritten = true;
            since.singles += round.singles;
            since.ranges.extend(round.ranges);
            if round.deleted_keys.count() > since.deleted_keys.count() {
                since.deleted_keys = round.deleted_keys;
            }
            continue;
        }
        for (row, (table, from, to)) in round.ranges {
            if shared.lock().closed {
                return;
            }
            if let Some(family) = engine.db().cf_handle(&table) {
                engine.db().compact_range_cf(family, Some(from), Some(to));
            }
            forget(engine, &row);
        }
        let cached = engine.ranges.as_ref().and_then(|it| engine.db().cf_handle(it.table()));
        let Some(family) = cached.filter(|_| round.deleted_keys.count() >= MANY) else { continue };
        for key in round.deleted_keys.keys().iter().take_while(|_| !shared.lock().closed) {
            compact_if_in_run(engine.db(), family, key);
        }
    }
}

/// Writes out all tables but `skipped`. A write-ahead log is kept until every table with rows in it has been written out.
fn write_out(engine: &Engine, skipped: Option<Table>) -> Result<(), rocksdb::Error> {
    let tables = engine.tables().iter().filter(|table| Some(**table) != skipped);
    let families = tables.filter_map(|table| engine.db().cf_handle(table));
    families.into_iter().try_for_each(|family| engine.db().flush_cf(family))
}

/// A row that stays has the range compacted once more in another life, which costs little.
fn forget(engine: &Engine, row: &[u8]) {
    if engine.check_room(row.len()).is_err() {
        return;
    }
    let mut options = WriteOptions::default();
    // See `writer`: a write that waits inside RocksDB blocks its recovery from a full disk.
    options.set_no_slowdown(true);
    if let Some(own) = engine.db().cf_handle(DEFAULT_COLUMN_FAMILY_NAME) {
        let _ = engine.db().delete_cf_opt(own, row, &options);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_store_postpones_the_cached_table_for_a_bounded_time() {
        let mut pending = Pending::default();
        (0..MANY).for_each(|_| pending.deleted_keys.add(b"key"));
        pending.range_counts.extend([("cached", 3), ("other", 4)]);
        for _ in 1..RUN_PAUSES {
            let round = pending.take(Some("cached"), false);
            assert_eq!((round.skipped, round.deleted_keys.count()), (Some("cached"), 0));
            assert!(pending.is_worth_it() && pending.unwritten);
            assert_eq!(pending.range_counts, [("cached", 3)].into());
        }
        let round = pending.take(Some("cached"), false);
        assert_eq!((round.skipped, round.deleted_keys.count()), (None, MANY));
        assert!(!pending.is_worth_it() && !pending.unwritten);

        assert_eq!(pending.take(Some("cached"), true).skipped, None);
        pending.ranges.push((Vec::new(), ("cached".to_owned(), Vec::new(), Vec::new())));
        assert_eq!(pending.take(Some("cached"), false).skipped, None);
    }
}
