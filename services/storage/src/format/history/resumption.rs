//! Decides whether a watch can resume from a version below the archive's floor, because it has missed nothing.
//!
//! | the [`Summary`] has, after the watch's version | the watch |
//! |---|---|
//! | nothing in its range | resumes |
//! | a written range inside its own | is refused |
//! | a written range that overlaps its own | resumes if no row there, as of the floor, is newer than the watch |
//! | a deleted range that overlaps its own | resumes only if it watches one key, which has a row at the floor that is not newer than the watch |
//!
//! Changes that the watch's [`ChangeFilter`] omits do not count. Neither do those at its first version, if they can be rebuilt.

use std::collections::BTreeSet;

use plinth_api::storage::{
    ChangeFilter, RangeContent, RangeRead, RangeRows, RowChange, RowChanges,
};
use plinth_store::{Reader, StoreError};
use plinth_types::{Key, KeyRange, KeyRow, RangeSet, Row, Version};

use super::reader::ArchiveRead;
use super::summary::Summary;
use crate::format::page::RangePage;

/// The maximum number of rows that one request examines. Beyond it the watch is refused.
const EXAMINED_ROWS: usize = 250_000;
const PAGE_ROWS: u32 = 1_000;
/// A page counts as at least this many rows.
const PAGE_COST: usize = 100;
/// The maximum number of changes that are rebuilt.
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
    /// `None` if the watch needs every change with its previous row.
    pub(crate) filter: Option<ChangeFilter>,
}

impl Resumption {
    /// Returns the watch's changes up to the floor, or `None` if it may have missed one that has expired. Blocks.
    ///
    /// Only changes at the version after the watch's can be returned. Go's etcd client resumes *at* the revision of the
    /// watch's creation. If a program has written a key and at once begun to watch, that is the revision of the write.
    ///
    /// # Errors
    /// The disk fails, or the archive is damaged.
    pub fn changes(&self, store: &dyn Reader) -> Result<Option<RowChanges>, StoreError> {
        let (floor, version) = (self.at_floor.version, self.after.plus(1));
        let summary = Summary::read(store, self.at_floor.tag, floor);
        let mut check =
            Check { resumption: self, store, rows_left: EXAMINED_ROWS, rebuilt: BTreeSet::new() };
        for (range, has_rows) in &self.ranges {
            if !check.is_unchanged(&summary, range, *has_rows)? {
                return Ok(None);
            }
        }

        let (mut changes, filter) = (Vec::new(), self.filter.unwrap_or_default());
        for key in check.rebuilt {
            let row = self.row(store, &key, u32::MAX)?;
            let is_omitted =
                if row.is_some() { filter.omits_writes } else { filter.omits_deletions };
            if is_omitted {
                continue;
            }

            let is_previous_lost = row.as_ref().is_none_or(|it| it.created != Some(version));
            debug_assert!(self.filter.is_some() || !is_previous_lost);
            changes.push(RowChange {
                version,
                key,
                row,
                previous: None,
                is_previous_lost,
                to: None,
            });
        }
        Ok(Some(RowChanges { changes, version: floor, more: false }))
    }

    fn row(
        &self,
        store: &dyn Reader,
        key: &Key,
        value_limit: u32,
    ) -> Result<Option<Row>, StoreError> {
        Ok(self.page(store, KeyRange::single(key), value_limit)?.rows.pop().map(|it| it.row))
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
    /// Keys whose only change is at the version after the watch's. Their rows at the floor are its result.
    rebuilt: BTreeSet<Key>,
}

impl Check<'_> {
    /// Returns true if a range has no change up to the floor that the watch needs, apart from those that this adds to
    /// `rebuilt`.
    fn is_unchanged(
        &mut self,
        summary: &Summary,
        range: &KeyRange,
        has_rows: bool,
    ) -> Result<bool, StoreError> {
        let (after, floor) = (self.resumption.after, self.resumption.at_floor.version);
        let ChangeFilter { omits_writes, omits_deletions } =
            self.resumption.filter.unwrap_or_default();
        if omits_deletions && (omits_writes || !may_have_writes(summary, range, after)) {
            return Ok(true);
        }

        if summary.may_have_deletions(range, after)
            && !(has_rows && self.rebuild_deletions(summary, range))
        {
            let Some(key) = range.as_single().filter(|_| has_rows) else { return Ok(false) };
            let Some(row) = self.resumption.row(self.store, key, 0)? else { return Ok(false) };
            let was_never_deleted = row.created.is_some_and(|it| it <= after);
            return Ok(
                (omits_writes && was_never_deleted) || self.has_only_older_rows(range.clone())?
            );
        }
        if omits_writes {
            return Ok(true);
        }

        // No key was both written and deleted, so every key that was written still has a row at the floor.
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

    /// Adds the deleted keys of a range to `rebuilt`, and returns true, if all were deleted at the watch's first version.
    fn rebuild_deletions(&mut self, summary: &Summary, range: &KeyRange) -> bool {
        let Resumption { after, filter, .. } = *self.resumption;
        if filter.is_none() || summary.is_incomplete(range, after) {
            return false;
        }

        // A merged range does not tell which of its keys existed. Neither does a key that was also written.
        let mut keys = Vec::new();
        for (deleted, version) in summary.deletions(range).filter(|(_, version)| *version > after) {
            let is_known = version == after.plus(1) && !may_have_writes(summary, &deleted, after);
            let Some(key) = deleted.as_single().filter(|_| is_known) else { return false };
            keys.push(key.clone());
        }

        let fits = self.rebuilt.len() + keys.len() <= REBUILT_CHANGES;
        if fits {
            self.rebuilt.extend(keys);
        }
        fits
    }

    fn has_only_older_rows(&mut self, range: KeyRange) -> Result<bool, StoreError> {
        let Resumption { after, filter, .. } = *self.resumption;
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
                let first = Some(after.plus(1));
                let can_rebuild =
                    row.changed == first && (filter.is_some() || row.created == first);
                if !can_rebuild || self.rebuilt.len() == REBUILT_CHANGES {
                    return Ok(false);
                }
                self.rebuilt.insert(key);
            }
        }
        Ok(true)
    }
}

fn may_have_writes(summary: &Summary, range: &KeyRange, after: Version) -> bool {
    summary.is_incomplete(range, after) || summary.writes(range).any(|(_, version)| version > after)
}
