//! Reads the remainder of a large Range in parts, all at one version.
//!
//! In key order, only the position is kept between two parts. Any other order needs all keys and headers in memory, but
//! none of the values.

use std::collections::VecDeque;

use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use plinth_api::ErrorCode;
use plinth_client::RowOptions;
use plinth_etcd::{KeyValue, RangeRequest, RangeSize, Status};
use plinth_types::{Key, KeyRange, KeyRow, LARGE_VALUE_LIMIT};

use super::selection::{Selection, size};
use crate::core::engine::Scoped;
use crate::core::memory::Reservation;
use crate::core::reader::{At, PAGE_ROWS, Reader};
use crate::etcd::convert::etcd_key_value;
use crate::etcd::error::Error;
use crate::etcd::patience::patiently;

/// A part ends with the row that reaches this size. It is then below the 4 MiB that gRPC's clients accept by default.
pub(super) const PART_BYTES: usize = 1 << 20;
/// The values of a sorted part that are read at once.
const CONCURRENT_READS: usize = 32;

/// A row of the response whose value may not have been read yet.
struct Entry {
    kv: KeyValue,
    /// The length of the value if the response needs it and `kv` lacks it, and otherwise 0.
    omitted_bytes: usize,
}

/// A position in a range that is read in key order.
#[derive(Clone)]
struct Cursor {
    /// The keys that have not been read. `None` at the end of the response.
    unread: Option<KeyRange>,
    /// The rows that the limit still allows.
    wanted: usize,
    /// True once a row beyond the limit has been seen.
    more: bool,
}

/// The position after a page, its rows, and their memory.
type Page = (Cursor, Vec<Entry>, Reservation);

impl Cursor {
    /// Reads the next page, and returns those of its rows that belong to the response. After an error the cursor is unchanged.
    async fn advance(
        &mut self,
        reader: &mut Reader<'_>,
        request: &RangeRequest,
        at: At,
        with_values: bool,
        pending_bytes: usize,
    ) -> Result<Vec<Entry>, Error> {
        let Some(range) = &self.unread else { return Ok(Vec::new()) };
        let selection = Selection::new(request);
        let rows = if selection.is_filtered() { PAGE_ROWS } else { self.wanted.saturating_add(1) };
        let page = reader
            .page(range, at, rows, selection.is_reverse(), with_values, pending_bytes)
            .await?;

        let entries = page.rows.into_iter().map(|KeyRow { key, row }| {
            let is_omitted = row.is_value_omitted() && !request.keys_only;
            let omitted_bytes = if is_omitted { row.value_bytes() } else { 0 };
            Entry { kv: etcd_key_value(key, row), omitted_bytes }
        });
        let mut entries: Vec<Entry> =
            entries.filter(|it| selection.passes_filters(&it.kv)).collect();

        self.more = entries.len() > self.wanted;
        entries.truncate(self.wanted);
        self.wanted -= entries.len();
        self.unread = page.rest.filter(|rest| !self.more && !rest.is_empty());
        Ok(entries)
    }
}

/// The rows of a response that have not been sent. The caller must have authorized the range.
pub(super) struct Remainder {
    request: RangeRequest,
    range: KeyRange,
    at: At,
    /// The rows in key order. For other orders, the cursor is at its end.
    cursor: Cursor,
    /// The rows in any other order.
    sorted: VecDeque<Entry>,
    _sorted_memory: Option<Reservation>,
}

impl Remainder {
    /// Continues a response in key order after its `first` rows.
    pub(super) fn after(
        request: RangeRequest,
        range: &KeyRange,
        at: At,
        first: &[KeyValue],
    ) -> Remainder {
        let selection = Selection::new(&request);
        debug_assert!(selection.is_in_key_order() && !first.is_empty());
        let unread = first
            .last()
            .and_then(|kv| range.after(&Key::from(&kv.key[..]), selection.is_reverse()));
        let cursor = Cursor { unread, wanted: selection.limit() - first.len(), more: false };
        Remainder {
            request,
            range: range.clone(),
            at,
            cursor,
            sorted: VecDeque::new(),
            _sorted_memory: None,
        }
    }

    /// Sorts a range by a field of its rows' headers.
    pub(super) async fn sorted(
        scoped: &Scoped<'_>,
        request: RangeRequest,
        range: &KeyRange,
        at: At,
    ) -> Result<Remainder, Error> {
        let (selection, mut reader) = (Selection::new(&request), Reader::new(scoped).await?);
        let mut cursor = Cursor { unread: Some(range.clone()), wanted: usize::MAX, more: false };
        let (mut entries, mut bytes, mut more) = (Vec::new(), 0, false);
        while cursor.unread.is_some() {
            let page = cursor.advance(&mut reader, &request, at, false, bytes).await?;
            bytes += page.iter().map(|it| size(&it.kv)).sum::<usize>();
            entries.extend(page);

            // The sort is stable, so rows that tie stay in key order.
            if cursor.unread.is_none() || entries.len() / 2 > selection.limit() {
                entries.sort_by(|a, b| selection.order(&a.kv, &b.kv));
                more |= entries.len() > selection.limit();
                entries.truncate(selection.limit());
                bytes = entries.iter().map(|it| size(&it.kv)).sum();
            }
        }

        // The memory for a part is included, because responses that wait while they hold memory could block each other.
        reader.keep(bytes + PART_BYTES + LARGE_VALUE_LIMIT).await?;
        let cursor = Cursor { more, ..cursor };
        Ok(Remainder {
            request,
            range: range.clone(),
            at,
            cursor,
            sorted: entries.into(),
            _sorted_memory: Some(reader.finish()),
        })
    }

    /// Returns true if every part has been read.
    pub(super) fn is_empty(&self) -> bool {
        self.cursor.unread.is_none() && self.sorted.is_empty()
    }

    /// Returns the response's field `more`, once the remainder [is empty](Remainder::is_empty).
    pub(super) fn more(&self) -> bool {
        debug_assert!(self.is_empty());
        self.cursor.more
    }

    pub(super) fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Makes the remainder the whole response. No part may have been read.
    pub(super) fn include_first_rows(&mut self) {
        let selection = Selection::new(&self.request);
        if selection.is_in_key_order() {
            self.cursor =
                Cursor { unread: Some(self.range.clone()), wanted: selection.limit(), more: false };
        }
    }

    /// Returns the size of the remaining rows and the response's field `more`, without reading any value.
    pub(super) async fn measure(&self, scoped: &Scoped<'_>) -> Result<(RangeSize, bool), Error> {
        let mut size = RangeSize::default();
        self.sorted.iter().try_for_each(|it| size.add(&it.kv, it.omitted_bytes))?;

        let mut cursor = self.cursor.clone();
        while cursor.unread.is_some() {
            let (next, page, _memory) =
                self.read_page(scoped, &cursor, false).await.map_err(|error| {
                    // Nothing is sent yet, so a client that named no revision can simply try again.
                    let may_retry =
                        matches!(self.at, At::Recent(_)) && *error.status() == Status::COMPACTED;
                    if may_retry { Status::TIMEOUT.into() } else { error }
                })?;
            page.iter().try_for_each(|it| size.add(&it.kv, it.omitted_bytes))?;
            cursor = next;
        }
        Ok((size, cursor.more))
    }

    /// Reads the next part, which may be empty.
    pub(super) async fn next(
        &mut self,
        scoped: &Scoped<'_>,
    ) -> Result<(Vec<KeyValue>, Reservation), Error> {
        if !self.sorted.is_empty() {
            let kvs = patiently(|| self.read_sorted(scoped)).await?;
            self.sorted.drain(..kvs.len());
            return Ok((kvs, scoped.reserve(0).await?));
        }

        let (cursor, page, memory) =
            self.read_page(scoped, &self.cursor, !self.request.keys_only).await?;
        self.cursor = cursor;
        Ok((page.into_iter().map(|it| it.kv).collect(), memory))
    }

    /// Reads the page at `cursor`, and returns the position after it. Each page waits for its own memory, so that other
    /// requests get their turns. It outlasts a recovery, since a response that has begun cannot be repeated.
    fn read_page<'a>(
        &'a self,
        scoped: &'a Scoped<'a>,
        cursor: &'a Cursor,
        with_values: bool,
    ) -> BoxFuture<'a, Result<Page, Error>> {
        Box::pin(patiently(move || async move {
            let (mut cursor, mut reader) = (cursor.clone(), Reader::new(scoped).await?);
            let page = cursor
                .advance(&mut reader, &self.request, self.at, with_values, 0)
                .await
                .map_err(expired)?;
            reader.keep(page.iter().map(|it| size(&it.kv)).sum()).await?;
            Ok((cursor, page, reader.finish()))
        }))
    }

    /// Returns the first sorted rows with their values.
    async fn read_sorted(&self, scoped: &Scoped<'_>) -> Result<Vec<KeyValue>, Error> {
        let (mut rows, mut bytes) = (0, 0);
        while let Some(entry) = self.sorted.get(rows).filter(|_| bytes < PART_BYTES) {
            bytes += size(&entry.kv) + entry.omitted_bytes;
            rows += 1;
        }

        let reads = stream::iter(0..rows).map(|index| self.with_value(scoped, &self.sorted[index]));
        reads.buffered(CONCURRENT_READS).try_collect().await
    }

    async fn with_value(&self, scoped: &Scoped<'_>, entry: &Entry) -> Result<KeyValue, Error> {
        if entry.omitted_bytes == 0 {
            return Ok(entry.kv.clone());
        }

        let range = KeyRange::single(&Key(entry.kv.key.clone()));
        let options = RowOptions { limit: 1, ..RowOptions::default() };
        let page = scoped
            .database()
            .rows_as_of(&range, self.at.version(), options, scoped.deadline())
            .await;
        let row = page?.rows.pop();
        let KeyRow { key, row } = row.ok_or(Status::CORRUPT)?;
        Ok(etcd_key_value(key, row))
    }
}

/// Reports a version that has left the history as compacted, which ends the retries.
fn expired(error: Error) -> Error {
    if error.has_cause(ErrorCode::TransactionTooOld) { Status::COMPACTED.into() } else { error }
}
