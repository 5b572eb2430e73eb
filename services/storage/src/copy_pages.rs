//! Pages of what is on disk, for a storage that takes a copy.

use plinth_api::storage::{KeyValue, Page, PageRequest};
use plinth_store::{Direction, Scanned, StoreError};
use plinth_types::{Key, KeyRange, KeyRow, Row, StoreId, Version};

use crate::compat::stored_rows;
use crate::config::Limits;
use crate::copy::checksum;
use crate::history::reader::ArchiveRead;
use crate::large_values::ValueStore;
use crate::refusal::Refusal;
use crate::stream::Stream;
use crate::tables::{self, Base as _, OnDisk, SCAN};

type KeyRows = Vec<(Key, Row)>;

/// A page that may be read now.
pub struct PageRead {
    /// The page without its rows.
    page: Page,
    limit: usize,
    with_rows: bool,
    /// Present if the page may be the copy's last.
    last_change: Option<LastChange>,
}

/// Finds the version since which a tag is unchanged.
struct LastChange {
    /// An upper bound of that version.
    at_most: Version,
    /// The inherited history and the tag's keys, if the tag has no history of its own.
    inherited: Option<(ArchiveRead, Vec<KeyRange>)>,
}

impl LastChange {
    fn of(stream: &Stream) -> LastChange {
        let archive = stream.archive();
        let read = stream.archived_changes(archive.readable_from()).ok();
        let inherited = read.filter(|_| archive.is_only_inherited());
        LastChange {
            at_most: archive.last_change(),
            inherited: inherited.map(|read| (read, stream.ranges().to_vec())),
        }
    }

    /// Blocks. An empty shard that was split off a busy one is recognised, unless there is too much history for one read.
    fn find(self, store: &ValueStore, durable: Version) -> Version {
        let untouched = self.inherited.filter(|(read, ranges)| {
            read.changes(store, ranges, durable).is_ok_and(|it| it.changes.is_empty() && !it.more)
        });
        untouched.map_or(self.at_most, |(read, _)| read.version).min(durable)
    }
}

impl PageRead {
    /// Reads the rows. Blocks. No write of the tag may begin until this returns.
    ///
    /// # Errors
    /// The disk fails, or rows in the old format were requested and have been converted.
    pub fn read(self, store: &ValueStore) -> Result<Page, Refusal> {
        let PageRead { mut page, limit, with_rows, last_change } = self;
        let (table, is_raw) = (tables::table(page.tag), page.versions.is_none());
        let scan = |range: &KeyRange| match is_raw {
            true => stored_rows::scan(store.rows(), table, range),
            false => OnDisk { store, table }.scan(range, Direction::Forward, SCAN),
        };
        let (rows, end) = rows(scan, &page.range, limit)?;
        if is_raw && !stored_rows::are_available(store.rows(), table) {
            return Err(Refusal::NoCopy(page.tag));
        }
        let last_change = last_change.filter(|_| end == page.range.to);
        page.unchanged_since = last_change.map(|it| it.find(store, page.version));
        page.range.to = end;
        if with_rows && !rows.iter().all(|(_, row)| row.has_default_fields()) {
            page.rows = Some(rows.into_iter().map(|(key, row)| KeyRow { key, row }).collect());
            page.versions = None;
        } else {
            if let Some(versions) = &mut page.versions {
                versions.extend(rows.iter().map(|(_, row)| row.changed.unwrap_or_default()));
            }
            let item = |(key, row): (Key, Row)| KeyValue { key, value: row.value };
            page.items = rows.into_iter().map(item).collect();
        }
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
    stream: Option<&Stream>,
    request: &PageRequest,
    limits: Limits,
) -> Result<PageRead, Refusal> {
    let PageRequest { source, newcomer, tag, range, at_least, limit_bytes, .. } = request;
    if *source != here {
        return Err(Refusal::OtherStore { asked: *source, here });
    }
    let lacking = || Refusal::NoCopy(*tag);
    let stream = stream.ok_or_else(lacking)?;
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
        versions: request.with_versions.then(Vec::new),
        rows: None,
        checksum: 0,
        unchanged_since: None,
    };
    let is_last_range = stream.ranges().iter().all(|held| held.from <= range.from);
    Ok(PageRead {
        page,
        limit,
        with_rows: request.with_rows,
        last_change: is_last_range.then(|| LastChange::of(stream)),
    })
}

/// The rows of a range up to about `limit` bytes, at least one, and where they end.
fn rows(
    scan: impl Fn(&KeyRange) -> Result<Scanned<(Key, Row)>, StoreError>,
    range: &KeyRange,
    limit: usize,
) -> Result<(KeyRows, Option<Key>), StoreError> {
    let mut items = Vec::new();
    let mut bytes = 0;
    let mut rest = range.clone();
    loop {
        let Scanned { rows, is_cut } = scan(&rest)?;
        for (key, row) in rows {
            let size = key.0.len() + row.value.0.len();
            if bytes + size > limit && !items.is_empty() {
                return Ok((items, Some(key)));
            }
            bytes += size;
            rest.from = key.successor();
            items.push((key, row));
        }
        if !is_cut {
            return Ok((items, range.to.clone()));
        }
    }
}
