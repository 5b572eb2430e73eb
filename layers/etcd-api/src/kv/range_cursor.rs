//! Reads the rows of a Range page by page in key order, all at one version.

use bytes::Bytes;
use plinth_api::ErrorCode;
use plinth_data::reader::{At, PAGE_ROWS, Reader};
use plinth_etcd::{KeyValue, RangeRequest, Status};
use plinth_types::{KeyRange, KeyRow};

use super::overlay::Overlay;
use super::selection::Selection;
use crate::convert::etcd_key_value;
use crate::error::Error;

/// A part ends with the row that reaches this size. It is then below the 4 MiB that gRPC's clients accept by default.
pub(super) const PART_BYTES: usize = 1 << 20;

/// A list of rows in a response.
pub(super) struct Query {
    /// The filters, the order and the limit.
    pub(super) request: RangeRequest,
    pub(super) range: KeyRange,
    pub(super) at: At,
}

/// The source of a list's rows.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) query: &'a Query,
    /// The earlier writes of the same Txn. A query of a named revision does not see them.
    pub(super) overlay: &'a Overlay,
}

/// A row of the response whose value may not have been read yet.
pub(super) struct Entry {
    pub(super) kv: KeyValue,
    /// The length of the value if the response needs it and `kv` lacks it, and otherwise 0.
    pub(super) omitted_bytes: usize,
}

/// A position in a range.
#[derive(Clone)]
pub(super) struct Cursor {
    /// The keys that have not been read. `None` at the end of the response.
    unread: Option<KeyRange>,
    /// The rows that the limit still allows.
    wanted: usize,
    more: bool,
}

impl Cursor {
    pub(super) fn new(unread: Option<KeyRange>, wanted: usize) -> Cursor {
        Cursor { unread: unread.filter(|range| !range.is_empty()), wanted, more: false }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.unread.is_none()
    }

    /// Returns true once a row beyond the limit has been seen.
    pub(super) fn more(&self) -> bool {
        self.more
    }

    /// Reads the next page, and returns those of its rows that belong to the response. After an error the cursor is unchanged.
    pub(super) async fn advance(
        &mut self,
        reader: &mut Reader<'_>,
        source: Source<'_>,
        with_values: bool,
        pending_bytes: usize,
    ) -> Result<Vec<Entry>, Error> {
        let Some(range) = &self.unread else { return Ok(Vec::new()) };
        let (request, at) = (&source.query.request, source.query.at);
        let selection = Selection::new(request);
        let is_changed = matches!(at, At::Recent(_)) && source.overlay.touches(range);

        let may_skip_rows = is_changed || selection.is_filtered();
        let rows = if may_skip_rows { PAGE_ROWS } else { self.wanted.saturating_add(1) };
        let page =
            reader.page(range, at, rows, selection.is_reverse(), with_values, pending_bytes).await;
        let mut page = page.map_err(|failure| expired(failure.into()))?;
        if is_changed {
            page = source.overlay.apply_to_page(range.clone(), page, selection.is_reverse());
        }

        let entries = page.rows.into_iter().map(|KeyRow { key, row }| {
            let is_omitted = row.is_value_omitted() && !request.keys_only;
            let omitted_bytes = if is_omitted { row.value_bytes() } else { 0 };
            let mut kv = etcd_key_value(key, row);
            // The overlay's rows come with their values.
            if request.keys_only && !with_values {
                kv.value = Bytes::new();
            }
            Entry { kv, omitted_bytes }
        });
        let mut entries: Vec<Entry> =
            entries.filter(|it| selection.passes_filters(&it.kv)).collect();

        self.more = entries.len() > self.wanted;
        entries.truncate(self.wanted);
        self.wanted -= entries.len();
        self.unread = page.rest.filter(|rest| !self.more && !rest.is_empty());
        Ok(entries)
    }

    /// Skips the rows that the response omits, so that the cursor is at its end unless another row follows.
    pub(super) async fn look_ahead(
        &mut self,
        reader: &mut Reader<'_>,
        source: Source<'_>,
    ) -> Result<(), Error> {
        while !self.is_at_end() {
            // For a cursor that wants no rows, any row of the response is beyond the limit.
            let mut probe = Cursor::new(self.unread.clone(), 0);
            probe.advance(reader, source, false, 0).await?;
            if probe.more && self.wanted > 0 {
                break;
            }
            (self.unread, self.more) = (probe.unread, probe.more);
        }
        Ok(())
    }
}

/// Reports a version that has left the history as compacted, which ends the retries.
fn expired(error: Error) -> Error {
    if error.has_cause(ErrorCode::TransactionTooOld) { Status::COMPACTED.into() } else { error }
}
