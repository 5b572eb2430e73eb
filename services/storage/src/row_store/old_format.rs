//! Reads and writes of the table `user` as format levels up to 8 store it: bare values, and version rows beside them.

use std::collections::BTreeMap;

use bytes::Bytes;
use plinth_store::{Batch, Change, Direction, Reader, ScanLimit, Scanned, StoreError};
use plinth_types::{Key, KeyRange, Value, Version};

use crate::row::Row;
use crate::tables::{self, SCAN, USER};

fn encode(value: Bytes, version_row: Option<Bytes>) -> Bytes {
    let changed = version_row.and_then(|row| Version::from_value(&Value(row)));
    Row { value: Value(value), changed }.encode()
}

/// Returns a key's row in the current format.
pub(super) fn get(store: &dyn Reader, key: &Key) -> Result<Option<Bytes>, StoreError> {
    let Some(value) = store.get(USER, key.as_bytes())? else { return Ok(None) };
    let version_row = match key.is_system() {
        true => None,
        false => store.get(USER, key.version_row().as_bytes())?,
    };
    Ok(Some(encode(value, version_row)))
}

/// Returns rows in the current format. The range must not contain version rows.
pub(super) fn scan(
    store: &dyn Reader,
    range: &KeyRange,
    direction: Direction,
    limit: ScanLimit,
) -> Result<Scanned, StoreError> {
    let to = range.to.as_ref().map(Key::as_bytes);
    let values = store.scan_part(USER, range.from.as_bytes(), to, direction, limit)?;
    let (part, _) = tables::split(range, &values, direction);
    // A concurrent write can add version rows, so their number is not bounded by `limit`.
    let (mut versions, mut rest) = (BTreeMap::new(), part.rows(Key::version_row));
    while let Some(range) = rest {
        let limit = values.rows.len().max(SCAN) + 1;
        let found = tables::scan(store, USER, &range, Direction::Forward, limit)?;
        rest = tables::split(&range, &found, Direction::Forward).1;
        versions.extend(
            found.rows.into_iter().filter_map(|(row, it)| Some((Key(row).of_version_row()?.0, it))),
        );
    }
    // Headers only add bytes, so a scan that was cut is still cut.
    let rows = values.rows.into_iter();
    Ok(limit.take(rows.map(|(key, value)| (key.clone(), encode(value, versions.remove(&key))))))
}

/// Rewrites the changes of keys from `cursor` on to the old format.
pub(super) fn translate(batch: Batch, cursor: &Key) -> Result<Batch, StoreError> {
    // Version rows go last, as a second ascending run: RocksDB inserts a key fastest right after the previous one.
    let (mut values, mut versions) = (Batch::new(), Batch::new());
    for change in batch.0 {
        match &change {
            Change::Put(USER, key, row) if *key >= cursor.0 => {
                let Row { value, changed } = Row::decode(row)?;
                values.put(USER, key.clone(), value.0);
                if let Some(changed) = changed {
                    versions.put(USER, Key(key.clone()).version_row().0, changed.to_value().0);
                }
                continue;
            }
            Change::Delete(USER, key) if *key >= cursor.0 && !Key(key.clone()).is_system() => {
                versions.delete(USER, Key(key.clone()).version_row().0);
            }
            Change::DeleteRange(USER, from, to) => {
                if let Some(rows) =
                    KeyRange::new(Key(from.clone()), Key(to.clone())).rows(Key::version_row)
                {
                    versions.delete_range(USER, rows.from.0.clone(), tables::end_of(&rows).0);
                }
            }
            _ => {}
        }
        values.0.push(change);
    }
    values.0.append(&mut versions.0);
    Ok(values)
}
