//! Collects the first rows of a range within a request's limits, for reads of the window and of the archive alike.

use plinth_api::storage::{ROW_RESPONSE_BYTES, RangeContent, RangeRead, RangeRows};
use plinth_store::{Direction, Table};
use plinth_types::{Key, KeyRange, KeyRow, Row, Tag};

use crate::format::tables::{self, HEADERS, USER, split_after};
use crate::format::value_files;

/// The most rows that one request counts or returns, about. Other requests wait meanwhile.
pub(crate) const COUNTED_ROWS: u32 = 10_000;
/// A page ends once it has read this many bytes that it does not return.
pub(crate) const OMITTED_BYTES: usize = 1 << 20;

/// A response under construction.
#[derive(Debug)]
pub struct RangePage {
    range: KeyRange,
    direction: Direction,
    content: RangeContent,
    rows: Vec<KeyRow>,
    /// The number of rows that were read.
    count: usize,
    /// The number of keys that were counted without reading them.
    skipped: u64,
    limit: usize,
    bytes: usize,
    limit_bytes: usize,
    /// Bytes that were added and are not in the response.
    omitted: usize,
    last: Option<Key>,
    rest: Option<KeyRange>,
}

impl RangePage {
    /// Creates a page that ends with the row at which it reaches `limit_bytes`. It takes at least one row, unless the
    /// read's limit is 0.
    #[must_use]
    pub fn new(read: &RangeRead, content: RangeContent, limit_bytes: usize) -> RangePage {
        let (limit, limit_bytes) = match content {
            RangeContent::Rows { .. } => (read.limit, limit_bytes.clamp(1, ROW_RESPONSE_BYTES)),
            RangeContent::Count => (COUNTED_ROWS, usize::MAX),
        };
        RangePage {
            range: read.range.clone(),
            direction: if read.reverse { Direction::Reverse } else { Direction::Forward },
            content,
            rows: Vec::new(),
            count: 0,
            skipped: 0,
            limit: limit as usize,
            bytes: 0,
            limit_bytes,
            omitted: 0,
            last: None,
            rest: None,
        }
    }

    pub(crate) fn range(&self) -> &KeyRange {
        &self.range
    }

    pub(crate) fn direction(&self) -> Direction {
        self.direction
    }

    /// Returns the table from which to read a tag's rows for this page.
    pub(crate) fn table(&self, tag: Tag) -> Table {
        match (tables::table(tag), self.content) {
            (USER, RangeContent::Count | RangeContent::Rows { value_limit: 0 }) => HEADERS,
            (table, _) => table,
        }
    }

    /// Returns the bytes of the keys and values in the response.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the most rows that may still be added.
    pub(crate) fn free_rows(&self) -> usize {
        let is_full = self.bytes >= self.limit_bytes || self.omitted >= OMITTED_BYTES;
        if is_full { 0 } else { self.limit.saturating_sub(self.count) }
    }

    /// Returns true if the page would take a row's value, and the row is only a reference to it.
    pub(crate) fn lacks_value(&self, row: &Row) -> bool {
        let RangeContent::Rows { value_limit } = self.content else { return false };
        row.is_value_omitted() && row.value_bytes() <= value_limit as usize && self.free_rows() > 0
    }

    /// Returns true if the page only counts keys, in ascending order.
    pub(crate) fn is_forward_count(&self) -> bool {
        self.content == RangeContent::Count && self.direction == Direction::Forward
    }

    /// Creates a page that counts at most `rows` keys.
    pub(crate) fn counting(range: KeyRange, rows: usize) -> RangePage {
        let read = RangeRead { range, limit: 0, reverse: false };
        RangePage { limit: rows, ..RangePage::new(&read, RangeContent::Count, 0) }
    }

    /// Adds the count of a part of the range. The work that it took counts towards this page's limits.
    pub(crate) fn add_counted(&mut self, part: RangePage) -> RangeRows {
        self.count += part.count;
        self.omitted += part.omitted;
        part.finish()
    }

    /// Makes a count end after the first part in which it reads a row.
    pub(crate) fn end_soon(&mut self) {
        self.limit = 1;
    }

    /// Adds keys whose number is known.
    pub(crate) fn add_skipped(&mut self, keys: u64) {
        self.skipped += keys;
    }

    /// Makes room for up to `rows` more rows.
    pub(crate) fn reserve(&mut self, rows: usize) {
        if self.content != RangeContent::Count {
            self.rows.reserve(rows.min(self.free_rows()));
        }
    }

    /// Adds the range's next row. If the page is full, ends it instead and returns false.
    pub(crate) fn add(&mut self, key: Key, row: Row) -> bool {
        debug_assert!(self.rest.is_none() && self.range.contains(key.as_bytes()));
        if self.free_rows() == 0 {
            let last = self.last.as_ref().or(self.rows.last().map(|it| &it.key));
            let rest = last.map(|last| split_after(&self.range, last, self.direction).1);
            self.rest = rest.or_else(|| Some(self.range.clone()));
            return false;
        }
        self.count += 1;
        match self.content {
            RangeContent::Rows { value_limit } => {
                let row = value_files::without_place(row);
                let read_bytes = row.value.0.len();
                let row = KeyRow { key, row: row.limited(value_limit) };
                self.bytes += row.size();
                self.omitted += read_bytes - row.row.value.0.len();
                self.rows.push(row);
            }
            RangeContent::Count => {
                self.omitted += key.0.len() + row.value.0.len();
                self.last = Some(key);
            }
        }
        true
    }

    /// Ends the page before a part of the range that was not examined.
    pub(crate) fn stop_before(&mut self, rest: KeyRange) {
        self.rest = Some(rest).filter(|rest| !rest.is_empty());
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.rest.is_some()
    }

    /// Returns the response.
    #[must_use]
    pub fn finish(self) -> RangeRows {
        RangeRows { rows: self.rows, count: self.count as u64 + self.skipped, rest: self.rest }
    }
}
