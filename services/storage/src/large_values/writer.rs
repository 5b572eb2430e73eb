//! Adds large values to a batch.

use plinth_store::record::{self, RecordError};
use plinth_store::{Batch, Change};
use plinth_types::{Key, Row, Version};
use serde::{Deserialize, Serialize};

use crate::tables::VALUES;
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

/// Writes the values of one batch in the form of format level 17.
#[derive(Clone, Copy, Debug)]
pub struct ValueWriter {
    pub(super) inline_bytes: usize,
    pub(super) sequence: u64,
}

/// The way in which a flush stores large values.
#[derive(Clone, Copy, Debug)]
pub enum ValueFormat {
    /// Below format level 17, the flush writes whole rows, and the store separates them.
    Unversioned {
        /// Stored values up to this length are known not to be separate.
        inline_bytes: usize,
    },
    /// The flush writes stubs and values itself.
    Versioned(ValueWriter),
}

impl ValueFormat {
    pub(crate) fn writer(self) -> Option<ValueWriter> {
        match self {
            ValueFormat::Unversioned { .. } => None,
            ValueFormat::Versioned(writer) => Some(writer),
        }
    }

    pub(crate) fn inline_bytes(self) -> usize {
        let (ValueFormat::Unversioned { inline_bytes }
        | ValueFormat::Versioned(ValueWriter { inline_bytes, .. })) = self;
        inline_bytes
    }
}

impl ValueWriter {
    /// Returns true if a row's value is stored separately, or would be.
    pub(crate) fn is_large(self, row: &Row) -> bool {
        row.is_value_omitted() || self.separates(row.value.0.len())
    }

    /// Returns true if a new value of this length is stored separately.
    pub(crate) fn separates(self, value_bytes: usize) -> bool {
        value_bytes > self.inline_bytes
    }

    pub(super) fn stamp(self, version: Version) -> Stamp {
        Stamp { sequence: self.sequence, version }
    }

    /// Adds the value of a row that the transaction at `written` has stored, and its stamp.
    pub(crate) fn put(
        self,
        batch: &mut Batch,
        key: &Key,
        row: &Row,
        written: Version,
    ) -> Result<(), RecordError> {
        assert!(!row.is_value_omitted(), "a stub would be stored as a value");
        let (key, version) = (key.as_bytes(), value_keys::version_of(key.as_bytes(), row));
        let stamp = record::seal(FORMAT, &(self.stamp(written), row.value.0.len() as u64))?;
        batch.0.extend([
            Change::Put(VALUES, value_keys::versioned(key, version), row::encode(row)),
            Change::Put(VALUES, value_keys::stamp(key, version), stamp),
        ]);
        Ok(())
    }
}

/// Adds the removal of a key's separate value, in a format in which nothing refers to a replaced one. It must precede the
/// write of the key's new row.
pub(crate) fn delete_value(batch: &mut Batch, key: &Key, format: ValueFormat) {
    batch.delete(VALUES, value_keys::unversioned(key.as_bytes()));
    if matches!(format, ValueFormat::Versioned(_)) {
        debug_assert!(key.is_system(), "the history may refer to the value");
        batch.delete(VALUES, value_keys::versioned(key.as_bytes(), Version::ZERO));
        batch.delete(VALUES, value_keys::stamp(key.as_bytes(), Version::ZERO));
    }
}
