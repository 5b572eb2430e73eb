//! Measures a large list of rows, and reads it in parts.

use futures::future::BoxFuture;
use plinth_data::Freshness;
use plinth_data::memory::Reservation;
use plinth_data::reader::{At, Reader};
use plinth_data::view::View;
use plinth_etcd::{KeyValue, RangeSize, Status};
use plinth_types::Key;

use super::range::freshness;
use super::range_cursor::{Cursor, Entry, Query, Source};
use super::range_sort::Sorter;
use super::selection::{Selection, size};
use crate::call::Call;
use crate::error::Error;
use crate::patience::patiently;

/// When the end of a list must be known.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// Empty parts may follow the last row.
    Eventually,
    /// The remainder is empty after the part with the last row. This costs a small read for each part.
    WithLastRow,
}

/// The rows of a list that have not been sent.
pub(super) enum Remainder {
    ByKey(Cursor),
    Sorted(Box<Sorter>),
}

impl Remainder {
    /// Continues a list after its `first` rows. There may be any only if it is in key order.
    pub(super) fn after(query: &Query, first: &[KeyValue]) -> Remainder {
        let selection = Selection::new(&query.request);
        if !selection.is_in_key_order() {
            debug_assert!(first.is_empty());
            return Remainder::Sorted(Box::new(Sorter::new(selection.limit())));
        }

        let unread = match first.last() {
            Some(kv) => query.range.after(&Key::from(&kv.key[..]), selection.is_reverse()),
            None => Some(query.range.clone()),
        };
        Remainder::ByKey(Cursor::new(unread, selection.limit() - first.len()))
    }

    /// Returns true if every part has been read.
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Remainder::ByKey(cursor) => cursor.is_at_end(),
            Remainder::Sorted(sorter) => sorter.is_at_end(),
        }
    }

    /// Returns the response's field `more`, once the remainder [is empty](Remainder::is_empty).
    pub(super) fn more(&self) -> bool {
        debug_assert!(self.is_empty());
        match self {
            Remainder::ByKey(cursor) => cursor.more(),
            Remainder::Sorted(sorter) => sorter.more(),
        }
    }

    /// Reads the next part, which may be empty. A response may take minutes, so this checks the caller's grant again.
    pub(super) async fn next(
        &mut self,
        call: &Call,
        source: Source<'_>,
        end: End,
    ) -> Result<(Vec<KeyValue>, Reservation), Error> {
        let Query { request, range, at } = source.query;
        let freshness = match at {
            At::Recent(_) => freshness(request),
            At::Past(_) => Freshness::Strict,
        };
        let scoped = patiently(|| call.admit_continuation()).await?;
        let view = scoped.continued_view(range, freshness)?;

        let (part, memory) = self.read(&view, source, !source.query.request.keys_only, end).await?;
        Ok((part.into_iter().map(|it| it.kv).collect(), memory))
    }

    /// A read outlasts a recovery, since a response that has begun cannot be repeated.
    fn read<'a>(
        &'a mut self,
        view: &'a View<'a>,
        source: Source<'a>,
        with_values: bool,
        end: End,
    ) -> BoxFuture<'a, Result<(Vec<Entry>, Reservation), Error>> {
        Box::pin(async move {
            match self {
                Remainder::ByKey(cursor) => {
                    let (next, page, memory) =
                        patiently(|| read_page(view, source, cursor.clone(), with_values, end))
                            .await?;
                    *cursor = next;
                    Ok((page, memory))
                }
                Remainder::Sorted(sorter) => {
                    let part = sorter.next(view, source, with_values).await?;

                    // The part counts against the sorter's budget, so that a client that stalls is noticed when others wait for that.
                    let mut memory = view.scoped().reserve(0).await?;
                    memory.settle(part.iter().map(|it| size(&it.kv)).sum());
                    Ok((part, memory))
                }
            }
        })
    }
}

/// Returns the position after a page, and its rows. Each page waits for its own memory, so that other requests get their turns.
async fn read_page(
    view: &View<'_>,
    source: Source<'_>,
    mut cursor: Cursor,
    with_values: bool,
    end: End,
) -> Result<(Cursor, Vec<Entry>, Reservation), Error> {
    let mut reader = Reader::new(view).await?;
    let page = cursor.advance(&mut reader, source, with_values, 0).await?;
    reader.keep(page.iter().map(|it| size(&it.kv)).sum()).await?;
    if end == End::WithLastRow && !page.is_empty() {
        cursor.look_ahead(&mut reader, source).await?;
    }
    Ok((cursor, page, reader.finish()))
}

/// Returns the size of a list and the response's field `more`. Reads values only if they decide which rows it has.
pub(super) async fn measure(
    view: &View<'_>,
    source: Source<'_>,
) -> Result<(RangeSize, bool), Error> {
    let query = source.query;
    let mut rest = match Selection::new(&query.request).limit() {
        // Without a limit, the size is the same in any order.
        usize::MAX => Remainder::ByKey(Cursor::new(Some(query.range.clone()), usize::MAX)),
        _ => Remainder::after(query, &[]),
    };

    let mut size = RangeSize::default();
    while !rest.is_empty() {
        let (part, _memory) =
            rest.read(view, source, false, End::Eventually).await.map_err(|error| {
                // Nothing is sent yet, so a client that named no revision can simply try again.
                let may_retry =
                    matches!(query.at, At::Recent(_)) && *error.status() == Status::COMPACTED;
                if may_retry { Status::TIMEOUT.into() } else { error }
            })?;
        part.iter().try_for_each(|it| size.add(&it.kv, it.omitted_bytes))?;
    }
    Ok((size, rest.more()))
}
