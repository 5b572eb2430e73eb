//! Adds large values to a batch.

use plinth_store::Batch;
use plinth_types::{Key, Row, Version};

use crate::format::value_files::{Age, Place, ValueFiles};
use crate::format::value_keys;

/// Writes the values of one batch.
#[derive(Clone, Copy, Debug)]
pub struct ValueWriter<'a> {
    pub(super) files: &'a ValueFiles,
    pub(super) age: Age,
}

impl ValueWriter<'_> {
    /// Returns the length up to which every new value stays in its row.
    pub(crate) fn always_inline_bytes(self) -> usize {
        self.files.limits().value_bytes
    }

    /// Returns true if a whole row's value goes into a file.
    pub(crate) fn separates(self, key: &Key, row: &Row) -> bool {
        row.value.0.len() > self.always_inline_bytes()
            && value_keys::version_of(key.as_bytes(), row) > Version::ZERO
    }

    /// Returns false if the history must not refer to a place, because its file is about to be removed.
    pub(crate) fn may_refer_to(self, place: Place) -> bool {
        self.files.accepts_references(place.file())
    }

    /// Appends a row's value to a file, and returns its place.
    pub(crate) fn put(self, batch: &mut Batch, key: &Key, row: &Row) -> Place {
        assert!(!row.is_value_omitted(), "a stub would be stored as a value");
        self.files.append(batch, self.age, key.as_bytes(), row)
    }
}
