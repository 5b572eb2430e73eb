//! Adds large values to a batch.

use plinth_store::record::{self, RecordError};
use plinth_store::{Batch, Change};
use plinth_types::{Key, Row, Version};
use serde::{Deserialize, Serialize};

use crate::tables::VALUES;
use crate::value_files::{Age, Place, ValueFiles};
use crate::{row, value_keys};

pub(super) const FORMAT: u8 = 1;

/// Orders the writes and replacements of values in one store. Versions alone would not do: a restore or a copy can write
/// a value again, under the same key and version, while its earlier replacement still awaits collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Stamp {
    /// The number of the flush or the page.
    pub(super) sequence: u64,
    /// The transaction within a flush.
    pub(super) version: Version,
}

/// Writes the values of one batch.
#[derive(Clone, Copy, Debug)]
pub struct ValueWriter<'a> {
    pub(super) inline_bytes: usize,
    pub(super) sequence: u64,
    /// Longer values go into files, if their rows have versions.
    pub(super) filed_bytes: usize,
    pub(super) files: &'a ValueFiles,
    pub(super) age: Age,
}

impl ValueWriter<'_> {
    /// Returns the length up to which no value is in the table of values.
    pub(crate) fn inline_bytes(self) -> usize {
        self.inline_bytes
    }

    /// Returns the length up to which every new value stays in its row.
    pub(crate) fn always_inline_bytes(self) -> usize {
        self.inline_bytes.min(self.filed_bytes)
    }

    /// Returns true if a new row's value is stored separately.
    pub(crate) fn separates(self, key: &Key, row: &Row) -> bool {
        self.is_large(row) || self.is_filed(key, row)
    }

    /// Returns true if a row's value belongs in the table of values, unless it is in a file.
    pub(crate) fn is_large(self, row: &Row) -> bool {
        row.is_value_omitted() || row.value.0.len() > self.inline_bytes
    }

    fn is_filed(self, key: &Key, row: &Row) -> bool {
        row.value.0.len() > self.filed_bytes
            && value_keys::version_of(key.as_bytes(), row) > Version::ZERO
    }

    /// Returns false if the history must not refer to a place, because its file is about to be removed.
    pub(crate) fn may_refer_to(self, place: Place) -> bool {
        self.files.accepts_references(place.file())
    }

    pub(super) fn stamp(self, version: Version) -> Stamp {
        Stamp { sequence: self.sequence, version }
    }

    /// Adds the value of a row that the transaction at `written` has stored: to a file, whose place is returned, or
    /// with a stamp to the table of values.
    pub(crate) fn put(
        self,
        batch: &mut Batch,
        key: &Key,
        row: &Row,
        written: Version,
    ) -> Result<Option<Place>, RecordError> {
        assert!(!row.is_value_omitted(), "a stub would be stored as a value");
        if self.is_filed(key, row) {
            return Ok(Some(self.files.append(batch, self.age, key.as_bytes(), row)));
        }

        let (key, version) = (key.as_bytes(), value_keys::version_of(key.as_bytes(), row));
        let stamp = record::seal(FORMAT, &(self.stamp(written), row.value.0.len() as u64))?;
        batch.0.extend([
            Change::Put(VALUES, value_keys::versioned(key, version), row::encode(row)),
            Change::Put(VALUES, value_keys::stamp(key, version), stamp),
        ]);
        Ok(None)
    }
}

/// Adds the removal of a system key's separate value, to which nothing refers once it is replaced.
/// It must precede the write of the key's new row.
pub(crate) fn delete_value(batch: &mut Batch, key: &Key) {
    debug_assert!(key.is_system(), "the history may refer to the value");
    batch.delete(VALUES, value_keys::unversioned(key.as_bytes()));
    batch.delete(VALUES, value_keys::versioned(key.as_bytes(), Version::ZERO));
    batch.delete(VALUES, value_keys::stamp(key.as_bytes(), Version::ZERO));
}
