//! Pages of what is on disk, for a storage that takes a copy.

use std::collections::BTreeMap;

use plinth_api::storage::{KeyValue, Page, PageRequest};
use plinth_store::{Direction, Reader};
use plinth_types::{Key, KeyRange, StoreId, Tag, Value};

use crate::config::Limits;
use crate::copy::checksum;
use crate::records::{self, OnDisk};
use crate::refusal::Refusal;
use crate::stream::Stream;
use crate::window::{Base as _, SCAN};

/// A page that may be read now.
pub struct PageRead {
    /// The page without its rows.
    page: Page,
    limit: usize,
}

impl PageRead {
    /// Reads the rows. Blocks. No write of the tag may begin until this returns.
    ///
    /// # Errors
    /// The disk fails.
    pub fn read(self, store: &dyn Reader) -> Result<Page, Refusal> {
        let PageRead { mut page, limit } = self;
        (page.items, page.range.to) = rows(store, page.tag, &page.range, limit)?;
        page.checksum = checksum(&page);
        Ok(page)
    }
}

/// Prepares the read of a page. No write of the tag may be in flight, so that the whole page is as of the durable
/// version, which is known to be committed.
///
/// # Errors
/// It is asked of another directory, or there is no whole copy of the keys here.
/// [`Refusal::Future`] may pass: the version is not durable yet, or a write is under way.
pub fn page(
    here: StoreId,
    streams: &BTreeMap<Tag, Stream>,
    request: &PageRequest,
    limits: Limits,
) -> Result<PageRead, Refusal> {
    let PageRequest { source, newcomer, tag, range, at_least, limit_bytes, .. } = request;
    if *source != here {
        return Err(Refusal::OtherStore { asked: *source, here });
    }
    let lacking = || Refusal::NoCopy(*tag);
    let stream = streams.get(tag).ok_or_else(lacking)?;
    let is_held = stream.ranges().iter().any(|held| held.covers(range));
    if !is_held || range.is_empty() || stream.copy().is_some() {
        return Err(lacking());
    }
    let durable = stream.durable();
    if durable.version < *at_least || stream.is_writing() {
        return Err(Refusal::Future { asked: *at_least, at: durable.version });
    }
    let limit = usize::try_from(*limit_bytes).unwrap_or(usize::MAX).min(limits.page_bytes);
    let page = Page {
        source: here,
        newcomer: *newcomer,
        tag: *tag,
        version: durable.version,
        epoch: durable.epoch,
        range: range.clone(),
        items: Vec::new(),
        checksum: 0,
    };
    Ok(PageRead { page, limit })
}

/// The rows of a range up to about `limit` bytes, at least one, and where they end.
fn rows(
    store: &dyn Reader,
    tag: Tag,
    range: &KeyRange,
    limit: usize,
) -> Result<(Vec<KeyValue>, Option<Key>), Refusal> {
    let base = OnDisk { store, table: records::table(tag) };
    let mut items: Vec<KeyValue> = Vec::new();
    let mut bytes = 0;
    let mut rest = range.clone();
    loop {
        let rows = base.scan(&rest, Direction::Forward, SCAN)?;
        let is_last = rows.len() < SCAN;
        for (key, value) in rows {
            let size = key.len() + value.len();
            if bytes + size > limit && !items.is_empty() {
                return Ok((items, Some(Key(key))));
            }
            bytes += size;
            rest.from = Key(key.clone()).successor();
            items.push(KeyValue { key: Key(key), value: Value(value) });
        }
        if is_last {
            return Ok((items, range.to.clone()));
        }
    }
}
