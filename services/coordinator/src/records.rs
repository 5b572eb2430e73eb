//! The JSON encoding of the records in a coordinator's store.

use bytes::Bytes;
use plinth_store::{Store, StoreError, Table};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A record can't be read or written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordError {
    /// The disk refuses.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The bytes are not what they should be.
    #[error("the record {name} of the coordinator's store is damaged: {detail}")]
    Damaged {
        /// Which record.
        name: String,
        /// What is wrong with it.
        detail: String,
    },
}

impl RecordError {
    /// Whether the disk does not give back what was written. A record that is whole and makes no sense may
    /// come from a later release.
    pub(crate) const fn is_damage(&self) -> bool {
        matches!(self, RecordError::Store(StoreError::Corrupt { .. }))
    }
}

/// Reads a record.
///
/// # Errors
/// The disk's refusal, or bytes that are no such record.
pub(crate) fn read<T: DeserializeOwned>(
    store: &dyn Store,
    table: Table,
    key: &[u8],
) -> Result<Option<T>, RecordError> {
    store.get(table, key)?.map(|bytes| decode(key, &bytes)).transpose()
}

/// A record from its bytes.
///
/// # Errors
/// Bytes that are no such record.
pub(crate) fn decode<T: DeserializeOwned>(key: &[u8], bytes: &[u8]) -> Result<T, RecordError> {
    serde_json::from_slice(bytes).map_err(|error| damaged(key, &error))
}

/// A record's bytes.
///
/// # Errors
/// A value that JSON can't express.
pub(crate) fn encode<T: Serialize>(key: &[u8], value: &T) -> Result<Bytes, RecordError> {
    serde_json::to_vec(value).map(Bytes::from).map_err(|error| damaged(key, &error))
}

fn damaged(key: &[u8], error: &serde_json::Error) -> RecordError {
    RecordError::Damaged {
        name: String::from_utf8_lossy(key).into_owned(),
        detail: error.to_string(),
    }
}
