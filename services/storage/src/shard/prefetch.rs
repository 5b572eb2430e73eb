//! Rows that are read from the disk on other threads, so that the driver never waits for it.
//!
//! The driver first tries a request against the store's cache. On a miss it has the rows fetched, serves other requests
//! meanwhile, and then tries again from the beginning with the fetched rows in front of the cache.
//!
//! A fetched row may be out of date by then. That is harmless because the window takes from the disk only keys that it
//! has no chain for, and a [`WindowPin`] keeps the chain of every key whose row can change after the fetch began.
//! For example, if `a` is fetched as 1 and then set to 2 and flushed, the chain of `a` has both values, and the fetched
//! row is not consulted.

pub(crate) mod fetcher;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use foldhash::HashMap;
use plinth_store::{Direction, Reader, Rows, ScanLimit, Scanned, Store, StoreError, Table};
use plinth_types::{Key, KeyRange, Tag};
use tokio::sync::OwnedSemaphorePermit;

use crate::format::row;
use crate::format::tables::{self, SCAN, SCAN_BYTES};
use crate::refusal::Refusal;
use crate::shard::pins::WindowPin;
use crate::shard::response_memory::{Reservation, ResponseMemory};
use crate::shard::stream::Stream;
use crate::shard::window::Lookup;

/// A value that is cut short keeps at least this many bytes.
const KEPT_BYTES: usize = 256;

/// The values that a fetch leaves out, because its request already holds too many.
#[derive(Clone, Copy, Default)]
struct Cuts {
    /// Cuts the value of a [`Lookup::Prefix`] short.
    rows: bool,
    /// Drops the values that come with a scan of headers.
    headers: bool,
}

/// The right to fetch the rows of a large transaction. A storage has only one, which bounds the memory of all its shards.
struct LargeTurn {
    _permit: OwnedSemaphorePermit,
    /// Beyond this many bytes of single rows, the transaction's budget is spent.
    row_limit: usize,
    /// Beyond this many bytes in all, scans of headers drop the values that come with them.
    header_limit: usize,
}

type Row = Result<Option<Bytes>, StoreError>;

/// All rows of a range.
struct Span {
    table: Table,
    range: KeyRange,
    /// Ascending.
    rows: Rows,
    /// True if the values were dropped. The rows may then be too few and too small to fill a scan.
    is_stripped: bool,
}

/// The rows fetched for one request.
#[derive(Default)]
pub(crate) struct Prefetched {
    /// A table's rows are never iterated in an order that matters.
    rows: BTreeMap<Table, HashMap<Bytes, Row>>,
    spans: Vec<Span>,
    failed_scans: Vec<(Table, KeyRange, StoreError)>,
    /// The size of `rows` and `spans`.
    bytes: usize,
    /// The size of `rows` alone.
    row_bytes: usize,
    large_turn: Option<LargeTurn>,
    pins: Vec<(Tag, WindowPin)>,
    /// The memory for the request's response.
    reservation: RefCell<Reservation>,
    /// True if the request has waited for memory in vain.
    has_timed_out: bool,
}

impl Prefetched {
    /// Pins the windows. Must be called before the first fetch.
    fn pin<'a>(&mut self, streams: impl Iterator<Item = &'a mut Stream>) {
        if self.pins.is_empty() {
            self.pins = streams.map(|stream| (stream.tag(), stream.pin())).collect();
        }
    }

    /// Drops everything if a copy has replaced a tag's rows since the windows were pinned.
    pub(crate) fn revalidate<'a>(&mut self, stream: impl Fn(Tag) -> Option<&'a Stream>) {
        let is_held = |(tag, pin): &(Tag, WindowPin)| {
            stream(*tag).is_some_and(|stream| stream.is_pinned_by(pin))
        };
        if !self.pins.iter().all(is_held) {
            *self = Prefetched::default();
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if the rows are those of one large transaction. They may be cut short, so no other may use them.
    pub(crate) fn is_large(&self) -> bool {
        self.large_turn.is_some()
    }

    fn cuts(&self) -> Cuts {
        let rows = self.large_turn.as_ref().is_some_and(|turn| self.row_bytes > turn.row_limit);
        let headers = self.large_turn.as_ref().is_some_and(|turn| self.bytes > turn.header_limit);
        Cuts { rows, headers }
    }

    /// The number of rows that scans have fetched.
    pub(crate) fn scanned_rows(&self) -> usize {
        self.spans.iter().map(|span| span.rows.len()).sum()
    }

    fn row(&self, table: Table, key: &[u8]) -> Option<&Row> {
        let row = |table: Table| self.rows.get(table)?.get(key);
        // A whole row also answers a lookup of its header.
        row(table).or_else(|| if table == tables::HEADERS { row(tables::USER) } else { None })
    }

    /// Adds what another thread has read.
    fn merge(&mut self, part: Prefetched) {
        for (table, rows) in part.rows {
            match self.rows.get_mut(table) {
                Some(own) => own.extend(rows),
                None => drop(self.rows.insert(table, rows)),
            }
        }
        self.bytes += part.bytes;
        self.row_bytes += part.row_bytes;
        self.spans.extend(part.spans);
        self.failed_scans.extend(part.failed_scans);
    }

    /// Whether a lookup would add nothing.
    fn has(&self, table: Table, lookup: &Lookup) -> bool {
        match lookup {
            Lookup::Row(key) | Lookup::Prefix(key, _) => self.row(table, key.as_bytes()).is_some(),
            Lookup::Memory { .. } => false,
            Lookup::Scan { range, direction, first, .. } => {
                let limit = ScanLimit { rows: *first, bytes: SCAN_BYTES };
                self.scan(table, range, *direction, limit).is_some()
            }
        }
    }

    fn scan(
        &self,
        table: Table,
        range: &KeyRange,
        direction: Direction,
        limit: ScanLimit,
    ) -> Option<Result<Scanned, StoreError>> {
        let failed =
            self.failed_scans.iter().find(|(of, failed, _)| *of == table && failed == range);
        if let Some((.., error)) = failed {
            return Some(Err(error.clone()));
        }
        let mut spans = self.spans.iter().rev().filter(|span| span.table == table);
        spans.find_map(|span| span.scan(range, direction, limit)).map(Ok)
    }

    /// Reads one lookup from the store, and returns the bytes kept. Blocks.
    fn read(&mut self, store: &dyn Store, table: Table, lookup: Lookup, cuts: Cuts) -> usize {
        let prefix = match lookup {
            Lookup::Prefix(_, bytes) if cuts.rows => Some(bytes.max(KEPT_BYTES)),
            _ => None,
        };
        let bytes = match lookup {
            Lookup::Row(key) | Lookup::Prefix(key, _) => {
                let mut row = store.get(table, key.as_bytes());
                if let Some(bytes) = prefix {
                    row = row.and_then(|row| row.map(|row| row::truncate(row, bytes)).transpose());
                }
                let bytes = row.as_ref().ok().and_then(Option::as_ref).map(Bytes::len);
                self.rows.entry(table).or_default().insert(key.0, row);
                self.row_bytes += bytes.unwrap_or(0);
                bytes.unwrap_or(0)
            }
            Lookup::Scan { range, direction, first, rows, bytes } => {
                let mut span =
                    Span::read(store, table, &range, direction, first, ScanLimit { rows, bytes });
                if cuts.headers && table == tables::HEADERS {
                    span = span.and_then(|(span, _)| span.without_values());
                }
                match span {
                    Ok((span, bytes)) => {
                        self.spans.push(span);
                        bytes
                    }
                    Err(error) => {
                        self.failed_scans.push((table, range, error));
                        0
                    }
                }
            }
            Lookup::Memory { .. } => 0,
        };
        self.bytes += bytes;
        bytes
    }
}

impl Span {
    /// Reads `first` rows from one end of a range, and then ahead up to `most`. Returns the bytes read too.
    fn read(
        store: &dyn Store,
        table: Table,
        range: &KeyRange,
        direction: Direction,
        first: usize,
        most: ScanLimit,
    ) -> Result<(Span, usize), StoreError> {
        let (mut rows, mut bytes, mut rest, mut limit) =
            (Rows::new(), 0, Some(range.clone()), first);
        while let Some(next) = rest.as_ref().filter(|_| limit > 0) {
            let chunk = match tables::scan(store, table, next, direction, limit) {
                Ok(chunk) => chunk,
                Err(error) if rows.is_empty() => return Err(error),
                // The request may never get as far as the damage.
                Err(_) => break,
            };
            rest = tables::split(next, &chunk, direction).1;
            bytes += tables::stored_bytes(&chunk.rows);
            rows.extend(chunk.rows);
            // A reader asks for whole scans, so the last one that it needs may reach beyond its own limits.
            let is_done =
                bytes >= most.bytes.saturating_add(2 * SCAN_BYTES) || rows.len() >= most.rows;
            limit = if is_done { 0 } else { SCAN };
        }
        let mut range = range.clone();
        match (rest, direction) {
            (None, _) => {}
            (Some(rest), Direction::Forward) => range.to = Some(rest.from),
            (Some(rest), Direction::Reverse) => range.from = rest.to.unwrap_or_default(),
        }
        if direction == Direction::Reverse {
            rows.reverse();
        }
        Ok((Span { table, range, rows, is_stripped: false }, bytes))
    }

    /// Returns the span with only keys and headers, and its new size.
    fn without_values(mut self) -> Result<(Span, usize), StoreError> {
        for (key, row) in &mut self.rows {
            // A scanned key shares its buffer with the values.
            (*key, *row) = (Bytes::copy_from_slice(key), row::truncate(row.clone(), 1)?);
        }
        let bytes = tables::stored_bytes(&self.rows);
        Ok((Span { is_stripped: true, ..self }, bytes))
    }

    /// Returns the result of a scan if this span determines it.
    fn scan(&self, range: &KeyRange, direction: Direction, limit: ScanLimit) -> Option<Scanned> {
        // A transaction can have thousands of spans, so the cheap test comes first.
        if direction == Direction::Forward && !self.range.contains(range.from.as_bytes()) {
            return None;
        }
        let part = self.range.intersection(range)?;
        let (has_start, has_end) = match direction {
            Direction::Forward => (part.from == range.from, part.to == range.to),
            Direction::Reverse => (part.to == range.to, part.from == range.from),
        };
        let mut scanned =
            has_start.then(|| tables::scan_sorted(&self.rows, &part, direction, limit))?;
        scanned.is_cut |= !has_end && self.is_stripped && !scanned.rows.is_empty();
        (has_end || scanned.is_cut).then_some(scanned)
    }
}

/// A reader that never waits for the disk, and remembers what it could not read.
pub(crate) struct View<'a> {
    prefetched: &'a Prefetched,
    cache: Option<&'a dyn Reader>,
    memory: &'a ResponseMemory,
    misses: RefCell<Vec<(Table, Lookup)>>,
}

impl View<'_> {
    /// Makes every row miss that has not been fetched.
    pub(crate) fn without_cache(self) -> Self {
        View { cache: None, ..self }
    }

    /// Returns the number of scans that were fetched for this request.
    pub(crate) fn fetched_scans(&self) -> usize {
        self.prefetched.spans.len()
    }

    /// Returns the first lookup that failed with [`StoreError::NotCached`], if any did.
    pub(crate) fn into_miss(self) -> Option<(Table, Lookup)> {
        self.into_misses().next()
    }

    /// Returns all such lookups, in order.
    pub(crate) fn into_misses(self) -> impl Iterator<Item = (Table, Lookup)> + use<> {
        self.misses.into_inner().into_iter()
    }

    /// Reserves memory for a response that has grown to `bytes`. If there is none, that is the miss.
    pub(crate) fn reserve(&self, bytes: usize, wait: Duration) -> Result<(), Refusal> {
        let mut reservation = self.prefetched.reservation.borrow_mut();
        if self.memory.grow(&mut reservation, bytes) {
            return Ok(());
        }
        if !self.prefetched.has_timed_out && !wait.is_zero() {
            // A read of many keys may need yet more. Doubling keeps the attempts few.
            let bytes = bytes.max(2 * reservation.bytes());
            self.misses.borrow_mut().push((tables::USER, Lookup::Memory { bytes, wait }));
        }
        Err(Refusal::NoMemory)
    }

    /// Returns the memory of a complete response.
    pub(crate) fn take_reservation(&self, bytes: usize) -> Reservation {
        let mut reservation = self.prefetched.reservation.take();
        reservation.shrink_to(bytes);
        reservation
    }

    fn cached<T>(
        &self,
        read: impl FnOnce(&dyn Reader) -> Result<T, StoreError>,
        miss: impl FnOnce() -> (Table, Lookup),
    ) -> Result<T, StoreError> {
        let result = self.cache.map_or(Err(StoreError::NotCached), read);
        if matches!(result, Err(StoreError::NotCached)) {
            self.misses.borrow_mut().push(miss());
        }
        result
    }
}

impl Reader for View<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if let Some(row) = self.prefetched.row(table, key) {
            return row.clone();
        }
        let miss = || (table, Lookup::Row(Key::from(key)));
        self.cached(|cache| cache.get(table, key), miss)
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        let key = |bytes: &[u8]| Key(Bytes::copy_from_slice(bytes));
        let range = KeyRange { from: key(from), to: to.map(key) };
        if range.is_empty() {
            return Ok(Scanned::default());
        }
        if let Some(rows) = self.prefetched.scan(table, &range, direction, limit) {
            return rows;
        }
        let miss = Lookup::Scan {
            range,
            direction,
            first: limit.rows,
            rows: limit.rows,
            bytes: limit.bytes,
        };
        self.cached(|cache| cache.scan_part(table, from, to, direction, limit), || (table, miss))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use plinth_api::log::{Entry, Generation, TagMutations};
    use plinth_api::storage::{RangeContent, RangeRead};
    use plinth_runtime::Runtime;
    use plinth_store::{Batch, Disk as _, DiskDelays, Durability, SimulatedDisk};
    use plinth_types::{Epoch, Mutation, Version};

    use super::*;
    use crate::config::Limits;
    use crate::format::history::archive::Retention;
    use crate::format::large_values::ValueStore;
    use crate::format::page::RangePage;
    use crate::format::records::{Position, TABLES, USER};
    use crate::shard::window::RowBudget;

    const TAG: Tag = Tag(1);

    /// A store whose keys are the letters, each with the value `old`.
    async fn letters() -> Arc<dyn Store> {
        let disk = SimulatedDisk::new("node", Runtime::real().random(), DiskDelays::none(), None);
        let store = disk.open(Path::new("/store"), &TABLES).await.unwrap();
        let mut batch = Batch::new();
        for letter in b'a'..=b'z' {
            batch.put(USER, vec![letter], "\0old");
        }
        store.write(batch, Durability::Synced).await.unwrap();
        store
    }

    fn scan(range: KeyRange, direction: Direction, rows: usize) -> Lookup {
        Lookup::Scan { range, direction, first: 2, rows, bytes: usize::MAX }
    }

    fn without_cache<'a>(prefetched: &'a Prefetched, memory: &'a ResponseMemory) -> View<'a> {
        View { prefetched, cache: None, memory, misses: RefCell::default() }
    }

    #[tokio::test]
    async fn a_fetched_scan_answers_like_the_store_or_misses() {
        let (store, mut prefetched) = (letters().await, Prefetched::default());
        let ways = [Direction::Forward, Direction::Reverse];
        for direction in ways {
            prefetched.read(
                &*store,
                USER,
                scan(KeyRange::new("c".into(), "x".into()), direction, 2),
                Cuts::default(),
            );
        }
        let (mut hits, memory) = (0, ResponseMemory::new(0));
        for (from, to) in (b'a'..=b'z').flat_map(|from| (from..=b'z').map(move |to| ([from], [to])))
        {
            for (direction, limit) in
                ways.into_iter().flat_map(|way| [(way, 1), (way, 4), (way, 30)])
            {
                let scan =
                    |reader: &dyn Reader| reader.scan(USER, &from, Some(&to), direction, limit);
                let view = without_cache(&prefetched, &memory);
                let found = scan(&view);
                if view.into_miss().is_none() {
                    assert_eq!(found, scan(&*store));
                    hits += usize::from(from < to);
                }
            }
        }
        assert!(hits > 50, "{hits}");
    }

    #[tokio::test]
    async fn a_span_whose_large_values_were_dropped_still_serves_the_scan_that_missed() {
        let (store, mut batch) = (letters().await, Batch::new());
        for letter in b'a'..=b'z' {
            batch.put(USER, vec![letter], vec![0; SCAN_BYTES]);
        }
        store.write(batch, Durability::Synced).await.unwrap();

        let (all, limit) = (KeyRange::all(), ScanLimit { rows: SCAN, bytes: SCAN_BYTES });
        let (span, _) = Span::read(&*store, USER, &all, Direction::Forward, SCAN, limit).unwrap();
        let (span, bytes) = span.without_values().unwrap();
        let scanned = span.scan(&all, Direction::Forward, limit).unwrap();
        assert!(bytes < 100 && scanned.is_cut && scanned.rows.len() == 3);
    }

    #[tokio::test]
    async fn a_pin_hides_a_row_that_was_flushed_after_it_was_fetched() {
        for (is_pinned, expected) in [(true, "new"), (false, "old")] {
            let (store, version) = (letters().await, Version(10));
            let file_limits = Limits::default().file_limits();
            let values = ValueStore::open(Arc::clone(&store), file_limits).unwrap();
            let mut stream = Stream::restore(TAG, Position::default());
            let generation = Generation {
                epoch: Epoch(1),
                recovery_version: Version::ZERO,
                first_version: version,
            };
            stream.assign(generation, vec![KeyRange::all()], 0, false).unwrap();
            let mutations = vec![Mutation::Set { key: "a".into(), value: "new".into() }];
            let entry = Entry {
                epoch: Epoch(1),
                prev: Version::ZERO,
                version,
                known_committed: Version::ZERO,
                messages: vec![TagMutations::new(TAG, mutations)],
                traceparent: None,
                row_fields: false,
            };
            stream
                .apply(&entry, &stream.unapplied(&entry), &values, &mut RowBudget::of(1_000))
                .unwrap();
            stream.advance(version, version, 0);

            let (mut prefetched, _pin) = (Prefetched::default(), is_pinned.then(|| stream.pin()));
            prefetched.read(
                &*store,
                USER,
                scan(KeyRange::all(), Direction::Forward, 100),
                Cuts::default(),
            );
            let flush = stream
                .flush(usize::MAX, values.writer(), &Retention::new(Default::default(), 0))
                .unwrap()
                .unwrap();
            store.write(flush.batch, Durability::Synced).await.unwrap();
            stream.flushed(0);

            let read = RangeRead { range: KeyRange::all(), limit: 1, reverse: false };
            let mut page = RangePage::new(&read, RangeContent::Rows { value_limit: 9 }, 9);
            let memory = ResponseMemory::new(0);
            stream
                .range(&read.range, version, &mut page, &without_cache(&prefetched, &memory))
                .unwrap();
            assert_eq!(page.finish().rows[0].row.value, expected.into());
        }
    }
}
