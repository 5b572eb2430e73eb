//! A copy of a tag that is taken from a member of its team. Pure: pages in, rows to be written out.
//!
//! The copy is taken in pages, in the order of keys. A page is what a member has *on disk* for a
//! range of keys, all of it as of one version, which is known to be committed. Pages need not be as
//! of the same version, nor come from the same member: the source keeps nothing for the newcomer,
//! may restart, and another member may go on where it left off. What makes one copy of them:
//!
//! - each page is as of the version of the one before or a later one. F is the first page's, W the
//!   last one's;
//! - the logs are followed from F on, and at version v only those keys are changed whose page is as of
//!   a version below v; the others have that change already. Since versions ascend with keys, these
//!   are all keys below one boundary ([`Copying::settled_from`]);
//! - so once everything up to W has been applied, every key is as every other member has it, and the
//!   copy is *whole*. Before that it is no state that the cluster ever had, and nothing of it is read.
//!
//! The logs must hold the tag from F on. They do when they count this storage among the tag's members
//! before the first page is asked for: what they have dropped by then is durable in every member, and
//! so in the one that the first page comes from; what comes later they keep until this storage pops it.
//! Where they have dropped more, a pull says so, and the copy is begun again.
//!
//! A crash half-way is seen: while a copy is not whole, its tag has a `copy` row and no `tag` row, and
//! that row counts only pages that are durable. The last step that makes it whole replaces the one by the
//! other, atomically. After a restart the copy continues from the last page that the row counts.
//!
//! A repair writes its rows before it counts them, so that the store can make a table file of them. A crash in between
//! leaves rows whose keys the source may delete before their page is fetched again. A copy that resumes therefore first
//! deletes all keys that it has yet to fetch.
//!
//! A page holds the rows as they are stored, with their large values.
//!
//! The next pages are fetched while a group is written. They are taken only once that write is durable, and only if the copy
//! still needs them, so fetching ahead changes nothing above. Memory is bounded: two groups are in flight at a time,
//! and of a page only its first key and version are kept, of pages as of one version only the first one's.

mod stored_page;

use plinth_api::storage::CopyStatus;
use plinth_store::record::RecordError;
use plinth_store::{Batch, Change};
use plinth_types::{Key, KeyRange, Tag, Version};

pub use self::stored_page::{PageFault, PageHeader, StoredPage};
use crate::format::history::archive::Archive;
use crate::format::records::{self, CopyRecord, Position, StoredCopy};
use crate::format::tables;

/// What is to be asked for next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Want {
    /// The keys.
    pub range: KeyRange,
    /// As of this version at the earliest.
    pub at_least: Version,
}

impl Want {
    /// Returns the request that follows a page, unless that page ends its range.
    pub(crate) fn after(&self, page: &PageHeader) -> Option<Want> {
        let range = KeyRange { from: page.range.to.clone()?, to: self.range.to.clone() };
        (!range.is_empty()).then_some(Want { range, at_least: page.position.version })
    }
}

/// A copy while it is taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Copying {
    record: CopyRecord,
    /// Where the keys begin that have come as of each version. Both ascend.
    parts: Vec<(Key, Version)>,
}

impl Copying {
    /// Nothing has come yet.
    #[must_use]
    pub fn begin(ranges: Vec<KeyRange>) -> Copying {
        Copying { record: CopyRecord::begin(ranges), parts: Vec::new() }
    }

    /// Resumes a copy that was found on disk.
    #[must_use]
    pub fn restore((record, parts): StoredCopy) -> Copying {
        Copying { record, parts }
    }

    /// The copy's state on disk.
    #[must_use]
    pub fn record(&self) -> &CopyRecord {
        &self.record
    }

    /// Whether it is a copy of these keys.
    #[must_use]
    pub fn is_of(&self, ranges: &[KeyRange]) -> bool {
        CopyRecord::begin(ranges.to_vec()).ranges == self.record.ranges
    }

    /// Whether every page has come.
    #[must_use]
    pub fn has_everything(&self) -> bool {
        self.record.next.is_none()
    }

    /// Whether the copy is whole once everything up to this version has been applied.
    #[must_use]
    pub fn is_whole_at(&self, applied: Version) -> bool {
        self.has_everything() && applied >= self.record.newest.version
    }

    /// What is to be asked for next; none once every page has come.
    #[must_use]
    pub fn want(&self) -> Option<Want> {
        let next = self.record.next.as_ref()?;
        let range = self.record.ranges.iter().find(|range| range.contains(next.as_bytes()))?;
        let range = KeyRange { from: next.clone(), to: range.to.clone() };
        Some(Want { range, at_least: self.record.newest.version })
    }

    /// From which key on a change of this version is in the pages already.
    #[must_use]
    pub fn settled_from(&self, version: Version) -> Option<&Key> {
        let below = self.parts.partition_point(|(_, as_of)| *as_of < version);
        self.parts.get(below).map(|(from, _)| from)
    }

    /// How far it is.
    #[must_use]
    pub fn status(&self) -> CopyStatus {
        CopyStatus {
            keys: self.record.keys,
            bytes: self.record.bytes,
            catching_up: self.has_everything(),
            whole_at: self.record.newest.version,
        }
    }

    /// The copy with one page more.
    ///
    /// # Errors
    /// The page is not the one that was asked for.
    pub fn with(
        &self,
        StoredPage { header: page, rows, bytes }: &StoredPage,
    ) -> Result<Copying, PageFault> {
        let want = self.want().ok_or(PageFault::Other("everything has come"))?;
        if page.range.from != want.range.from {
            return Err(PageFault::Other("it begins at another key"));
        }
        if page.range.is_empty() || !want.range.covers(&page.range) {
            return Err(PageFault::Other("it ends where it must not"));
        }
        let position = page.position;
        let newest = self.record.newest;
        if position.version < newest.version || position.epoch < newest.epoch {
            return Err(PageFault::Other("it is as of an earlier version than the page before"));
        }

        let mut next = self.clone();
        if self.parts.is_empty() {
            next.record.applied = position;
        }
        if self.parts.last().is_none_or(|(_, as_of)| *as_of < position.version) {
            next.parts.push((page.range.from.clone(), position.version));
        }
        next.record.newest = position;
        next.record.keys += rows.len() as u64;
        next.record.bytes += *bytes as u64;
        next.record.next = match &page.range.to {
            Some(to) if Some(to) != want.range.to.as_ref() => Some(to.clone()),
            _ => self.range_after(&want.range.from),
        };
        Ok(next)
    }

    /// Where the range begins that follows the one with this key.
    fn range_after(&self, key: &Key) -> Option<Key> {
        self.record.ranges.iter().map(|range| &range.from).find(|from| *from > key).cloned()
    }

    /// Writes a page, together with how far `next`, the copy with it, is. The first page of a copy
    /// removes whatever was there of the tag.
    ///
    /// # Errors
    /// The record can't be written, which is a bug.
    pub fn batch(&self, tag: Tag, page: StoredPage, next: &Copying) -> Result<Batch, RecordError> {
        let mut batch = Batch::new();
        if self.parts.is_empty() {
            for range in &self.record.ranges {
                tables::delete_keys(&mut batch, tag, range);
            }
            batch.delete(records::META, records::tag_key(tag));
            batch.delete(records::META, records::released_key(tag));
            records::delete_parts(&mut batch, tag);
        }

        let table = tables::table(tag);
        batch.0.extend(page.rows.into_iter().map(|(key, row)| Change::Put(table, key, row)));
        if let Some((from, as_of)) = next.parts.get(self.parts.len()) {
            batch.put(records::META, records::part_key(tag, from), records::part_value(*as_of)?);
        }
        // A quiet shard may not flush for a long time. If a restart forgot how far back its history reaches, its move
        // would wait for history that it already has. A copy whose pages have different versions still does so.
        let applied = next.record.applied.version;
        if let Some(floor) = page.header.unchanged_since.filter(|_| next.is_whole_at(applied)) {
            Archive::put_empty(&mut batch, tag, floor, applied)?;
        }
        next.put(&mut batch, tag)?;
        Ok(batch)
    }

    /// Adds the removal of the rows that an interrupted write may have left after the last page. None has a large value.
    pub(crate) fn delete_uncounted(&self, batch: &mut Batch, tag: Tag) {
        // The first page removes everything anyway.
        let Some(from) = self.record.next.clone().filter(|_| !self.parts.is_empty()) else {
            return;
        };
        let rest = KeyRange { from, to: None };
        for range in self.record.ranges.iter().filter_map(|range| range.intersection(&rest)) {
            batch.delete_range(tables::table(tag), range.from.0.clone(), tables::end_of(&range).0);
        }
    }

    /// The logs have been followed to here.
    pub(crate) fn applied(&mut self, applied: Position) {
        self.record.applied = applied;
    }

    /// Says on disk how far the copy is. A whole one is a tag like any other from then on.
    ///
    /// # Errors
    /// The record can't be written, which is a bug.
    pub fn put(&self, batch: &mut Batch, tag: Tag) -> Result<(), RecordError> {
        let applied = self.record.applied;
        if self.is_whole_at(applied.version) {
            records::put_position(batch, tag, applied)?;
            batch.delete(records::META, records::copy_key(tag));
            records::delete_parts(batch, tag);
        } else {
            batch.put(records::META, records::copy_key(tag), records::copy_value(&self.record)?);
        }
        Ok(())
    }
}
