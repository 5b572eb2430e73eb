//! What keys have at a version of the window.

use std::collections::BTreeMap;

use plinth_store::{Direction, StoreError};
use plinth_types::{Key, KeyRange, Version};

use super::{Change, Content, Window};
use crate::row::Row;
use crate::tables::{Base, SCAN, split};

/// How much of a range to read.
#[derive(Clone, Copy, Debug)]
pub struct Cut {
    /// At most so many keys.
    pub keys: usize,
    /// About so many bytes, but at least one key.
    pub bytes: usize,
    /// From which end.
    pub direction: Direction,
}

/// The first rows of a range.
#[derive(Clone, Debug, Default)]
pub struct RowPage {
    /// In the requested order.
    pub rows: Vec<(Key, Row)>,
    /// Whether a limit cut the page short.
    pub more: bool,
}

impl Window {
    /// Returns a key's row or absence at a version, or `None` if only the disk has it.
    pub(super) fn in_chain(&self, key: &Key, version: Version) -> Option<Option<Row>> {
        self.at(key, self.chains.get(key)?, version)
    }

    fn at(&self, key: &Key, chain: &[Change], version: Version) -> Option<Option<Row>> {
        let after = chain.partition_point(|change| change.version <= version);
        match after.checked_sub(1).and_then(|last| chain.get(last)) {
            Some(Change { content: Content::OnDisk, .. }) => None,
            item => Some(item.and_then(|item| self.row(key, item))),
        }
    }

    /// Returns a key's row at a version of the window.
    ///
    /// # Errors
    /// The disk's.
    pub fn get(
        &self,
        base: &dyn Base,
        key: &Key,
        version: Version,
    ) -> Result<Option<Row>, StoreError> {
        match self.in_chain(key, version) {
            Some(row) => Ok(row),
            None => self.cleared.over(base, version).get(key.as_bytes()),
        }
    }

    /// Returns the rows of a range at a version of the window, from one end on.
    ///
    /// # Errors
    /// The disk's.
    pub fn range(
        &self,
        base: &dyn Base,
        range: &KeyRange,
        version: Version,
        cut: Cut,
    ) -> Result<RowPage, StoreError> {
        let Cut { keys: limit, bytes: limit_bytes, direction } = cut;
        let base = self.cleared.over(base, version);
        let mut page = RowPage::default();
        let mut bytes = 0;
        let mut rest = range.clone();
        while !rest.is_empty() {
            let chunk = limit.saturating_sub(page.rows.len()).saturating_add(1).min(SCAN);
            let rows = base.scan(&rest, direction, chunk)?;
            let (part, next) = split(&rest, &rows, direction);
            for (key, row) in self.overlay(rows.rows, &part, version, direction) {
                let size = key.0.len() + row.value.0.len();
                if page.rows.len() >= limit || (bytes + size > limit_bytes && !page.rows.is_empty())
                {
                    page.more = true;
                    return Ok(page);
                }
                bytes += size;
                page.rows.push((key, row));
            }
            match next {
                Some(next) => rest = next,
                None => break,
            }
        }
        Ok(page)
    }

    /// The rows of the disk in `part`, with what chains say instead.
    fn overlay(
        &self,
        rows: Vec<(Key, Row)>,
        part: &KeyRange,
        version: Version,
        direction: Direction,
    ) -> Vec<(Key, Row)> {
        let mut merged: BTreeMap<Key, Row> = rows.into_iter().collect();
        if !part.is_empty() {
            for (key, chain) in self.chains.within(part) {
                match self.at(key, chain, version) {
                    Some(Some(row)) => drop(merged.insert(key.clone(), row)),
                    Some(None) => drop(merged.remove(key)),
                    None => {}
                }
            }
        }
        match direction {
            Direction::Forward => merged.into_iter().collect(),
            Direction::Reverse => merged.into_iter().rev().collect(),
        }
    }
}
