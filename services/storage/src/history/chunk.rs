//! The stored form of consecutive changes.
//!
//! Format 1 has values and the version of the replaced row. Format 2 has whole rows, and is used only if some row needs
//! it. No row does below format level 13, so earlier releases can read the history until the level is raised.

use bytes::Bytes;
use plinth_api::storage::RowChange;
use plinth_store::record::{self, RecordError};
use plinth_types::{Key, LeaseId, Row, Value, Version};

const VALUES: u8 = 1;
const ROWS: u8 = 2;

/// Version, key, value, the replaced value with its version, and the end of a removed range.
type ValueChange = (Version, Key, Option<Value>, Option<(Value, Option<Version>)>, Option<Key>);
/// Value, `changed`, `created`, `count` and `lease`.
type StoredRow<V> = (V, Option<Version>, Option<Version>, u64, Option<u128>);
/// Version, key, row, the replaced row, whether that was lost, and the end of a removed range.
type StoredChange =
    (Version, Key, Option<StoredRow<Value>>, Option<StoredRow<Value>>, bool, Option<Key>);

fn stored(row: &Row) -> StoredRow<&Value> {
    (&row.value, row.changed, row.created, row.count, row.lease.map(|lease| lease.0))
}

pub(super) fn seal(changes: &[&RowChange]) -> Result<Bytes, RecordError> {
    if changes.iter().flat_map(|it| it.row.iter().chain(&it.previous)).all(Row::has_default_fields)
    {
        let changes =
            changes.iter().map(|RowChange { version, key, row, previous, to, .. }| {
                let previous = previous.as_ref().map(|row| (&row.value, row.changed));
                (version, key, row.as_ref().map(|row| &row.value), previous, to)
            });
        return record::seal(VALUES, &changes.collect::<Vec<_>>());
    }
    let changes = changes.iter().map(|it| {
        let (row, previous) = (it.row.as_ref().map(stored), it.previous.as_ref().map(stored));
        (it.version, &it.key, row, previous, it.is_previous_lost, &it.to)
    });
    record::seal(ROWS, &changes.collect::<Vec<_>>())
}

pub(super) fn open(bytes: &[u8]) -> Result<Vec<RowChange>, RecordError> {
    if bytes.first() == Some(&VALUES) {
        let change = |(version, key, value, previous, to): ValueChange| {
            let row = value.map(|value| Row::new(value, (!key.is_system()).then_some(version)));
            let previous = previous.map(|(value, changed)| Row::new(value, changed));
            // The removal of a key that is known to be absent is not recorded.
            let is_previous_lost = row.is_none() && previous.is_none();
            RowChange { version, key, row, previous, is_previous_lost, to }
        };
        return Ok(record::open::<Vec<_>>(VALUES, bytes)?.into_iter().map(change).collect());
    }
    let whole = |(value, changed, created, count, lease): StoredRow<Value>| Row {
        created,
        count,
        lease: lease.map(LeaseId),
        ..Row::new(value, changed)
    };
    let change = |(version, key, row, previous, is_previous_lost, to): StoredChange| {
        let (row, previous) = (row.map(whole), previous.map(whole));
        RowChange { version, key, row, previous, is_previous_lost, to }
    };
    Ok(record::open::<Vec<_>>(ROWS, bytes)?.into_iter().map(change).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_are_pinned() {
        let old = Row::new("o".into(), Some(Version(5)));
        let new = Row::new("n".into(), Some(Version(7)));
        let leased = Row::replacing(Some(&old), "n".into(), Version(7), Some(LeaseId(9)));
        for (row, format, body) in [
            (new, 1, &b"\x01\x07\x01k\x01\x01n\x01\x01o\x01\x05\0"[..]),
            (leased, 2, b"\x01\x07\x01k\x01\x01n\x01\x07\x01\x05\x02\x01\x09\x01\x01o\x01\x05\x01\x05\x01\0\0\0"),
        ] {
            let (version, key, row, previous) = (Version(7), "k".into(), Some(row), Some(old.clone()));
            let change = RowChange { version, key, row, previous, is_previous_lost: false, to: None };
            let bytes = seal(&[&change]).unwrap();
            assert_eq!((bytes[0], &bytes[5..]), (format, body));
            assert_eq!(open(&bytes), Ok(vec![change]));
        }
    }
}
