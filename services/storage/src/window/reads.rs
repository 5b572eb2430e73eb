//! Reads at a version of the window: the chains laid over the disk.

use plinth_store::StoreError;
use plinth_types::{Key, KeyRange, Row, Version};

use super::Window;
use super::chains::{at, merge};
use crate::page::RangePage;
use crate::tables::{Base, SCAN, split};

impl Window {
    /// Returns a key's row at a version of the window.
    ///
    /// # Errors
    /// The disk fails.
    pub fn get(
        &self,
        base: &dyn Base,
        key: &Key,
        version: Version,
    ) -> Result<Option<Row>, StoreError> {
        match self.chains.get(key).and_then(|chain| at(chain, version)) {
            Some(row) => Ok(row.cloned()),
            None => self.cleared.over(base, version).get(key.as_bytes()),
        }
    }

    /// Adds the rows of a range at a version of the window to a page, until that ends. `base` must have every change
    /// up to `durable`.
    ///
    /// # Errors
    /// The disk fails.
    pub fn range(
        &self,
        base: &dyn Base,
        range: &KeyRange,
        version: Version,
        durable: Version,
        page: &mut RangePage,
    ) -> Result<(), StoreError> {
        let (base, direction) = (self.cleared.over(base, version), page.direction());
        // Keys without a later change are read from the disk, unless a clear still hides those written after it.
        let since = if self.cleared.is_empty() { version.min(durable) } else { Version::ZERO };
        let (mut rest, mut least) = (Some(range.clone()), 1);
        while let Some(range) = rest.filter(|rest| !rest.is_empty()) {
            // One row beyond the page shows whether the range goes on. Recent deletions can hide any number of stored
            // rows, so the scans grow even if the page needs only that row.
            let limit = page.free_rows().saturating_add(1).max(least).min(SCAN);
            least = 2 * limit;
            let scanned = base.scan(&range, direction, limit)?;
            page.reserve(scanned.rows.len());
            let part;
            (part, rest) = split(&range, &scanned, direction);
            let chains = self.chains.within(&part, direction, since);
            let changed =
                chains.filter_map(|(key, chain)| Some((key.clone(), at(chain, version)?.cloned())));
            let stored = scanned.rows.into_iter().map(|(key, row)| (key, Some(row)));
            for (key, row) in merge(changed, stored, direction, |(key, _)| key) {
                if row.is_some_and(|row| !page.add(key, row)) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
