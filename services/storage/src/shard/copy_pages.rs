//! Pages of what is on disk, for a storage that takes a copy.

use bytes::Bytes;
use plinth_api::storage::PageRequest;
use plinth_store::{Direction, Reader, ScanLimit, Scanned, StoreError, Table};
use plinth_types::{Key, KeyRange, StoreId, Version};

use crate::config::Limits;
use crate::format::history::reader::ArchiveRead;
use crate::format::large_values::ValueStore;
use crate::format::row;
use crate::format::tables::{self, HEADERS, USER};
use crate::refusal::Refusal;
use crate::shard::copy::PageHeader;
use crate::shard::stream::Stream;

/// The first rows of a page, which show whether its values are large.
const PROBE: ScanLimit = ScanLimit { rows: 8, bytes: 4 << 10 };
/// So many large values fill a page.
const LARGE_ROWS: usize = 512;

/// A page that may be read now.
pub struct PageRead {
    /// Its range is the requested one.
    header: PageHeader,
    limit: usize,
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
    /// Returns the version that the page is as of.
    pub(crate) fn version(&self) -> Version {
        self.header.position.version
    }

    /// Reads and packs the page. Blocks. No write of the tag may begin until this returns.
    ///
    /// # Errors
    /// The disk fails.
    pub fn read(self, store: &ValueStore) -> Result<Bytes, Refusal> {
        let PageRead { mut header, limit, last_change } = self;
        let (table, range) = (tables::table(header.tag), &header.range);

        let mut limit = ScanLimit { bytes: limit, ..ScanLimit::BULK };
        if table == USER && has_large_values(store, range)? {
            // A bulk scan would read thousands of stubs, of which the page takes a few.
            limit.rows = LARGE_ROWS;
        }
        let scanned = scan_intact(store, table, range, limit)?;

        let covered = tables::split(range, &scanned, Direction::Forward).0;
        let last_change = last_change.filter(|_| covered == *range);
        header.unchanged_since = last_change.map(|it| it.find(store, header.position.version));
        header.range = covered;
        Ok(header.pack(scanned.rows).map_err(tables::unsealed)?)
    }
}

fn scan(
    store: &dyn Reader,
    table: Table,
    range: &KeyRange,
    limit: ScanLimit,
) -> Result<Scanned, StoreError> {
    let (from, to) = (range.from.as_bytes(), range.to.as_ref().map(Key::as_bytes));
    store.scan_part(table, from, to, Direction::Forward, limit)
}

/// Scans fewer rows if there is damage among them, and fails only at the first row. The newcomer
/// then asks another member for that row, which may have damage elsewhere in the same page.
fn scan_intact(
    store: &dyn Reader,
    table: Table,
    range: &KeyRange,
    mut limit: ScanLimit,
) -> Result<Scanned, StoreError> {
    loop {
        match scan(store, table, range, limit) {
            Err(StoreError::Corrupt { .. }) if limit.rows > 1 => limit.rows /= 2,
            result => return result,
        }
    }
}

/// Returns true if most of the first rows of a range are stubs.
fn has_large_values(store: &ValueStore, range: &KeyRange) -> Result<bool, StoreError> {
    let rows = scan(store, HEADERS, range, PROBE)?.rows;
    Ok(2 * rows.iter().filter(|(_, stored)| row::is_stub(stored)).count() > rows.len())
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
    let limit = usize::try_from(*limit_bytes).unwrap_or(usize::MAX).min(limits.page_bytes).max(1);
    let header = PageHeader {
        source: here,
        newcomer: *newcomer,
        tag: *tag,
        position: durable,
        range: range.clone(),
        with_versions: true,
        unchanged_since: None,
    };
    let is_last_range = stream.ranges().iter().all(|held| held.from <= range.from);
    Ok(PageRead { header, limit, last_change: is_last_range.then(|| LastChange::of(stream)) })
}
