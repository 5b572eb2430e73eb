//! Sorts a range of any size in bounded memory.
//!
//! Each pass scans the whole range, and keeps a *window*: as many of the next rows of the response as fit. A window has
//! only keys and headers, unless the order is by value, so one pass is usually enough.

use std::cmp::Ordering;
use std::collections::VecDeque;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use plinth_data::memory::Reservation;
use plinth_data::reader::{At, ROW_OVERHEAD, Reader};
use plinth_data::view::View;
use plinth_etcd::{KeyValue, SortTarget, Status};
use plinth_types::{Key, LARGE_VALUE_LIMIT};

use super::range_cursor::{Cursor, Entry, PART_BYTES, Source};
use super::selection::{Selection, size};
use crate::error::Error;
use crate::patience::patiently;

/// The values of a part that are read at once.
const CONCURRENT_READS: usize = 32;

/// A position in a response that is not in key order.
pub(super) struct Sorter {
    window: VecDeque<Entry>,
    memory: Option<Reservation>,
    /// The first row after the window, if there is one.
    following: Option<KeyValue>,
    /// The rows after the window that the limit allows.
    wanted: usize,
    needs_pass: bool,
}

impl Sorter {
    pub(super) fn new(limit: usize) -> Sorter {
        Sorter {
            window: VecDeque::new(),
            memory: None,
            following: None,
            wanted: limit,
            needs_pass: true,
        }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.window.is_empty() && !self.needs_pass
    }

    /// At the end, returns true if the limit has left out a row.
    pub(super) fn more(&self) -> bool {
        self.following.is_some()
    }

    /// Returns the next part, whose memory the sorter holds. Without `with_values`, values may be left out.
    pub(super) async fn next(
        &mut self,
        view: &View<'_>,
        source: Source<'_>,
        with_values: bool,
    ) -> Result<Vec<Entry>, Error> {
        if self.window.is_empty() && self.needs_pass {
            (self.window, self.memory) = (VecDeque::new(), None);
            *self = patiently(|| self.next_window(view, source)).await?;
        }

        let (mut part, mut bytes) = (Vec::new(), 0);
        while let Some(mut entry) = self.window.pop_front_if(|_| bytes < PART_BYTES) {
            if source.query.request.keys_only {
                entry.kv.value = Bytes::new();
            }
            bytes += size(&entry.kv) + entry.omitted_bytes;
            part.push(entry);
        }
        if !with_values {
            return Ok(part);
        }

        let reads = stream::iter(part).map(|entry| with_value(view, entry, source.query.at));
        reads.buffered(CONCURRENT_READS).try_collect().await
    }

    /// Makes one pass, and returns the state after it.
    async fn next_window(&self, view: &View<'_>, source: Source<'_>) -> Result<Sorter, Error> {
        let (request, mut reader) = (&source.query.request, Reader::new(view).await?);
        let is_small = view.scoped().context().runtime().fault("gateway.small_parts");
        let mut pass = Pass {
            selection: Selection::new(request),
            first: self.following.as_ref(),
            wanted: self.wanted,
            capacity: if is_small { 2 * ROW_OVERHEAD } else { reader.limit() / 3 },
            entries: Vec::new(),
            bytes: 0,
            following: None,
        };

        let with_values = request.sort_target() == SortTarget::Value;
        let mut cursor = Cursor::new(Some(source.query.range.clone()), usize::MAX);
        while !cursor.is_at_end() {
            for entry in cursor.advance(&mut reader, source, with_values, pass.bytes).await? {
                pass.push(entry);
            }
        }
        pass.trim();

        // The memory for a part is included, because responses that wait while they hold memory could block each other.
        let Pass { entries, bytes, following, .. } = pass;
        reader
            .keep(bytes + following.as_ref().map_or(0, size) + PART_BYTES + LARGE_VALUE_LIMIT)
            .await?;
        let wanted = self.wanted - entries.len();
        let needs_pass = wanted > 0 && following.is_some();
        Ok(Sorter {
            window: entries.into(),
            memory: Some(reader.finish()),
            following,
            wanted,
            needs_pass,
        })
    }
}

/// Selects a window from rows that arrive in any order. It has every row from `first` up to, but not including, `following`.
struct Pass<'a> {
    selection: Selection<'a>,
    first: Option<&'a KeyValue>,
    /// The maximum number of rows in the window.
    wanted: usize,
    /// The window ends with the row that reaches this size. Between two sorts it may grow by half.
    capacity: usize,
    entries: Vec<Entry>,
    bytes: usize,
    following: Option<KeyValue>,
}

impl Pass<'_> {
    fn push(&mut self, mut entry: Entry) {
        let precedes = |bound: &KeyValue| order(&self.selection, &entry.kv, bound).is_lt();
        if self.first.is_some_and(precedes) || !self.following.as_ref().is_none_or(precedes) {
            return;
        }

        // A row may share the memory of its whole page.
        entry.kv.key = Bytes::copy_from_slice(&entry.kv.key);
        entry.kv.value = Bytes::copy_from_slice(&entry.kv.value);
        self.bytes += size(&entry.kv);
        self.entries.push(entry);

        if self.bytes > self.capacity + self.capacity / 2 || self.entries.len() / 2 > self.wanted {
            self.trim();
        }
    }

    /// Sorts the rows, and drops those that do not fit.
    fn trim(&mut self) {
        self.entries.sort_unstable_by(|a, b| order(&self.selection, &a.kv, &b.kv));
        while self.entries.len() > self.wanted
            || self.entries.last().is_some_and(|last| self.bytes - size(&last.kv) >= self.capacity)
        {
            self.following = self.entries.pop().map(|entry| entry.kv);
            self.bytes -= self.following.as_ref().map_or(0, size);
        }
    }
}

/// Rows that tie are in key order.
fn order(selection: &Selection<'_>, a: &KeyValue, b: &KeyValue) -> Ordering {
    selection.order(a, b).then_with(|| a.key.cmp(&b.key))
}

async fn with_value(view: &View<'_>, entry: Entry, at: At) -> Result<Entry, Error> {
    if entry.omitted_bytes == 0 {
        return Ok(entry);
    }

    let key = Key(entry.kv.key.clone());
    let read = || async { Ok(view.whole_row(&key, at).await?) };
    let row = patiently(read).await?.ok_or(Status::CORRUPT)?;

    // The Txn's own put may have changed the header.
    Ok(Entry { kv: KeyValue { value: row.value.0, ..entry.kv }, omitted_bytes: 0 })
}
