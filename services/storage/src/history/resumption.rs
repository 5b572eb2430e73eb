//! Decides whether a watch can resume from a version below the archive's floor, because it has missed nothing.
//!
//! | the [`Summary`] has, after the watch's version | the watch |
//! |---|---|
//! | nothing in its range | resumes |
//! | a written range inside its own | is refused |
//! | a written range that overlaps its own | resumes if no row there, as of the floor, is newer than the watch |
//! | a deleted range that overlaps its own | resumes only if it watches one key, which has a row at the floor that is not newer than the watch |

use plinth_api::storage::{RangeContent, RangeRead, RangeRows, RowChange, RowChanges};
use plinth_store::{Reader, StoreError};
use plinth_types::{Key, KeyRange, KeyRow, RangeSet, Version};

use super::reader::ArchiveRead;
use super::summary::Summary;
use crate::page::RangePage;

/// The maximum number of rows that one request examines. Beyond it the watch is refused.
const EXAMINED_ROWS: usize = 250_000;
const PAGE_ROWS: u32 = 1_000;
/// A page counts as at least this many rows.
const PAGE_COST: usize = 100;
/// The maximum number of creations that are rebuilt from their rows.
const REBUILT_CHANGES: usize = 128;

/// The reads that decide on one watch. Their result is valid if the stream prepares the same afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resumption {
    /// The version up to which the watch has all changes.
    pub(crate) after: Version,
    /// Reads rows as of the floor.
    pub(crate) at_floor: ArchiveRead,
    /// Each watched range, and whether its rows as of the floor are kept.
    pub(crate) ranges: Vec<(KeyRange, bool)>,
    /// True if a row shows whether its last change created it.
    pub(crate) has_create_versions: bool,
}

impl Resumption {
    /// Returns the watch's changes up to the floor, or `None` if it may have missed one that has expired. Blocks.
    ///
    /// The only changes that can be returned are creations at the version after the watch's. Go's etcd client resumes *at* the
    /// revision of the watch's creation. If a program has registered a key and at once begun to watch, that is the key's.
    ///
    /// # Errors
    /// The disk fails, or the archive is damaged.
    pub fn changes(&self, store: &dyn Reader) -> Result<Option<RowChanges>, StoreError> {
        let (floor, version) = (self.at_floor.version, self.after.plus(1));
        let summary = Summary::read(store, self.at_floor.tag, floor);
        let mut check =
            Check { resumption: self, store, rows_left: EXAMINED_ROWS, created: Vec::new() };
        for (range, has_rows) in &self.ranges {
            if !check.is_unchanged(&summary, range, *has_rows)? {
                return Ok(None);
            }
        }

        let mut changes = Vec::new();
        for key in check.created {
            for KeyRow { key, row } in self.page(store, KeyRange::single(&key), u32::MAX)?.rows {
                let row = Some(row);
                changes.push(RowChange {
                    version,
                    key,
                    row,
                    previous: None,
                    is_previous_lost: false,
                    to: None,
                });
            }
        }
        Ok(Some(RowChanges { changes, version: floor, more: false }))
    }

    fn page(
        &self,
        store: &dyn Reader,
        range: KeyRange,
        value_limit: u32,
    ) -> Result<RangeRows, StoreError> {
        let read = RangeRead { range, limit: PAGE_ROWS, reverse: false };
        self.at_floor
            .range(store, RangePage::new(&read, RangeContent::Rows { value_limit }, usize::MAX))
    }
}

struct Check<'a> {
    resumption: &'a Resumption,
    store: &'a dyn Reader,
    rows_left: usize,
    /// Keys whose only change is their creation at the version after the watch's.
    created: Vec<Key>,
}

impl Check<'_> {
    /// Returns true if a range has no change up to the floor, apart from those that this adds to `created`.
    fn is_unchanged(
        &mut self,
        summary: &Summary,
        range: &KeyRange,
        has_rows: bool,
    ) -> Result<bool, StoreError> {
        let (after, floor) = (self.resumption.after, self.resumption.at_floor.version);
        if summary.may_have_deletions(range, after) {
            if !has_rows || range.as_single().is_none() {
                return Ok(false);
            }
            let exists = !self.resumption.page(self.store, range.clone(), 0)?.rows.is_empty();
            return Ok(exists && self.has_only_older_rows(range.clone())?);
        }

        // Nothing was deleted, so every key that was written still has a row at the floor.
        let mut doubtful = RangeSet::default();
        for (written, version) in summary.writes(range).filter(|(_, version)| *version > after) {
            let is_certain = range.covers(&written) && after.plus(1) < version && version <= floor;
            if is_certain || !has_rows {
                return Ok(false);
            }
            written.intersection(range).inspect(|part| doubtful.insert(part));
        }
        for part in doubtful {
            if !self.has_only_older_rows(part)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn has_only_older_rows(&mut self, range: KeyRange) -> Result<bool, StoreError> {
        let Resumption { after, has_create_versions, .. } = *self.resumption;
        let mut rest = Some(range);
        while let Some(range) = rest {
            if self.rows_left == 0 {
                return Ok(false);
            }
            let page = self.resumption.page(self.store, range, 0)?;
            self.rows_left = self.rows_left.saturating_sub(page.rows.len().max(PAGE_COST));
            rest = page.rest;

            // A row from before format level 7 has no version, and proves nothing.
            for KeyRow { key, row } in
                page.rows.into_iter().filter(|it| it.row.changed.is_none_or(|it| it > after))
            {
                let is_creation =
                    has_create_versions && [row.created, row.changed] == [Some(after.plus(1)); 2];
                if !is_creation || self.created.len() == REBUILT_CHANGES {
                    return Ok(false);
                }
                self.created.push(key);
            }
        }
        Ok(true)
    }
}
