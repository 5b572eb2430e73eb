//! The stored form of consecutive changes.
//!
//! | format | rows | written |
//! |---|---|---|
//! | 1 | values, and the version of the replaced row | below level 17, if no row needs more; none does below level 13 |
//! | 2 | whole rows | below level 17, and by a new copy for the changes that it gets from formats 1 and 2 |
//! | 3 | whole rows or [references](crate::format::large_values) | from level 17 on |
//!
//! Format 3 also names the last version of the chunk before, so that readers notice a missing chunk. It stores each version
//! of a row as its XOR with a nearby one, which makes it short.
//!
//! Most reads need one change of a chunk. Opening a chunk therefore only finds the changes, and allocates nothing for them.

use bytes::Bytes;
use plinth_api::storage::RowChange;
use plinth_store::record::{self, RecordError};
use plinth_types::{Key, KeyRange, LeaseId, Row, Value, Version};
use serde::Deserialize;

const VALUES: u8 = 1;
const ROWS: u8 = 2;
const LINKED: u8 = 3;

/// Version, key, value, the replaced value with its version, and the end of a removed range.
type ValueChange<'a> =
    (u64, &'a [u8], Option<&'a [u8]>, Option<(&'a [u8], Option<u64>)>, Option<&'a [u8]>);
/// Value, `changed`, `created`, `count` and `lease`.
type StoredRow<V> = (V, Option<u64>, Option<u64>, u64, Option<u128>);
/// A row, and the length of its value if it is a reference.
type LinkedRow<V> = (StoredRow<V>, u32);
/// Version, key, row, the replaced row, whether that was lost, and the end of a removed range.
type StoredChange<'a, R> = (u64, &'a [u8], Option<R>, Option<R>, bool, Option<&'a [u8]>);

fn stored(row: &Row) -> StoredRow<&Value> {
    let [changed, created] = [row.changed, row.created].map(|it| it.map(|version| version.0));
    (&row.value, changed, created, row.count, row.lease.map(|lease| lease.0))
}

fn linked(row: &Row, version: Version) -> LinkedRow<&Value> {
    let (value, changed, created, count, lease) = stored(row);
    let created = created.map(|it| it ^ changed.unwrap_or(version.0));
    ((value, changed.map(|it| it ^ version.0), created, count, lease), row.omitted_bytes)
}

fn unlinked(row: LinkedRow<&[u8]>, version: u64) -> LinkedRow<&[u8]> {
    let ((value, changed, created, count, lease), omitted_bytes) = row;
    let changed = changed.map(|it| it ^ version);
    let created = created.map(|it| it ^ changed.unwrap_or(version));
    ((value, changed, created, count, lease), omitted_bytes)
}

/// Returns the stored form of some changes. `after` is the last version of the segment's previous
/// chunk, or the version before the segment. Without it the chunk has format 2.
pub(super) fn seal(changes: &[&RowChange], after: Option<Version>) -> Result<Bytes, RecordError> {
    if let Some(after) = after {
        let changes = changes.iter().map(|it| {
            let [row, previous] =
                [&it.row, &it.previous].map(|row| row.as_ref().map(|row| linked(row, it.version)));
            (it.version, &it.key, row, previous, it.is_previous_lost, &it.to)
        });
        return record::seal(LINKED, &(after, changes.collect::<Vec<_>>()));
    }

    let mut rows = changes.iter().flat_map(|it| it.row.iter().chain(&it.previous));
    assert!(!rows.any(Row::is_value_omitted), "only format 3 has references");
    let changes = changes.iter().map(|it| {
        let (row, previous) = (it.row.as_ref().map(stored), it.previous.as_ref().map(stored));
        (it.version, &it.key, row, previous, it.is_previous_lost, &it.to)
    });
    record::seal(ROWS, &changes.collect::<Vec<_>>())
}

/// A change within a chunk's bytes.
pub(super) struct ChangeRef<'a>(StoredChange<'a, LinkedRow<&'a [u8]>>);

impl<'a> ChangeRef<'a> {
    /// Parses the first change of some bytes, and advances them.
    fn take(format: u8, bytes: &mut &'a [u8]) -> Result<ChangeRef<'a>, RecordError> {
        Ok(ChangeRef(match format {
            VALUES => {
                let (version, key, value, previous, to): ValueChange<'_> = take(bytes)?;
                let whole = |(value, changed)| ((value, changed, changed, 1, None), 0);
                let changed = (!key.starts_with(plinth_types::SYSTEM_KEYSPACE)).then_some(version);
                // The removal of a key that is known to be absent is not recorded.
                let is_lost = value.is_none() && previous.is_none();
                (
                    version,
                    key,
                    value.map(|it| whole((it, changed))),
                    previous.map(whole),
                    is_lost,
                    to,
                )
            }
            ROWS => {
                let (version, key, row, previous, is_lost, to): StoredChange<'_, _> = take(bytes)?;
                (version, key, row.map(|it| (it, 0)), previous.map(|it| (it, 0)), is_lost, to)
            }
            _ => {
                let (version, key, row, previous, is_lost, to): StoredChange<'_, _> = take(bytes)?;
                let [row, previous] = [row, previous].map(|it| it.map(|it| unlinked(it, version)));
                (version, key, row, previous, is_lost, to)
            }
        }))
    }

    pub(super) fn version(&self) -> Version {
        Version(self.0.0)
    }

    /// Returns true if this is a change of the single key.
    pub(super) fn is_of(&self, key: &Key) -> bool {
        self.0.1 == key.as_bytes() && self.0.5.is_none()
    }

    /// Returns the key, unless this is the removal of a range.
    pub(super) fn single_key(&self) -> Option<&[u8]> {
        self.0.5.is_none().then_some(self.0.1)
    }

    /// Returns false if the change certainly lies outside all of these ranges.
    pub(super) fn may_concern(&self, ranges: &[KeyRange]) -> bool {
        self.0.5.is_some() || ranges.iter().any(|range| range.contains(self.0.1))
    }

    pub(super) fn previous(&self) -> Option<Row> {
        self.0.3.map(owned)
    }

    pub(super) fn to_change(&self) -> RowChange {
        let (_, key, row, _, is_previous_lost, to) = self.0;
        RowChange {
            version: self.version(),
            key: Key::from(key),
            row: row.map(owned),
            previous: self.previous(),
            is_previous_lost,
            to: to.map(Key::from),
        }
    }
}

fn owned(((value, changed, created, count, lease), omitted_bytes): LinkedRow<&[u8]>) -> Row {
    let [changed, created] = [changed, created].map(|it| it.map(Version));
    Row { value: value.into(), changed, created, count, lease: lease.map(LeaseId), omitted_bytes }
}

fn take<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<T, RecordError> {
    let (value, rest) = postcard::take_from_bytes(bytes)
        .map_err(|error| RecordError::Body(format!("{error:?}")))?;
    *bytes = rest;
    Ok(value)
}

/// A chunk whose checksum and structure are intact.
#[derive(Debug)]
pub(super) struct Chunk {
    bytes: Bytes,
    /// The last version of the previous chunk, if the format has it.
    pub(super) after: Option<Version>,
    /// The version and the offset of each change. There is at least one.
    changes: Vec<(Version, usize)>,
}

impl Chunk {
    pub(super) fn open(bytes: &[u8]) -> Result<Chunk, RecordError> {
        let (format, mut rest) = record::body(bytes)?;
        if !(VALUES..=LINKED).contains(&format) {
            return Err(RecordError::Format { found: format, known: LINKED });
        }
        let after = (format == LINKED).then(|| take(&mut rest).map(Version)).transpose()?;

        let count: usize = take(&mut rest)?;
        let mut changes = Vec::with_capacity(count.min(rest.len()));
        for _ in 0..count {
            let offset = bytes.len() - rest.len();
            changes.push((ChangeRef::take(format, &mut rest)?.version(), offset));
        }
        if changes.is_empty() || !rest.is_empty() {
            return Err(RecordError::Body(
                "it has no changes, or more bytes than they take".to_owned(),
            ));
        }
        // A scanned row shares its buffer with others, and a chunk may be cached.
        Ok(Chunk { bytes: Bytes::copy_from_slice(bytes), after, changes })
    }

    /// Returns the stored size.
    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn memory(&self) -> usize {
        self.size() + size_of_val(&self.changes[..]) + size_of::<Chunk>()
    }

    pub(super) fn first(&self) -> Version {
        self.changes[0].0
    }

    pub(super) fn last(&self) -> Version {
        self.changes[self.changes.len() - 1].0
    }

    /// Returns the changes after a version, in order.
    pub(super) fn changes_after(&self, version: Version) -> impl Iterator<Item = ChangeRef<'_>> {
        let first = self.changes.partition_point(|(it, _)| *it <= version);
        // `open` has parsed each of them.
        let parse = |offset: usize| ChangeRef::take(self.bytes[0], &mut &self.bytes[offset..]).ok();
        self.changes[first..].iter().filter_map(move |(_, offset)| parse(*offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_formats_are_pinned() {
        let old = Row::new("o".into(), Some(Version(5)));
        let new = Row::new("n".into(), Some(Version(7)));
        let leased = Row::replacing(Some(&old), "n".into(), Version(7), Some(LeaseId(9)));
        for (row, after, format, body) in [
            (new, None, 1, &b"\x01\x07\x01k\x01\x01n\x01\x01o\x01\x05\0"[..]),
            (leased.clone(), None, 2, b"\x01\x07\x01k\x01\x01n\x01\x07\x01\x05\x02\x01\x09\x01\x01o\x01\x05\x01\x05\x01\0\0\0"),
            (leased.limited(0), Some(Version(6)), 3, b"\x06\x01\x07\x01k\x01\0\x01\0\x01\x02\x02\x01\x09\x01\x01\x01o\x01\x02\x01\0\x01\0\0\0\0"),
        ] {
            let (version, key, row, previous) = (Version(7), "k".into(), Some(row), Some(old.clone()));
            let change = RowChange { version, key, row, previous, is_previous_lost: false, to: None };
            let bytes = if format == VALUES {
                let previous = Some((&old.value, old.changed));
                let stored = (version, &change.key, Some(Value::from("n")), previous, &change.to);
                record::seal(VALUES, &vec![stored]).unwrap()
            } else {
                seal(&[&change], after).unwrap()
            };
            assert_eq!((bytes[0], &bytes[5..]), (format, body));

            let chunk = Chunk::open(&bytes).unwrap();
            let changes: Vec<_> = chunk.changes_after(Version(6)).map(|it| it.to_change()).collect();
            assert_eq!((chunk.after, changes), (after, vec![change]));
        }
    }
}
