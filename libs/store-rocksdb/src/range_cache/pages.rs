//! Disjoint pages in key order. They are split as they grow and merged as they shrink, like the leaves of a B-tree, but
//! there may be gaps between them. Nothing is known about the keys in a gap.
//!
//! Reads take the number of the last write that has ended, and treat a page that a later write has changed as a gap.
//! Each page has its own lock, so a write needs exclusive access only to change the bounds of pages.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use plinth_store::{Direction, ScanLimit, Scanned};

use super::packed::{PackedRows, common_prefix, prefix_length, row_size};
use super::start::Start;
use crate::row_buffer::RowBuffer;

/// A page that outgrows this size is divided.
const PAGE_BYTES: usize = 8 << 10;
/// New pages are filled to this size, which leaves their rows room to grow.
const FILL_BYTES: usize = PAGE_BYTES * 7 / 8;
const MERGE_BYTES: usize = PAGE_BYTES / 4;
/// The bytes that a page takes in the map.
const OVERHEAD: usize = 176;
/// One eviction spares at most this many pages that were read lately, which bounds the time for which readers wait.
const SPARED_PAGES: usize = 256;

/// The first key of a range, and the first key after it.
pub(crate) type Bounds<'a> = (&'a [u8], Option<&'a [u8]>);
type Row<'a> = (&'a [u8], &'a [u8]);
/// A key with its new value, or with `None` if it is removed.
pub(super) type Edit<'a> = (&'a [u8], Option<&'a [u8]>);

/// All rows of a range of keys. Its start is its key in the map.
struct Page {
    /// The first key after the page; `None` at the end of the table.
    end: Option<Box<[u8]>>,
    /// Set by reads, and cleared by the hand of the eviction clock.
    is_referenced: AtomicBool,
    rows: Mutex<PackedRows>,
}

impl Page {
    /// A panic cannot leave the rows half changed.
    fn rows(&self) -> MutexGuard<'_, PackedRows> {
        self.rows.lock()
    }

    fn end(&self) -> Option<&[u8]> {
        self.end.as_deref()
    }

    fn ends_after(&self, key: &[u8]) -> bool {
        self.end().is_none_or(|end| key < end)
    }

    /// Returns true if the page ends at or after `to`.
    fn reaches(&self, to: Option<&[u8]>) -> bool {
        self.end().is_none_or(|end| to.is_some_and(|to| to <= end))
    }

    fn memory(&self, start: &[u8]) -> usize {
        OVERHEAD + start.len() + self.end().map_or(0, <[u8]>::len) + self.rows().allocated()
    }
}

/// Returns false for a large row. The lookup is a small part of what it costs.
pub(super) fn is_cacheable(key: &[u8], value: &[u8]) -> bool {
    row_size(key, value) <= PAGE_BYTES / 2
}

/// Returns the size of the largest neighbour with which rows of `size` are packed. Unless the rows are none, or need
/// several pages anyway, the neighbour must fit into their page.
fn room(size: usize) -> usize {
    if size == 0 || size > PAGE_BYTES { usize::MAX } else { FILL_BYTES.saturating_sub(size) }
}

fn borrow<'a>(rows: &'a [(Vec<u8>, &[u8])]) -> impl Iterator<Item = Row<'a>> {
    rows.iter().map(|(key, value)| (key.as_slice(), *value))
}

/// A change to a page, named by its start, that a write needs the exclusive lock for.
#[must_use]
pub(super) enum Repair {
    /// Split the page, or merge it with its neighbours.
    Repack(Start),
    /// Remove the page, because it cannot hold a large row.
    Remove(Start),
}

/// How much of a page lies in a range.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Overlap {
    Any,
    Whole,
}

#[derive(Default)]
pub(super) struct Pages {
    map: BTreeMap<Start, Page>,
    bytes: AtomicUsize,
    /// The hand of the eviction clock: the start of the page that was evicted last.
    hand: Start,
}

impl Pages {
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Returns the last page that starts at or before a key. It may also end before the key.
    fn at_or_before(&self, key: &[u8]) -> Option<(&[u8], &Page)> {
        let (start, page) = self.map.range(..=Start::from(key)).next_back()?;
        Some((start, page))
    }

    /// Returns a key's value or absence, or `None` if the key lies in a gap.
    pub(super) fn get(&self, key: &[u8], ended: u64) -> Option<Option<Bytes>> {
        let (start, page) = self.at_or_before(key)?;
        let rows = Some(page.rows()).filter(|rows| rows.written <= ended)?;
        let value = rows.search(start, key).ok().map(|index| rows.row(index).1);
        (value.is_some() || page.ends_after(key)).then(|| {
            page.is_referenced.store(true, Relaxed);
            value.map(Bytes::copy_from_slice)
        })
    }

    /// Returns the pages from the one with `from` on, as far as they have no gap.
    fn ascending<'a>(&'a self, from: &'a [u8]) -> impl Iterator<Item = (&'a [u8], &'a Page)> {
        let first = self.at_or_before(from).filter(|(_, page)| page.ends_after(from));
        let mut expected = first.map(|(start, _)| start);
        let pages = self.map.range(Start::from(expected.unwrap_or(from))..);
        let pages = pages.map(|(start, page)| (&**start, page));
        pages.take_while(move |(start, page)| {
            std::mem::replace(&mut expected, page.end()) == Some(start)
        })
    }

    /// Returns the pages from the one that reaches `to` back, as far as they have no gap.
    fn descending<'a>(
        &'a self,
        mut to: Option<&'a [u8]>,
    ) -> impl Iterator<Item = (&'a [u8], &'a Page)> {
        let pages = self.map.range::<[u8], _>((Unbounded, to.map_or(Unbounded, Excluded))).rev();
        let pages = pages.map(|(start, page)| (&**start, page));
        pages.take_while(move |(start, page)| page.reaches(to.replace(start)))
    }

    /// Returns true if a range has no gap.
    pub(super) fn covers(&self, (from, to): Bounds<'_>) -> bool {
        self.ascending(from).any(|(_, page)| page.reaches(to))
    }

    /// Returns true if two ascending keys lie in the same page.
    pub(super) fn is_one_page(&self, first: &[u8], last: &[u8]) -> bool {
        self.at_or_before(first).is_some_and(|(_, page)| page.ends_after(last))
    }

    /// Scans a range that is not empty. Returns `None` if the scan comes to a gap.
    pub(super) fn scan(
        &self,
        (from, to): Bounds<'_>,
        direction: Direction,
        limit: ScanLimit,
        ended: u64,
    ) -> Option<Scanned> {
        let is_forward = direction == Direction::Forward;
        let pages: &mut dyn Iterator<Item = _> =
            if is_forward { &mut self.ascending(from) } else { &mut self.descending(to) };
        let (mut found, mut bytes) = (RowBuffer::new(limit), 0);
        for (start, page) in pages {
            let rows = Some(page.rows()).filter(|rows| rows.written <= ended)?;
            page.is_referenced.store(true, Relaxed);
            let (prefix, mut indexes) = (rows.prefix(start), rows.indexes(start, from, to));
            while !limit.is_reached(found.len(), bytes)
                && let Some(index) = if is_forward { indexes.next() } else { indexes.next_back() }
            {
                let (suffix, value) = rows.row(index);
                bytes += prefix.len() + suffix.len() + value.len();
                found.push([prefix, suffix], value);
            }
            let is_cut = limit.is_reached(found.len(), bytes);
            if is_cut || if is_forward { page.reaches(to) } else { start <= from } {
                return Some(Scanned { rows: found.finish(), is_cut });
            }
        }
        None
    }

    /// Sets or removes a key, unless it lies in a gap.
    pub(super) fn write(&self, key: &[u8], value: Option<&[u8]>, written: u64) -> Option<Repair> {
        let (start, page) = self.at_or_before(key)?;
        let mut rows = page.rows();
        let replaced = match rows.search(start, key) {
            Ok(index) => index..index + 1,
            Err(index) if value.is_some() && page.ends_after(key) => index..index,
            Err(_) => return None,
        };
        rows.written = written;
        if value.is_some_and(|value| !is_cacheable(key, value)) {
            return Some(Repair::Remove(start.into()));
        }
        let (size_before, memory_before) = (rows.size(), rows.allocated());
        rows.splice(replaced, value.map(|value| (key, value)));
        self.bytes.fetch_add(rows.allocated() - memory_before, Relaxed);
        // A small page is not merged at every write, since its neighbours may stay too large.
        let has_shrunk = rows.len() == 0 || (rows.size()..size_before).contains(&MERGE_BYTES);
        (has_shrunk || rows.size() > PAGE_BYTES).then(|| Repair::Repack(start.into()))
    }

    pub(super) fn repair(&mut self, repair: &Repair) {
        match repair {
            Repair::Repack(start) => drop(self.rebuild(start, std::iter::empty(), 0)),
            Repair::Remove(start) => drop(self.remove(start)),
        }
    }

    /// Applies ascending edits from the key `first` to the end of its page. Returns their number, or `None` in a gap.
    pub(super) fn merge<'a>(
        &mut self,
        first: &[u8],
        edits: impl Iterator<Item = Edit<'a>>,
        written: u64,
    ) -> Option<usize> {
        let (start, _) = self.at_or_before(first).filter(|(_, page)| page.ends_after(first))?;
        self.rebuild(&Start::from(start), edits, written)
    }

    /// Packs a page again with the edits that fall into it, and returns their number. The page is split or joined with its
    /// neighbours as its new size requires.
    fn rebuild<'a>(
        &mut self,
        start: &[u8],
        edits: impl Iterator<Item = Edit<'a>>,
        written: u64,
    ) -> Option<usize> {
        let page = self.remove(start)?;
        let packed = page.rows();
        let unpacked = packed.unpack(start, start, None);

        let (mut old_rows, mut rows, mut applied) = (borrow(&unpacked).peekable(), Vec::new(), 0);
        for (key, value) in edits.take_while(|(key, _)| page.ends_after(key)) {
            rows.extend(std::iter::from_fn(|| old_rows.next_if(|(old, _)| *old < key)));
            old_rows.next_if(|(old, _)| *old == key);
            rows.extend(value.map(|value| (key, value)));
            applied += 1;
        }
        rows.extend(old_rows);

        let prefix = packed.prefix(start).len();
        let size = rows.iter().map(|(key, value)| row_size(&key[prefix..], value)).sum();
        let range = (start, page.end());
        // An empty page joins only small neighbours during a merge, which may be about to empty the next one too.
        let room = if size == 0 && applied > 0 { MERGE_BYTES } else { room(size) };
        let neighbours = self.take_around(range, room);

        let is_referenced = page.is_referenced.load(Relaxed);
        self.pack(neighbours, range, &rows, written.max(packed.written), is_referenced);
        Some(applied)
    }

    /// Makes `rows` the content of a range that is not empty. They must ascend and be cacheable.
    pub(super) fn replace(&mut self, range: Bounds<'_>, rows: &[Row<'_>], written: u64) {
        let size: usize = rows.iter().map(|(key, value)| row_size(key, value)).sum();
        let old = self.take_around(range, room(size));
        self.pack(old, range, rows, written, false);
    }

    /// Creates pages for a range, and for what lay outside it in the `old` ones.
    fn pack(
        &mut self,
        old: Vec<(Start, Page)>,
        range: Bounds<'_>,
        rows: &[Row<'_>],
        written: u64,
        is_referenced: bool,
    ) {
        let is_referenced =
            is_referenced || old.iter().any(|(_, it)| it.is_referenced.load(Relaxed));
        let old: Vec<_> = old.iter().map(|(start, page)| (&**start, page, page.rows())).collect();
        // Rows that a write in flight has changed must stay hidden in their new page.
        let written = old.iter().map(|(.., rows)| rows.written).fold(written, u64::max);
        let ((mut from, mut to), mut below, mut above) = (range, Vec::new(), Vec::new());
        if let Some((start, _, rows)) = old.first().filter(|(start, ..)| *start < from) {
            (below, from) = (rows.unpack(start, start, Some(from)), *start);
        }
        if let Some(((start, page, rows), end)) = old.last().zip(to)
            && page.ends_after(end)
        {
            (above, to) = (rows.unpack(start, end, None), page.end());
        }
        let rows: Vec<_> =
            borrow(&below).chain(rows.iter().copied()).chain(borrow(&above)).collect();
        for ((start, end), rows) in paginate((from, to), &rows) {
            let mut rows = PackedRows::new(start, end, rows);
            rows.written = written;
            let (end, is_referenced) = (end.map(Box::from), is_referenced.into());
            let page = Page { end, is_referenced, rows: rows.into() };
            *self.bytes.get_mut() += page.memory(start);
            self.map.insert(start.into(), page);
        }
    }

    /// Removes the pages that overlap a range, and those that touch it and have at most `room` bytes.
    fn take_around(&mut self, (from, to): Bounds<'_>, room: usize) -> Vec<(Start, Page)> {
        let fits = |page: &Page| page.rows().size() <= room;
        let before = self.map.range::<[u8], _>((Unbounded, Excluded(from))).next_back();
        let first = before
            .filter(|(_, page)| page.ends_after(from) || (page.end() == Some(from) && fits(page)))
            .map_or_else(|| Start::from(from), |(start, _)| start.clone());
        let starts = (Included(first), to.map_or(Unbounded, |to| Included(Start::from(to))));
        let taken = self.map.extract_if(starts, |start, page| Some(&**start) != to || fits(page));
        taken.inspect(|(start, page)| *self.bytes.get_mut() -= page.memory(start)).collect()
    }

    fn remove(&mut self, start: &[u8]) -> Option<Page> {
        self.map.remove(start).inspect(|page| *self.bytes.get_mut() -= page.memory(start))
    }

    /// Removes up to `limit` pages that overlap a range that is not empty, and returns their number.
    pub(super) fn remove_within(
        &mut self,
        (from, to): Bounds<'_>,
        overlap: Overlap,
        limit: usize,
    ) -> usize {
        let first = self
            .at_or_before(from)
            .filter(|(_, page)| overlap == Overlap::Any && page.ends_after(from));
        let first = Start::from(first.map_or(from, |(start, _)| start));
        let starts = (Included(first), to.map_or(Unbounded, |to| Excluded(Start::from(to))));
        let is_taken =
            |page: &Page| overlap == Overlap::Any || to.is_none_or(|to| !page.ends_after(to));
        let removed = self.map.extract_if(starts, |_, page| is_taken(page)).take(limit);
        removed.inspect(|(start, page)| *self.bytes.get_mut() -= page.memory(start)).count()
    }

    /// Turns a range that is not empty into a gap, unless more than `limit` pages overlap it. Returns true if it has.
    ///
    /// The keys after the range stay cached. A bulk load looks up the next of them, and finds here that they are absent.
    pub(super) fn remove_if_few(&mut self, (from, to): (&[u8], &[u8]), limit: usize) -> bool {
        let pages = self.map.range::<[u8], _>((Unbounded, Excluded(to))).rev();
        if pages.take_while(|(_, page)| page.ends_after(from)).nth(limit).is_some() {
            return false;
        }

        let last = self.at_or_before(to).filter(|(start, page)| *start < to && page.ends_after(to));
        let last = last.map(|(start, _)| Start::from(start));
        if let Some((page, start)) = last.and_then(|start| Some((self.remove(&start)?, start))) {
            let packed = page.rows();
            let rows = packed.unpack(&start, to, None);
            let rows: Vec<_> = borrow(&rows).collect();
            self.pack(Vec::new(), (to, page.end()), &rows, packed.written, true);
        }

        self.remove_within((from, Some(to)), Overlap::Any, limit);
        true
    }

    /// Removes one page, preferably one that has not been read since the clock's hand last passed it.
    pub(super) fn evict(&mut self) {
        let onward = self.map.range::<[u8], _>((Excluded(&*self.hand), Unbounded));
        let mut pages = onward.chain(self.map.iter().cycle()).enumerate();
        let victim = pages.find(|(spared, (_, page))| {
            !page.is_referenced.swap(false, Relaxed) || *spared == SPARED_PAGES
        });
        if let Some(start) = victim.map(|(_, (start, _))| start.clone()) {
            self.remove(&start);
            self.hand = start;
        }
    }

    /// Returns the number of pages.
    #[cfg(test)]
    pub(super) fn assert_invariants(&self) -> usize {
        for (page, next) in self.map.values().zip(self.map.keys().skip(1)) {
            assert!(!page.ends_after(next), "pages overlap");
        }
        for (start, page) in &self.map {
            assert!(page.ends_after(start) && page.rows().allocated() <= PAGE_BYTES);
        }
        assert_eq!(
            self.bytes(),
            self.map.iter().map(|(start, page)| page.memory(start)).sum::<usize>()
        );
        self.map.len()
    }
}

/// Divides a range and its rows among pages.
fn paginate<'a>(
    (mut start, end): Bounds<'a>,
    mut rows: &'a [Row<'a>],
) -> Vec<(Bounds<'a>, &'a [Row<'a>])> {
    let mut pages = Vec::new();
    loop {
        // A page ends with the shortest key that separates it from the next.
        let end_after = |count: usize| match rows.get(count) {
            Some((next, _)) => Some(&next[..=common_prefix(rows[count - 1].0, next)]),
            None => end,
        };
        let mut size = 0;
        let overflows = |((key, value), count): (&Row<'_>, usize)| {
            size += row_size(key, value);
            size > FILL_BYTES && size - count * prefix_length(start, end_after(count)) > FILL_BYTES
        };
        let count = rows.iter().zip(1..).position(overflows);
        assert_ne!(count, Some(0), "a row is larger than a page");
        let Some((count, next)) = count.and_then(|count| Some((count, end_after(count)?))) else {
            pages.push(((start, end), rows));
            return pages;
        };
        pages.push(((start, Some(next)), &rows[..count]));
        (start, rows) = (next, &rows[count..]);
    }
}
