//! The rows of a copy below format level 9: exactly as they are stored, with the version rows among them. Releases up to
//! `dc08f41` understand no other pages.

use plinth_store::{Direction, Scanned, StoreError, Table};
use plinth_types::{Key, KeyRange, Row, Value};

use super::row_store::RowStore;
use crate::tables::{self, SCAN};

/// Scans the first rows of a range, and returns each as a value without a header.
pub(crate) fn scan(
    store: &RowStore,
    table: Table,
    range: &KeyRange,
) -> Result<Scanned<(Key, Row)>, StoreError> {
    let Scanned { rows, is_cut } =
        tables::scan(store.stored(), table, range, Direction::Forward, SCAN)?;
    let rows = rows.into_iter().map(|(key, value)| (Key(key), Row::new(Value(value), None)));
    Ok(Scanned { rows: rows.collect(), is_cut })
}

/// Returns true if a table still has the format that such a page needs. Must be called after the page was read.
pub(crate) fn are_available(store: &RowStore, table: Table) -> bool {
    table != tables::USER || store.is_unconverted()
}
