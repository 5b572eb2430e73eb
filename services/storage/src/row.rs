//! A key's row: its value, and the version of its last change.
//!
//! In the table `user` a row is a byte of flags, the fields that the flags name, and the value. The only field so far
//! is the version, in eight bytes, big endian. Later fields can be added without rewriting any row.

use bytes::{BufMut as _, Bytes};
use plinth_store::StoreError;
use plinth_types::{Value, Version};
use serde::{Deserialize, Serialize};

const HAS_VERSION: u8 = 1;

/// A key's value with its header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The value.
    pub value: Value,
    /// The version that wrote the value. System keys have none, nor have keys last written below format level 7.
    pub changed: Option<Version>,
}

impl Row {
    /// Returns the stored form.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let header = if self.changed.is_some() { 9 } else { 1 };
        let mut bytes = Vec::with_capacity(header + self.value.0.len());
        bytes.put_u8(if self.changed.is_some() { HAS_VERSION } else { 0 });
        if let Some(changed) = self.changed {
            bytes.put_u64(changed.0);
        }
        bytes.put_slice(self.value.as_bytes());
        bytes.into()
    }

    /// Returns the length of the value in a stored row.
    pub(crate) fn value_bytes(stored: &[u8]) -> usize {
        stored.len().saturating_sub(if stored.first() == Some(&HAS_VERSION) { 9 } else { 1 })
    }

    /// Parses the stored form without copying the value.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if the header is invalid.
    pub fn decode(bytes: &Bytes) -> Result<Row, StoreError> {
        let (changed, header) = match **bytes {
            [0, ..] => (None, 1),
            [HAS_VERSION, a, b, c, d, e, f, g, h, ..] => {
                (Some(Version(u64::from_be_bytes([a, b, c, d, e, f, g, h]))), 9)
            }
            _ => {
                let detail = "a row has an invalid header".to_owned();
                return Err(StoreError::Corrupt { path: "table user".to_owned(), detail });
            }
        };
        Ok(Row { value: Value(bytes.slice(header..)), changed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_pinned() {
        for (changed, stored) in
            [(None, &b"\0v"[..]), (Some(Version(258)), b"\x01\0\0\0\0\0\0\x01\x02v")]
        {
            let row = Row { value: "v".into(), changed };
            assert_eq!(row.encode(), stored);
            assert_eq!(Row::decode(&row.encode()), Ok(row));
        }
        for invalid in [&b""[..], b"\x01short", b"\x02"] {
            assert!(Row::decode(&Bytes::from_static(invalid)).is_err());
        }
    }
}
