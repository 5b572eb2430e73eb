//! A write-through cache of one table's rows, in key order.
//!
//! A lookup in RocksDB searches memtables, filters, indexes and a block, even if all of them are cached, and every
//! compaction replaces the cached blocks. This cache holds *pages* instead, each with all rows of a range of keys. It
//! answers lookups, including those of absent keys, and scans. Writes update it, so it stays warm.
//!
//! The cache never differs from the store:
//!
//! - A write changes its pages first, and marks them with its number. Reads bypass these pages until the write has ended,
//!   so they see a batch when RocksDB does. If the write fails, the pages are discarded.
//! - The result of a read that overlaps a write is not admitted, because it may be from before that write.
//!
//! A single row is admitted when it misses for the second time within a while. In a store that is much larger than the
//! cache, most rows are read only once, and to admit and evict them would cost more than the cache saves. For the same
//! reason, a full cache admits only some scans, and keeps out a bulk load that does not fit.

mod packed;
mod pages;
mod start;
#[cfg(test)]
mod tests;

use std::hash::BuildHasher as _;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use foldhash::quality::RandomState;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use plinth_store::{Batch, Change, Direction, ScanLimit, Scanned, StoreError, Table};

pub(crate) use self::pages::Bounds;
use self::pages::{Edit, Overlap, Pages, is_cacheable};
use crate::memory::{FileSizes, Share};

/// A full cache admits one scan in this many.
const SCAN_ADMISSION: u64 = 8;
/// One miss is remembered for this many bytes of capacity.
const BYTES_PER_MISS: usize = 2 << 10;
/// The pages of a range that are removed at a time.
const PAGES_PER_LOCK: usize = 64;

/// Ascending puts of this size are a bulk load, if the cache has next to nothing between their keys.
const BULK_BYTES: usize = 256 << 10;
/// A bulk load overlaps at most this many pages: one at each end, and one for the absence of its keys.
const BULK_PAGES: usize = 3;

/// The number of ascending changes of one page from which it is cheaper to rebuild the page than to shift its rows for each.
const MIN_MERGED_CHANGES: usize = 24;
/// The maximum changes of one such merge, for which readers wait.
const MAX_MERGED_CHANGES: usize = 512;

/// The number of writes that had ended when a read of the store began.
#[derive(Clone, Copy)]
pub(crate) struct Ticket(u64);

/// Decides which results of reads are worth caching.
struct Admission {
    /// A part of the hash of each key that missed lately, at an index that the rest of the hash selects.
    missed: Vec<u16>,
    hasher: RandomState,
    scans: u64,
}

impl Admission {
    /// Records a miss. Returns true if the same key has probably missed before.
    fn admits_row(&mut self, key: &[u8]) -> bool {
        let hash = self.hasher.hash_one(key);
        // An unused slot holds 0.
        let (index, mark) = ((hash >> 16) as usize % self.missed.len(), hash as u16 | 1);
        std::mem::replace(&mut self.missed[index], mark) == mark
    }

    fn admits_scan(&mut self, is_full: bool) -> bool {
        self.scans += 1;
        !is_full || self.scans.is_multiple_of(SCAN_ADMISSION)
    }
}

/// No two of its locks are held together. After a panic, some pages may be missing or stay hidden, but none is wrong.
pub(crate) struct RangeCache {
    table: Table,
    pages: RwLock<Pages>,
    admission: Mutex<Admission>,
    share: Mutex<Share>,
    writes_begun: AtomicU64,
    writes_ended: AtomicU64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// Returns the first key after a key.
pub(crate) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns the key and new value of a change, unless it is that of a range or of a large row.
fn cacheable_edit(change: &Change) -> Option<Edit<'_>> {
    match change {
        Change::Put(_, key, value) if is_cacheable(key, value) => Some((key, Some(value))),
        Change::Delete(_, key) => Some((key, None)),
        Change::Put(..) | Change::DeleteRange(..) => None,
    }
}

impl RangeCache {
    pub(crate) fn new(table: Table, share: Share) -> RangeCache {
        let missed = vec![0; share.capacity() / BYTES_PER_MISS + 1];
        RangeCache {
            table,
            pages: RwLock::default(),
            admission: Mutex::new(Admission { missed, hasher: RandomState::default(), scans: 0 }),
            share: Mutex::new(share),
            writes_begun: AtomicU64::new(0),
            writes_ended: AtomicU64::new(0),
        }
    }

    pub(crate) fn table(&self) -> Table {
        self.table
    }

    fn pages(&self) -> RwLockReadGuard<'_, Pages> {
        self.pages.read()
    }

    pub(crate) fn capacity(&self) -> usize {
        lock(&self.share).capacity()
    }

    pub(crate) fn is_full(&self) -> bool {
        let capacity = self.capacity();
        self.pages().bytes() >= capacity - capacity / 256
    }

    /// Adapts the capacity to the size of the store's files.
    pub(crate) fn resize(&self, files: FileSizes) {
        lock(&self.share).resize(files);
        self.trim();
    }

    /// Evicts pages down to the capacity, which the last admission may have exceeded, and leaves the unused memory to the block cache.
    fn trim(&self) {
        let capacity = self.capacity();
        while self.pages().bytes() > capacity {
            self.pages.write().evict();
        }
        let bytes = self.pages().bytes();
        lock(&self.share).set_used(bytes);
    }

    /// Returns a key's value, by `read` if it is not cached.
    pub(crate) fn get(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, StoreError>,
    ) -> Result<Option<Bytes>, StoreError> {
        let ticket = self.ticket();
        let cached = self.pages().get(key, ticket.0);
        if let Some(value) = cached {
            return Ok(value);
        }
        let found = read()?;
        if lock(&self.admission).admits_row(key) {
            let row = found.as_deref().map(|value| (key, value));
            self.admit(ticket, (key, Some(&successor(key))), row.as_slice());
        }
        Ok(found)
    }

    /// Scans a range that is not empty, if all that the scan needs is cached.
    pub(crate) fn scan(
        &self,
        range: Bounds<'_>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Option<Scanned> {
        // In this order, so that no page was admitted after a later write than the others show.
        let pages = self.pages();
        pages.scan(range, direction, limit, self.ticket().0)
    }

    /// Must be called before a scan of the store whose result is to be offered.
    pub(crate) fn ticket(&self) -> Ticket {
        Ticket(self.writes_ended.load(SeqCst))
    }

    /// Returns false if a write has begun that had not ended at the time of the ticket.
    pub(crate) fn is_current(&self, ticket: Ticket) -> bool {
        self.writes_begun.load(SeqCst) == ticket.0
    }

    /// Offers the result of a scan of a range that is not empty. Returns false if it is refused because of a write.
    pub(crate) fn offer(
        &self,
        ticket: Ticket,
        (from, to): Bounds<'_>,
        direction: Direction,
        scanned: &Scanned,
    ) -> bool {
        // A scan that was cut short shows nothing beyond its last row.
        let end;
        let range = match (scanned.is_cut, scanned.rows.last(), direction) {
            (false, ..) => (from, to),
            (true, None, _) => return true,
            (true, Some((last, _)), Direction::Forward) => {
                end = successor(last);
                (from, Some(&end[..]))
            }
            (true, Some((last, _)), Direction::Reverse) => (&last[..], to),
        };
        let is_full = self.is_full();
        if !lock(&self.admission).admits_scan(is_full) {
            return true;
        }
        let mut rows: Vec<_> =
            scanned.rows.iter().map(|(key, value)| (&key[..], &value[..])).collect();
        if direction == Direction::Reverse {
            rows.reverse();
        }
        self.admit(ticket, range, &rows)
    }

    /// Caches a range with all its rows, except for those that are too large. Returns false if the ticket is not current.
    fn admit(&self, ticket: Ticket, (from, to): Bounds<'_>, mut rows: &[(&[u8], &[u8])]) -> bool {
        let mut from = from.to_vec();
        while let Some(large) = rows.iter().position(|(key, value)| !is_cacheable(key, value)) {
            if large > 0 && !self.insert(ticket, (&from, Some(rows[large].0)), &rows[..large]) {
                return false;
            }
            (from, rows) = (successor(rows[large].0), &rows[large + 1..]);
        }
        to.is_some_and(|to| *to <= *from) || self.insert(ticket, (&from, to), rows)
    }

    fn insert(&self, ticket: Ticket, range: Bounds<'_>, rows: &[(&[u8], &[u8])]) -> bool {
        if self.pages().covers(range) {
            return true;
        }
        // A range with few rows can have any number of pages for absent keys.
        while self.is_current(ticket) && !self.remove_some(range, Overlap::Whole) {}
        if !self.is_current(ticket) {
            return false;
        }
        // Room is made first, or the new pages would be the likeliest victims.
        self.trim();
        // A write that begins after the next test waits for the lock, and then finds the new pages.
        let mut pages = self.pages.write();
        if !self.is_current(ticket) {
            return false;
        }
        pages.replace(range, rows, 0);
        true
    }

    /// Runs `write`, which makes the changes of these batches in the store, or none of them. One thread writes.
    pub(crate) fn write(
        &self,
        batches: &[&Batch],
        write: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let changes = batches.iter().flat_map(|batch| &batch.0);
        let changes: Vec<_> = changes.filter(|change| change.table() == self.table).collect();
        if changes.is_empty() {
            self.trim();
            return write();
        }
        let number = self.writes_begun.fetch_add(1, SeqCst) + 1;
        assert_eq!(number, self.ticket().0 + 1, "two writes overlap");
        // A run ends where the first byte changes. The system's rows come last in most writes, and would otherwise extend
        // a bulk load over all the keys that it has yet to write.
        let runs = changes.chunk_by(|a, b| match (a, b) {
            (Change::Put(_, a, _), Change::Put(_, b, _))
            | (Change::Delete(_, a), Change::Delete(_, b)) => a < b && a.first() == b.first(),
            _ => false,
        });
        runs.filter(|run| !self.bypass(run)).for_each(|run| self.apply_run(run, number));
        self.trim();

        let outcome = write();
        if outcome.is_err() {
            changes.iter().for_each(|change| self.discard(change));
        }
        self.writes_ended.store(number, SeqCst);
        outcome
    }

    /// Makes a gap for a run of ascending puts, if it is a bulk load that would evict other rows. Returns true if so.
    fn bypass(&self, run: &[&Change]) -> bool {
        let [Change::Put(_, first, _), .., Change::Put(_, last, _)] = run else { return false };
        let bytes: usize = run.iter().map(|change| change.size()).sum();
        if bytes < BULK_BYTES {
            return false;
        }
        // An eighth is left for the rows that are read meanwhile.
        let capacity = self.capacity();
        if self.pages().bytes() + bytes <= capacity - capacity / 8 {
            return false;
        }
        self.pages.write().remove_if_few((first, &successor(last)), BULK_PAGES)
    }

    /// Applies ascending changes: together where many fall into one page, and otherwise one by one.
    fn apply_run(&self, mut run: &[&Change], number: u64) {
        while !run.is_empty() {
            let applied = self.merge(run, number).unwrap_or_else(|| {
                let sparse = &run[..run.len().min(MIN_MERGED_CHANGES)];
                sparse.iter().for_each(|change| self.apply(change, number));
                sparse.len()
            });
            run = &run[applied..];

            if self.pages().bytes() > self.capacity() {
                self.trim();
            }
        }
    }

    /// Merges the first changes of a run into their page, if they are enough. Returns their number.
    fn merge(&self, run: &[&Change], number: u64) -> Option<usize> {
        let (first, _) = cacheable_edit(run.first()?)?;
        let (last, _) = cacheable_edit(run.get(MIN_MERGED_CHANGES - 1)?)?;
        if !self.pages().is_one_page(first, last) {
            return None;
        }

        let edits = run.iter().take(MAX_MERGED_CHANGES).map_while(|change| cacheable_edit(change));
        self.pages.write().merge(first, edits, number)
    }

    /// Removes the pages that show a change.
    fn discard(&self, change: &Change) {
        let (from, to) = match change {
            Change::Put(_, key, _) | Change::Delete(_, key) => (key, successor(key)),
            Change::DeleteRange(_, from, to) => (from, to.to_vec()),
        };
        while *from < to && !self.remove_some((from, Some(&to)), Overlap::Any) {}
    }

    /// Removes a few pages of a range, so that readers do not wait for all. Returns true if none is left.
    fn remove_some(&self, range: Bounds<'_>, overlap: Overlap) -> bool {
        self.pages.write().remove_within(range, overlap, PAGES_PER_LOCK) < PAGES_PER_LOCK
    }

    fn apply(&self, change: &Change, number: u64) {
        let repair = match change {
            Change::Put(_, key, value) => self.pages().write(key, Some(value), number),
            Change::Delete(_, key) => self.pages().write(key, None, number),
            Change::DeleteRange(_, from, to) if from >= to => None,
            Change::DeleteRange(_, from, to) => {
                while !self.remove_some((from, Some(to)), Overlap::Whole) {}
                return self.pages.write().replace((from, Some(to)), &[], number);
            }
        };
        if let Some(repair) = repair {
            self.pages.write().repair(&repair);
        }
    }
}
