//! The limits on the replaced rows that one transaction reads for the history, and the scan of a cleared range within them.

use plinth_store::{Direction, StoreError};
use plinth_types::{Key, KeyRange, Row, Value};

use super::item::Content;
use crate::format::tables::{Base, SCAN, split};
use crate::format::value_keys::{is_reference, is_stub};

/// A cleared range counts as this many bytes beside its keys, which bounds the scans of one transaction.
const RANGE_COST: usize = 4 << 10;
/// Scanned values below this size may share their buffer, of which the window would count only their own bytes.
const SHARED_VALUE_BYTES: usize = 64 << 10;

/// The replaced rows that a transaction may still bring from the disk into memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowBudget {
    /// The number of keys in the ranges that it clears.
    pub cleared_keys: usize,
    /// The bytes of those keys.
    pub cleared_bytes: usize,
    /// The bytes of all replaced values, apart from those that are kept as references.
    pub value_bytes: usize,
}

/// The stored rows of a range that is being cleared.
pub(super) enum ClearedRows {
    /// The range is within the budget. Large values may be references.
    Whole(Vec<(Key, Row)>),
    /// The values exceed the budget.
    Keys(Vec<Key>),
    /// The keys exceed the budget.
    TooMany,
}

impl ClearedRows {
    /// Returns the first content of each key's chain, apart from the buffers of the scans.
    pub(super) fn into_contents(self) -> Vec<(Key, Content)> {
        let own = |key: Key| Key::from(key.as_bytes());
        match self {
            ClearedRows::Whole(rows) => rows
                .into_iter()
                .map(|(key, row)| (own(key), Content::Row(Some(unshared(row)))))
                .collect(),
            ClearedRows::Keys(keys) => {
                keys.into_iter().map(|key| (own(key), Content::OnDisk)).collect()
            }
            ClearedRows::TooMany => Vec::new(),
        }
    }
}

fn unshared(row: Row) -> Row {
    if row.value.0.len() < SHARED_VALUE_BYTES {
        Row { value: Value::from(row.value.as_bytes()), ..row }
    } else {
        row
    }
}

impl RowBudget {
    /// Returns a budget with the same limit on each of its quantities.
    #[must_use]
    pub const fn of(limit: usize) -> RowBudget {
        RowBudget { cleared_keys: limit, cleared_bytes: limit, value_bytes: limit }
    }

    /// Subtracts each quantity, down to zero.
    pub(crate) fn minus(self, spent: RowBudget) -> RowBudget {
        RowBudget {
            cleared_keys: self.cleared_keys.saturating_sub(spent.cleared_keys),
            cleared_bytes: self.cleared_bytes.saturating_sub(spent.cleared_bytes),
            value_bytes: self.value_bytes.saturating_sub(spent.value_bytes),
        }
    }

    /// As [`RowBudget::read_cleared`], but reads only about `keys` keys. If there are more, and the budget may allow them,
    /// it charges nothing and returns `None`.
    pub(super) fn read_few(
        &mut self,
        base: &dyn Base,
        ranges: &[KeyRange],
        keys: usize,
    ) -> Result<Option<ClearedRows>, StoreError> {
        let withheld = self.cleared_keys.saturating_sub(keys);
        let mut part = RowBudget { cleared_keys: self.cleared_keys - withheld, ..*self };
        let rows = part.read_cleared(base, ranges)?;
        if matches!(rows, ClearedRows::TooMany) && withheld > 0 && self.cleared_bytes > RANGE_COST {
            return Ok(None);
        }

        *self = RowBudget { cleared_keys: part.cleared_keys + withheld, ..part };
        Ok(Some(rows))
    }

    /// Reads as much of some ascending ranges as the budget allows, and charges it.
    pub(super) fn read_cleared(
        &mut self,
        base: &dyn Base,
        ranges: &[KeyRange],
    ) -> Result<ClearedRows, StoreError> {
        // The headers show the size of the values, so no large value is read only to be dropped.
        let mut rows = Vec::new();
        for range in ranges {
            self.cleared_bytes = self.cleared_bytes.saturating_sub(RANGE_COST);
            let mut rest = Some(range.clone());
            while let Some(range) = rest.filter(|rest| !rest.is_empty()) {
                if self.cleared_bytes == 0 {
                    return Ok(ClearedRows::TooMany);
                }
                let scanned = base.scan_headers(&range)?;
                let bytes: usize = scanned.rows.iter().map(|(key, _)| key.0.len()).sum();
                if scanned.rows.len() > self.cleared_keys || bytes > self.cleared_bytes {
                    // Spend the rest too, so that further clears read nothing.
                    self.cleared_bytes = 0;
                    return Ok(ClearedRows::TooMany);
                }
                self.cleared_keys -= scanned.rows.len();
                self.cleared_bytes -= bytes;
                rest = split(&range, &scanned, Direction::Forward).1;
                rows.extend(scanned.rows);
            }
        }

        // If any large value must be read, the second scan below reads them all.
        let keeps_stubs = rows.iter().all(|(key, row)| !is_stub(row) || is_reference(key, row));
        let needed =
            || rows.iter().map(|(_, row)| row).filter(|row| !(keeps_stubs && is_stub(row)));
        let value_bytes: usize = needed().map(Row::value_bytes).sum();
        let is_incomplete = needed().any(Row::is_value_omitted);

        // A prefetch cuts small values short only once they exceed the budget.
        if value_bytes > self.value_bytes || (keeps_stubs && is_incomplete) {
            return Ok(ClearedRows::Keys(rows.into_iter().map(|(key, _)| key).collect()));
        }
        self.value_bytes -= value_bytes;

        if is_incomplete {
            rows = whole_rows(base, ranges)?;
        }
        Ok(ClearedRows::Whole(rows))
    }
}

fn whole_rows(base: &dyn Base, ranges: &[KeyRange]) -> Result<Vec<(Key, Row)>, StoreError> {
    let mut rows = Vec::new();
    for range in ranges {
        let mut rest = Some(range.clone());
        while let Some(range) = rest.filter(|rest| !rest.is_empty()) {
            let scanned = base.scan(&range, Direction::Forward, SCAN)?;
            rest = split(&range, &scanned, Direction::Forward).1;
            rows.extend(scanned.rows);
        }
    }
    Ok(rows)
}
