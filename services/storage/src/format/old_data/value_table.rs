//! Reads the *table of values*, in which releases up to 0.5.0 have stored large values. A stub
//! without a place refers to one of its rows.
//!
//! | key in [`VALUES`] | content | format level |
//! |---|---|---|
//! | `blob/` and the key | the whole row | 14 to 16 |
//! | `value/`, the key and the row's version | the whole row | from 17 |
//! | `written/`, the key and the row's version | a stamp, for the collector of those releases | from 17 |
//!
//! Nothing is added to the table, and the [reclaimer](crate::tasks::reclaimer) empties it.

use bytes::Bytes;
use plinth_store::record;
use plinth_store::{Reader, StoreError, Table};
use plinth_types::{Key, KeyRange, Row};

use crate::format::tables::{self, META, VALUES};
use crate::format::value_files::Place;
use crate::format::value_keys::{STAMPS, UNVERSIONED, VERSIONED};
use crate::format::versioned_key;

/// The row with the last sequence number of a stamp. Releases below format level 17 refuse a store
/// with this row under `tag/`, and later ones take it as a sign that stubs may be references.
pub(crate) const SEQUENCE: &[u8] = b"tag/value-sequence";
const SEQUENCE_FORMAT: u8 = 1;
/// The prefix of the queues of replaced values in [`META`].
const QUEUES: &[u8] = b"replaced/";

/// Returns the content of [`SEQUENCE`], or that for a store without stamps.
pub(crate) fn sequence(store: &dyn Reader) -> Result<Bytes, StoreError> {
    match store.get(META, SEQUENCE)? {
        Some(stored) => Ok(stored),
        None => record::seal(SEQUENCE_FORMAT, &0_u64).map_err(tables::unsealed),
    }
}

/// Returns true if a stored row's value is in the table.
pub(crate) fn is_in_table(row: &Row) -> bool {
    row.is_value_omitted() && Place::of(row).is_none()
}

/// Returns the key whose value has this name.
pub(crate) fn key_of(name: &[u8]) -> Option<Key> {
    match name.strip_prefix(VERSIONED) {
        Some(rest) => versioned_key::decode(rest).map(|(key, _)| key),
        None => name.strip_prefix(UNVERSIONED).map(Key::from),
    }
}

/// Returns the ranges of the values' names.
pub(crate) fn value_ranges() -> [KeyRange; 2] {
    [UNVERSIONED, VERSIONED].map(prefix_range)
}

/// Returns the ranges of the stamps and the queues, which this release does not read.
pub(crate) fn collector_ranges() -> [(Table, KeyRange); 2] {
    [(VALUES, prefix_range(STAMPS)), (META, prefix_range(QUEUES))]
}

fn prefix_range(prefix: &'static [u8]) -> KeyRange {
    KeyRange::of_prefix(&Key::from_static(prefix))
}
