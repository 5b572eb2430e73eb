//! Reads and writes of the table `user` as format levels up to 8 store it: bare values, and version rows beside them.
//!
//! The level can be raised to 13 before the conversion has ended. A version row then holds the whole header, as a row
//! without a value. That is never eight bytes long, as a bare version is.

use std::collections::BTreeMap;

use bytes::Bytes;
use plinth_store::{Batch, Change, Direction, Reader, ScanLimit, Scanned, StoreError};
use plinth_types::{Key, KeyRange, Row, Value, Version};

use crate::row;
use crate::tables::{self, SCAN, USER};

fn encode(value: Bytes, version_row: Option<Bytes>) -> Result<Bytes, StoreError> {
    let header = match version_row.map(Value) {
        Some(header) if header.0.len() > 8 => row::decode(header.0)?,
        version => Row::new(Value::default(), version.as_ref().and_then(Version::from_value)),
    };
    Ok(row::encode(&Row { value: Value(value), ..header }))
}

/// Returns a key's row in the current format.
pub(super) fn get(store: &dyn Reader, key: &Key) -> Result<Option<Bytes>, StoreError> {
    let Some(value) = store.get(USER, key.as_bytes())? else { return Ok(None) };
    let version_row = match key.is_system() {
        true => None,
        false => store.get(USER, key.version_row().as_bytes())?,
    };
    encode(value, version_row).map(Some)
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
    let rows = values.rows.into_iter().map(|(key, value)| {
        let row = encode(value, versions.remove(&key))?;
        Ok((key, row))
    });
    Ok(limit.take(rows.collect::<Result<Vec<_>, StoreError>>()?))
}

/// Rewrites the changes of keys from `cursor` on to the old format.
pub(super) fn translate(batch: Batch, cursor: &Key) -> Result<Batch, StoreError> {
    // Version rows go last, as a second ascending run: RocksDB inserts a key fastest right after the previous one.
    let (mut values, mut versions) = (Batch::new(), Batch::new());
    for change in batch.0 {
        match &change {
            Change::Put(USER, key, row) if *key >= cursor.0 => {
                let (mut row, key) = (row::decode(row.clone())?, Key(key.clone()));
                values.put(USER, key.0.clone(), std::mem::take(&mut row.value).0);
                if !row.has_default_fields() {
                    versions.put(USER, key.version_row().0, row::encode(&row));
                } else if let Some(changed) = row.changed {
                    versions.put(USER, key.version_row().0, changed.to_value().0);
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
