//! A batch as an entry of the journal. `docs/internals/journal-format.md` describes the bytes.
//!
//! Values have checksums of their own, and all the rest of an entry another one. So where a disk has damaged a
//! value, it is known whose it was, and only that row can't be read.

use std::ops::Range;

use bytes::Bytes;

use crate::{Batch, Change};

const PUT: u8 = 1;
const DELETE: u8 = 2;
const DELETE_RANGE: u8 = 3;

/// A change as it stands in an entry. Of a value only the place is told, and its checksum.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Recorded<'a> {
    Put { table: &'a str, key: &'a [u8], value: Range<u32>, checksum: u32 },
    Delete { table: &'a str, key: &'a [u8] },
    DeleteRange { table: &'a str, from: &'a [u8], to: &'a [u8] },
}

/// Bytes of the checksum that an entry begins with.
const CHECKSUM: usize = 4;

pub(super) fn encode(batch: &Batch) -> Vec<u8> {
    if batch.is_empty() {
        return Vec::new();
    }
    let sizes = batch.0.iter().map(|change| change.table().len() + change.size() + 14);
    let mut bytes = Vec::with_capacity(CHECKSUM + sizes.sum::<usize>());
    bytes.extend_from_slice(&[0; CHECKSUM]);
    let mut checksum = 0;
    for change in &batch.0 {
        let begin = bytes.len();
        let value = match change {
            Change::Put(table, key, value) => {
                put_kind(&mut bytes, PUT, table);
                put_bytes(&mut bytes, key);
                bytes.extend_from_slice(&crc32c::crc32c(value).to_le_bytes());
                put_length(&mut bytes, value);
                &value[..]
            }
            Change::Delete(table, key) => {
                put_kind(&mut bytes, DELETE, table);
                put_bytes(&mut bytes, key);
                &[]
            }
            Change::DeleteRange(table, from, to) => {
                put_kind(&mut bytes, DELETE_RANGE, table);
                put_bytes(&mut bytes, from);
                put_bytes(&mut bytes, to);
                &[]
            }
        };
        checksum = crc32c::crc32c_append(checksum, &bytes[begin..]);
        bytes.extend_from_slice(value);
    }
    bytes[..CHECKSUM].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Whether everything but values is as it was written.
pub(super) fn is_readable(entry: &[u8]) -> bool {
    let mut reader = Reader { entry, at: 0 };
    let Some(expected) = reader.number() else { return false };
    let mut checksum = 0;
    while reader.at < entry.len() {
        let begin = reader.at;
        let end = match reader.change() {
            Some(Recorded::Put { value, .. }) => value.start as usize,
            Some(_) => reader.at,
            None => return false,
        };
        checksum = crc32c::crc32c_append(checksum, &entry[begin..end]);
    }
    checksum == expected
}

/// Tables' names are short constants of the services.
fn put_kind(bytes: &mut Vec<u8>, kind: u8, table: &str) {
    bytes.push(kind);
    bytes.push(u8::try_from(table.len()).unwrap_or(u8::MAX));
    bytes.extend_from_slice(&table.as_bytes()[..table.len().min(u8::MAX as usize)]);
}

fn put_bytes(bytes: &mut Vec<u8>, value: &Bytes) {
    put_length(bytes, value);
    bytes.extend_from_slice(value);
}

fn put_length(bytes: &mut Vec<u8>, value: &Bytes) {
    bytes.extend_from_slice(&u32::try_from(value.len()).unwrap_or(u32::MAX).to_le_bytes());
}

/// The changes of an entry, in their order; none after the first that can't be read, which is the last one
/// told.
pub(super) fn decode(entry: &[u8]) -> impl Iterator<Item = Result<Recorded<'_>, String>> {
    let mut reader = Reader { entry, at: CHECKSUM };
    std::iter::from_fn(move || {
        if reader.at >= entry.len() {
            return None;
        }
        let at = reader.at;
        let change = reader.change();
        if change.is_none() {
            reader.at = entry.len();
        }
        Some(change.ok_or_else(|| format!("an entry has no change at byte {at}")))
    })
}

struct Reader<'a> {
    entry: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    fn change(&mut self) -> Option<Recorded<'a>> {
        let [kind, length] = *self.take(2)? else { return None };
        let table = std::str::from_utf8(self.take(usize::from(length))?).ok()?;
        match kind {
            PUT => {
                let key = self.bytes()?;
                let checksum = self.number()?;
                let length = self.number()?;
                let begin = u32::try_from(self.at).ok()?;
                self.take(length as usize)?;
                Some(Recorded::Put { table, key, value: begin..begin + length, checksum })
            }
            DELETE => Some(Recorded::Delete { table, key: self.bytes()? }),
            DELETE_RANGE => {
                Some(Recorded::DeleteRange { table, from: self.bytes()?, to: self.bytes()? })
            }
            _ => None,
        }
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let taken = self.entry.get(self.at..)?.get(..length)?;
        self.at += length;
        Some(taken)
    }

    fn number(&mut self) -> Option<u32> {
        self.take(4)?.first_chunk().map(|bytes| u32::from_le_bytes(*bytes))
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.number()?;
        self.take(length as usize)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn change() -> impl Strategy<Value = Change> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
        prop_oneof![
            (bytes(), bytes()).prop_map(|(key, value)| Change::Put("left", key, value)),
            bytes().prop_map(|key| Change::Delete("a longer name", key)),
            (bytes(), bytes()).prop_map(|(from, to)| Change::DeleteRange("", from, to)),
        ]
    }

    proptest! {
        #[test]
        fn a_batch_is_read_as_it_was_written(changes in prop::collection::vec(change(), 0..9)) {
            let entry = encode(&Batch(changes.clone()));
            prop_assert!(changes.is_empty() || is_readable(&entry));
            let read: Result<Vec<_>, _> = decode(&entry).collect();
            for (read, change) in read.unwrap().into_iter().zip(&changes) {
                match (read, change) {
                    (Recorded::Put { table, key, value, checksum }, Change::Put(t, k, v)) => {
                        let value = &entry[value.start as usize..value.end as usize];
                        prop_assert_eq!((table, key, value), (*t, &k[..], &v[..]));
                        prop_assert_eq!(checksum, crc32c::crc32c(v));
                    }
                    (Recorded::Delete { table, key }, Change::Delete(t, k)) => {
                        prop_assert_eq!((table, key), (*t, &k[..]));
                    }
                    (Recorded::DeleteRange { table, from, to }, Change::DeleteRange(t, f, e)) => {
                        prop_assert_eq!((table, from, to), (*t, &f[..], &e[..]));
                    }
                    (read, change) => prop_assert!(false, "{read:?} is not {change:?}"),
                }
            }
        }

        #[test]
        fn any_bytes_are_read_or_refused(entry in prop::collection::vec(any::<u8>(), 0..200)) {
            let refused = decode(&entry).filter(Result::is_err).count();
            prop_assert!(refused <= 1 && !is_readable(&entry));
        }
    }
}
