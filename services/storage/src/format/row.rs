//! The stored form of a [`Row`] in the table `user`: a byte of flags, the fields that the flags name, and the value.
//!
//! | flag | field | bytes, big endian | without the flag | format level |
//! |---|---|---|---|---|
//! | 1 | `changed` | 8 | unknown | 9 |
//! | 2 | `created` | 8 | equal to `changed` | 13 |
//! | 4 | `count` | 8 | 1 | 13 |
//! | 8 | `lease` | 16 | none | 13 |
//! | 16 | `created` is unknown, although `changed` is known | 0 | | 13 |
//! | 32 | the length of the value, which is [stored separately](crate::format::large_values) | 4 | the value follows | 14 |
//!
//! From level 24 on, a [place](crate::format::value_files::Place) may follow that length, which then omits the place's 8 bytes.

use bytes::{Buf as _, BufMut as _, Bytes};
use plinth_store::StoreError;
use plinth_types::{LeaseId, Row, Value, Version};

/// The length of an encoded place. Only longer values can be in a file.
pub const PLACE_BYTES: usize = 8;

const CHANGED: u8 = 1;
const CREATED: u8 = 2;
const COUNT: u8 = 4;
const LEASE: u8 = 8;
const CREATED_UNKNOWN: u8 = 16;
const SEPARATE: u8 = 32;
/// Four bytes with the number of bytes that were cut off the value. Only prefetched rows have this; it is never written.
const OMITTED: u8 = 128;

fn header_bytes(flags: u8) -> usize {
    let fields = [(CHANGED, 8), (CREATED, 8), (COUNT, 8), (LEASE, 16), (SEPARATE | OMITTED, 4)];
    1 + fields.iter().filter(|(flag, _)| flags & flag != 0).map(|(_, bytes)| bytes).sum::<usize>()
}

/// Returns the flags of a row with its whole value.
fn flags(Row { changed, created, count, lease, .. }: &Row) -> u8 {
    let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
    flag(CHANGED, changed.is_some())
        | flag(if created.is_some() { CREATED } else { CREATED_UNKNOWN }, created != changed)
        | flag(COUNT, *count != 1)
        | flag(LEASE, lease.is_some())
}

/// Returns the length of a row's stored form with its whole value, even if the row is a stub.
pub(crate) fn whole_bytes(row: &Row) -> usize {
    header_bytes(flags(row)) + row.value_bytes()
}

/// Returns the stored form of a row.
#[must_use]
pub fn encode(row: &Row) -> Bytes {
    encode_with_room(row, 0).into()
}

/// Returns the stored form of a row in a buffer that can take `room` more bytes.
pub(crate) fn encode_with_room(row: &Row, room: usize) -> Vec<u8> {
    let Row { value, changed, created, count, lease, omitted_bytes } = row;
    let flags = flags(row) | if *omitted_bytes > 0 { OMITTED } else { 0 };
    let mut bytes = Vec::with_capacity(header_bytes(flags) + value.0.len() + room);
    bytes.put_u8(flags);
    let created = created.filter(|_| flags & CREATED != 0);
    changed.iter().chain(&created).for_each(|version| bytes.put_u64(version.0));
    if flags & COUNT != 0 {
        bytes.put_u64(*count);
    }
    lease.iter().for_each(|lease| bytes.put_u128(lease.0));
    if flags & OMITTED != 0 {
        bytes.put_u32(*omitted_bytes);
    }
    bytes.put_slice(value.as_bytes());
    bytes
}

/// Parses a stored row without copying the value.
///
/// # Errors
/// [`StoreError::Corrupt`] if the header is invalid.
pub fn decode(mut bytes: Bytes) -> Result<Row, StoreError> {
    let known = CHANGED | CREATED | COUNT | LEASE | CREATED_UNKNOWN | SEPARATE | OMITTED;
    if !bytes
        .first()
        .is_some_and(|flags| flags & !known == 0 && header_bytes(*flags) <= bytes.len())
    {
        let detail = "a row has an invalid header".to_owned();
        return Err(StoreError::Corrupt { path: "table user".to_owned(), detail });
    }
    let flags = bytes.get_u8();
    let has = |flag: u8| flags & flag != 0;
    let changed = has(CHANGED).then(|| Version(bytes.get_u64()));
    let created = has(CREATED).then(|| Version(bytes.get_u64()));
    let created = created.or(changed).filter(|_| !has(CREATED_UNKNOWN));
    let count = if has(COUNT) { bytes.get_u64() } else { 1 };
    let lease = has(LEASE).then(|| LeaseId(bytes.get_u128()));
    let omitted_bytes = if has(SEPARATE | OMITTED) { bytes.get_u32() } else { 0 };
    Ok(Row { value: Value(bytes), changed, created, count, lease, omitted_bytes })
}

/// Cuts a stored row's value to at most `bytes`, and frees the rest. A stub keeps its place.
pub(crate) fn truncate(stored: Bytes, bytes: usize) -> Result<Bytes, StoreError> {
    assert!(bytes > 0 && bytes != PLACE_BYTES, "the row would look like a stub");
    if is_stub(&stored) {
        return Ok(Bytes::copy_from_slice(&stored));
    }
    let mut row = decode(stored)?;
    row.omitted_bytes += row.value.0.len().saturating_sub(bytes) as u32;
    row.value.0.truncate(bytes);
    Ok(encode(&row))
}

/// Returns the stored form of a stub, which has the length of the value and its place, if any, instead of the value.
#[must_use]
pub fn encode_stub(stub: &Row) -> Bytes {
    let mut stub = encode_with_room(stub, 0);
    assert!(stub[0] & OMITTED != 0, "an empty value would be separated");
    stub[0] ^= OMITTED | SEPARATE;
    stub.into()
}

pub(crate) fn is_stub(stored: &[u8]) -> bool {
    stored.first().is_some_and(|flags| flags & SEPARATE != 0)
}

/// Returns the length of the value of a stored row or stub.
pub(crate) fn value_bytes(stored: &[u8]) -> usize {
    let header_bytes = stored.first().map_or(0, |flags| header_bytes(*flags));
    let Some((header, rest)) = stored.split_at_checked(header_bytes) else { return 0 };
    match header.last_chunk() {
        Some(omitted) if is_stub(stored) => u32::from_be_bytes(*omitted) as usize + rest.len(),
        _ => rest.len(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_pinned() {
        let number = |number: u64| number.to_be_bytes().to_vec();
        let plain = Row::new("v".into(), Some(Version(258)));
        let full =
            Row { created: Some(Version(7)), count: 3, lease: Some(LeaseId(9)), ..plain.clone() };
        for (row, header) in [
            (Row::new("v".into(), None), vec![vec![0]]),
            (plain.clone(), vec![vec![1], number(258)]),
            (Row { created: None, count: 2, ..plain }, vec![vec![21], number(258), number(2)]),
            (full, vec![vec![15], number(258), number(7), number(3), number(0), number(9)]),
        ] {
            assert_eq!(encode(&row), [header.concat(), b"v".to_vec()].concat());
            assert_eq!(value_bytes(&encode(&row)), 1);
            assert_eq!(decode(encode(&row.clone().limited(0))), Ok(row.clone().limited(0)));
            let stub = encode_stub(&row.clone().limited(0));
            assert_eq!(stub[0], header[0][0] | 32);
            assert_eq!(stub[1..], [&header.concat()[1..], &[0, 0, 0, 1]].concat());
            assert_eq!((value_bytes(&stub), decode(stub)), (1, Ok(row.clone().limited(0))));
            assert_eq!(decode(encode(&row)), Ok(row));
        }
        for invalid in [&b""[..], b"\x01short", b"\x02", b"\x20", b"\x40"] {
            assert!(decode(Bytes::from_static(invalid)).is_err());
        }
    }
}
