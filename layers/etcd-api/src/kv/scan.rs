//! Runs compares and selections over the pages of a range.

use plinth_data::reader::{At, PAGE_ROWS, Reader};
use plinth_etcd::{Compare, CompareTarget, RangeResponse};
use plinth_types::{Key, KeyRange, KeyRow};

use super::compare::{holds, holds_without_key};
use super::overlay::Overlay;
use super::selection::{Selection, size};
use crate::convert::etcd_key_value;
use crate::error::Error;

/// Evaluates a compare on its keys, which are `range`.
pub(super) async fn compare(
    reader: &mut Reader<'_>,
    compare: &Compare,
    range: KeyRange,
    at: At,
) -> Result<bool, Error> {
    let with_values = compare.target() == CompareTarget::Value;
    let (mut rest, mut has_key) = (Some(range).filter(|range| !range.is_empty()), false);
    while let Some(range) = rest {
        let page = reader.page(&range, at, PAGE_ROWS, false, with_values, 0).await?;
        has_key |= !page.rows.is_empty();
        if !page.rows.into_iter().all(|it| holds(compare, &etcd_key_value(it.key, it.row))) {
            return Ok(false);
        }
        rest = page.rest;
    }
    Ok(has_key || holds_without_key(compare))
}

/// Runs a selection over `range` as `overlay` has changed it. The response has no header.
pub(super) async fn select(
    reader: &mut Reader<'_>,
    mut selection: Selection<'_>,
    range: &KeyRange,
    at: At,
    overlay: &Overlay,
) -> Result<RangeResponse, Error> {
    let is_changed = overlay.touches(range);
    // Storages count only what they store, and a single key is cheaper to read than to count.
    let is_counted_here = is_changed || range.as_single().is_some();
    let (is_reverse, is_page) = (selection.is_reverse(), selection.is_page());
    let mut rest = Some(range.clone()).filter(|range| !range.is_empty());
    while let Some(unread) = rest.take_if(|_| is_counted_here || !selection.is_complete()) {
        let (rows, with_values) = (selection.wanted_rows(), selection.needs_values());
        let mut page =
            reader.page(&unread, at, rows, is_reverse, with_values, selection.bytes()).await?;
        if is_changed {
            page = overlay.apply_to_page(unread, page, is_reverse);
        }
        for KeyRow { key, row } in page.rows {
            selection.push(etcd_key_value(key, row));
        }
        rest = page.rest;
    }
    let count = match rest {
        None => selection.seen(),
        Some(rest) => Box::pin(reader.count(range, selection.seen(), &rest, at)).await?,
    };
    let response = selection.finish(count);
    if let Some(last) = response.kvs.last().filter(|_| response.more && is_page && !is_counted_here)
    {
        let next = KeyRange { from: Key(last.key.clone()).successor(), to: range.to.clone() };
        reader.remember_count(at, next, count.saturating_sub(response.kvs.len() as u64));
    }
    reader.keep(response.kvs.iter().map(size).sum()).await?;
    Ok(response)
}
