//! Reads at a version of the window: the chains laid over the disk.

use plinth_store::{Direction, StoreError};
use plinth_types::{Key, KeyRange, Row, Version};

use super::Window;
use super::chains::{at, merge};
use crate::format::page::RangePage;
use crate::format::tables::{Base, SCAN, split};

/// After a reference has missed the cache, further ones are tried up to this size, so that they are fetched together.
const PROBED_BYTES: usize = 2 << 20;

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
            Some(Some(stub)) if stub.is_value_omitted() => base.resolve(key, stub).map(Some),
            Some(row) => Ok(row.cloned()),
            None => self.cleared.over(base, version).get(key.as_bytes()),
        }
    }

    /// Returns a key's row at a version of the window, possibly as a stub. `headers` may lack the values.
    pub(crate) fn header(
        &self,
        headers: &dyn Base,
        key: &Key,
        version: Version,
    ) -> Result<Option<Row>, StoreError> {
        match self.chains.get(key).and_then(|chain| at(chain, version)) {
            Some(row) => Ok(row.cloned()),
            None => self.cleared.over(headers, version).get(key.as_bytes()),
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
        let (uncleared, direction) = (self.cleared.over(base, version), page.direction());
        // Keys without a later change are read from the disk, unless a clear still hides those written after it.
        let since = if self.cleared.is_empty() { version.min(durable) } else { Version::ZERO };
        let (mut rest, mut least) = (Some(range.clone()), 1);
        while let Some(range) = rest.filter(|rest| !rest.is_empty()) {
            // One row beyond the page shows whether the range goes on. Recent deletions can hide any number of stored
            // rows, so the scans grow even if the page needs only that row.
            let limit = page.free_rows().saturating_add(1).max(least).min(SCAN);
            least = 2 * limit;
            let scanned = uncleared.scan(&range, direction, limit)?;
            page.reserve(scanned.rows.len());
            let part;
            (part, rest) = split(&range, &scanned, direction);
            let chains = self.chains.within(&part, direction, since);
            let changed =
                chains.filter_map(|(key, chain)| Some((key.clone(), at(chain, version)?.cloned())));
            let stored = scanned.rows.into_iter().map(|(key, row)| (key, Some(row)));
            let rows = merge(changed, stored, direction, |(key, _)| key);
            if !add_rows(base, rows.filter_map(|(key, row)| Some((key, row?))), page)? {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Returns how the keys of a range have come and gone between two versions of the window, in key order. Keys that
    /// were only overwritten are left out, and so are those of [hidden ranges](Window::hidden).
    pub(crate) fn presence_changes<'a>(
        &'a self,
        range: &'a KeyRange,
        from: Version,
        to: Version,
    ) -> impl Iterator<Item = (&'a Key, Option<i64>)> {
        let (low, high) = (from.min(to), from.max(to));
        self.chains.within(range, Direction::Forward, low).filter_map(move |(key, chain)| {
            let presence = |version| at(chain, version).map(|row| i64::from(row.is_some()));
            let Some((before, after)) = presence(from).zip(presence(to)) else {
                // The row was left on disk, so it is unknown whether there was one.
                return chain[1..].iter().any(|it| it.version <= high).then_some((key, None));
            };
            let items = &chain[chain.partition_point(|it| it.version <= low)..];
            let was_absent =
                items.iter().take_while(|it| it.version <= high).any(|it| it.row().is_none());
            (before == 0 || after == 0 || was_absent).then_some((key, Some(after - before)))
        })
    }

    /// Returns the ranges that were cleared as a whole between two versions.
    pub(crate) fn hidden(&self, from: Version, to: Version) -> impl Iterator<Item = &KeyRange> {
        let steps = (!self.cleared.is_empty()).then(|| self.between(from.min(to), from.max(to)));
        steps.into_iter().flatten().flat_map(|step| &step.cleared)
    }
}

/// Adds rows to a page, with the values of their references. Returns false if the page has ended.
fn add_rows(
    base: &dyn Base,
    mut rows: impl Iterator<Item = (Key, Row)>,
    page: &mut RangePage,
) -> Result<bool, StoreError> {
    while let Some((key, mut row)) = rows.next() {
        if page.lacks_value(&row) {
            let resolved = base.resolve(&key, &row);
            if resolved == Err(StoreError::NotCached) {
                let (further, mut bytes) =
                    (rows.by_ref().take(page.free_rows().min(4 * SCAN) - 1), 0);
                for (key, stub) in further.filter(|(_, row)| page.lacks_value(row)) {
                    bytes += stub.value_bytes();
                    if bytes > PROBED_BYTES {
                        break;
                    }
                    drop(base.resolve(&key, &stub));
                }
            }
            row = resolved?;
        }
        if !page.add(key, row) {
            return Ok(false);
        }
    }
    Ok(true)
}
