//! Recognizes stubs, and names the values in the table that earlier releases have [left](crate::format::old_data).

use bytes::Bytes;
use plinth_types::{Key, Row, Version};

use crate::format::value_files::Place;
use crate::format::versioned_key;

/// The prefix of the values that were written below format level 17.
pub const UNVERSIONED: &[u8] = b"blob/";
/// The prefix of the values that were written from format level 17 on.
pub const VERSIONED: &[u8] = b"value/";
/// The prefix of the stamps of those values.
pub const STAMPS: &[u8] = b"written/";

/// Returns the version under which a row's value is stored. It is 0 if the row has none of its own; a later value of the
/// key then takes the same place.
pub(crate) fn version_of(key: &[u8], row: &Row) -> Version {
    row.changed.filter(|_| !key.starts_with(plinth_types::SYSTEM_KEYSPACE)).unwrap_or_default()
}

/// Returns true if a row is a stub whose value stays readable after the row has been replaced.
pub(crate) fn is_reference(key: &Key, row: &Row) -> bool {
    is_stub(row) && version_of(key.as_bytes(), row) > Version::ZERO
}

/// Returns true if a row from the table `user` has its value elsewhere. A value that a prefetch has cut short keeps at
/// least one byte, and never has the length of a place.
pub(crate) fn is_stub(row: &Row) -> bool {
    (row.is_value_omitted() && row.value.0.is_empty()) || Place::of(row).is_some()
}

/// Returns the names under which a stub's value may be. A stub does not show its format level.
pub(crate) fn names(key: &[u8], stub: &Row) -> [Bytes; 2] {
    [versioned(key, version_of(key, stub)), unversioned(key)]
}

pub(crate) fn unversioned(key: &[u8]) -> Bytes {
    [UNVERSIONED, key].concat().into()
}

/// Returns the name of a value that was written from format level 17 on.
#[must_use]
pub fn versioned(key: &[u8], version: Version) -> Bytes {
    versioned_key::encode(&[VERSIONED], key, version).into()
}

pub(crate) fn stamp(key: &[u8], version: Version) -> Bytes {
    versioned_key::encode(&[STAMPS], key, version).into()
}
