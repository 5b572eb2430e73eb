//! A key's row: its value, and the fields that describe the key's life since it was created.
//!
//! | transaction | `changed` | `created` | `count` | `lease` |
//! |---|---|---|---|---|
//! | 10 sets the key with lease A | 10 | 10 | 1 | A |
//! | 20 adds to it atomically, twice | 20 | 10 | 2 | A |
//! | 30 sets it | 30 | 10 | 3 | none |
//! | 40 clears it and sets it | 40 | 40 | 1 | none |
//!
//! Below format level 13 only `changed` is kept, and the other fields have their defaults.

use serde::{Deserialize, Serialize};

use crate::{Key, LeaseId, Value, ValueBytes, Version};

/// A key's value with its header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = StoredRow)]
pub struct Row {
    /// The value; empty if a read has left it out.
    #[schema(value_type = ValueBytes)]
    pub value: Value,
    /// The version of the last change. System keys have none, nor have keys last written below format level 7.
    pub changed: Option<Version>,
    /// The version that created the key, if known. The default is `changed`.
    pub created: Option<Version>,
    /// The number of transactions that have written the key since it was created, that one included. The default is 1.
    pub count: u64,
    /// The lease that the key ends with. The default is none.
    pub lease: Option<LeaseId>,
    /// The length of the value if a read has left it out, and otherwise 0. It is never stored.
    pub omitted_bytes: u32,
}

/// A key with its row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyRow {
    /// The key that was read.
    pub key: Key,
    /// The key's value and header.
    pub row: Row,
}

impl Row {
    /// Creates a row whose other fields have their defaults.
    #[must_use]
    pub const fn new(value: Value, changed: Option<Version>) -> Row {
        Row { value, changed, created: changed, count: 1, lease: None, omitted_bytes: 0 }
    }

    /// Returns the row that a write at `version` leaves in the place of `previous`.
    #[must_use]
    pub fn replacing(
        previous: Option<&Row>,
        value: Value,
        version: Version,
        lease: Option<LeaseId>,
    ) -> Row {
        let fresh = Row { lease, ..Row::new(value, Some(version)) };
        let Some(previous) = previous else { return fresh };
        let is_first_write = previous.changed != Some(version);
        let count = previous.count.saturating_add(u64::from(is_first_write));
        Row { created: previous.created, count, ..fresh }
    }

    /// Returns true if [`Row::new`] would restore the header from `changed` alone.
    #[must_use]
    pub fn has_default_fields(&self) -> bool {
        self.created == self.changed && self.count == 1 && self.lease.is_none()
    }

    /// Leaves the value out if it is longer than `value_limit` bytes.
    #[must_use]
    pub fn limited(self, value_limit: u32) -> Row {
        let length = u32::try_from(self.value.0.len()).unwrap_or(u32::MAX);
        if length <= value_limit {
            return self;
        }
        Row { value: Value::default(), omitted_bytes: length, ..self }
    }

    /// Returns true if a read has left the value out.
    #[must_use]
    pub const fn is_value_omitted(&self) -> bool {
        self.omitted_bytes > 0
    }

    /// Returns the length of the value, even if it was left out.
    #[must_use]
    pub const fn value_bytes(&self) -> usize {
        self.value.0.len() + self.omitted_bytes as usize
    }
}

impl KeyRow {
    /// Returns the bytes of the key and of the value, unless that was left out.
    #[must_use]
    pub const fn size(&self) -> usize {
        self.key.0.len() + self.row.value.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(previous: Option<&Row>, version: u64) -> Row {
        Row::replacing(previous, "v".into(), Version(version), None)
    }

    #[test]
    fn the_count_rises_once_in_each_transaction() {
        let first = write(None, 10);
        assert!(first.has_default_fields());
        assert_eq!(write(Some(&first), 10), first);
        let second = write(Some(&first), 20);
        assert_eq!((second.created, second.changed), (Some(Version(10)), Some(Version(20))));
        assert_eq!((second.count, write(Some(&second), 20).count), (2, 2));
        assert!(!second.has_default_fields());
    }

    #[test]
    fn a_row_without_a_version_keeps_its_unknown_creation() {
        let row = write(Some(&Row::new("old".into(), None)), 10);
        assert_eq!((row.created, row.count), (None, 2));
    }

    #[test]
    fn a_value_above_the_limit_leaves_its_length() {
        let row = Row::new("four".into(), None);
        assert_eq!(row.clone().limited(4), row);
        let header = row.limited(3).limited(0);
        assert!(header.is_value_omitted() && header.value.0.is_empty());
        assert_eq!(header.value_bytes(), 4);
        assert!(!Row::new("".into(), None).limited(0).is_value_omitted());
    }
}
