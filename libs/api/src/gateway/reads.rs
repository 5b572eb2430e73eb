//! The responses to reads and watches.

use plinth_types::{Key, LeaseId, Value, ValueBytes, Version};
use serde::{Deserialize, Serialize};

/// The fields that describe a key besides its value. They are absent if the key does not exist, or if the reading
/// transaction has written it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyFields {
    /// The version of the key's last change, which is also its ETag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mod_version: Option<Version>,
    /// The version that created the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub create_version: Option<Version>,
    /// The number of transactions that have written the key, from the one at `create_version` on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change_count: Option<u64>,
    /// Present if the key has a lease, and equal for keys that share one. This is not the lease's id, which could let a
    /// reader renew it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_hash: Option<String>,
}

/// A key and its value, returned if the client accepts JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyAnswer {
    /// The key that was read.
    pub key: Key,
    /// The key's value.
    #[schema(value_type = ValueBytes)]
    pub value: Value,
    /// The read version.
    pub version: Version,
    /// The key's versions, change count and lease.
    #[serde(flatten)]
    pub fields: KeyFields,
}

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Item {
    /// The key that was read.
    pub key: Key,
    /// The key's value.
    #[schema(value_type = ValueBytes)]
    pub value: Value,
    /// The key's versions, change count and lease.
    #[serde(flatten)]
    pub fields: KeyFields,
}

/// A page of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Page {
    /// The keys and values, in the requested order.
    pub items: Vec<Item>,
    /// Pass this as `cursor` to read the next page at the same version. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    /// The read version of all pages. It remains readable for 5 s.
    pub version: Version,
}

/// A key without its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ListedKey {
    /// The key that was read.
    pub key: Key,
    /// The length of the key's value, in bytes.
    pub value_bytes: u64,
    /// The key's versions, change count and lease.
    #[serde(flatten)]
    pub fields: KeyFields,
}

/// A page of a range, for `keys_only=true`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyPage {
    /// The keys, in the requested order.
    pub keys: Vec<ListedKey>,
    /// Pass this as `cursor`, with `keys_only=true`, to read the next page at the same version. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    /// The read version of all pages.
    pub version: Version,
}

/// The size of a range, for `count=true`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyCount {
    /// The number of keys.
    pub count: u64,
    /// The read version.
    pub version: Version,
}

/// The result of one read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(untagged)]
pub enum ReadResult {
    /// The result of reading one key.
    #[schema(title = "KeyRead")]
    Key {
        /// The key that was read.
        key: Key,
        /// The value, or null if the key does not exist.
        #[schema(value_type = Option<ValueBytes>)]
        value: Option<Value>,
        /// The key's versions, change count and lease.
        #[serde(flatten)]
        fields: KeyFields,
    },
    /// The result of reading a range.
    #[schema(title = "RangeRead")]
    Range {
        /// The start of the range, inclusive.
        from: Key,
        /// The end of the range, exclusive.
        to: Option<Key>,
        /// The keys and values, in the requested order.
        items: Vec<Item>,
        /// True if a limit was reached before the end of the range.
        more: bool,
    },
}

impl ReadResult {
    /// Returns the bytes of the keys and values that were read.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            ReadResult::Key { key, value, .. } => {
                key.0.len() + value.as_ref().map_or(0, |value| value.0.len())
            }
            ReadResult::Range { items, .. } => {
                items.iter().map(|item| item.key.0.len() + item.value.0.len()).sum()
            }
        }
    }
}

/// The effect of one mutation. Each field is absent if it does not apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MutationResult {
    /// The key's value before the transaction, if it existed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<ValueBytes>)]
    pub previous: Option<Value>,
    /// For arithmetic with a number, the counter after the transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counter: Option<i64>,
    /// For a deletion, the number of its keys that existed before the transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted: Option<u64>,
    /// For a write with `ttl`, the lease that was granted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseId>,
}

/// The first check of a transaction that does not hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FailedCheck {
    /// The check's position in the request, from 0.
    pub index: usize,
    /// The checked key.
    pub key: Key,
    /// True if the key exists.
    pub exists: bool,
    /// The key's value, unless it has more than 100,000 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<ValueBytes>)]
    pub value: Option<Value>,
    /// The version of the key's last change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mod_version: Option<Version>,
}

/// An event from a watch of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct WatchEvent {
    /// The watched key.
    pub key: Key,
    /// The value, or null if the key does not exist.
    #[schema(value_type = Option<ValueBytes>)]
    pub value: Option<Value>,
    /// The version at which the value was read.
    pub version: Version,
    /// True if the value differs from the one that the client supplied.
    pub changed: bool,
    /// The key's versions, change count and lease.
    #[serde(flatten)]
    pub fields: KeyFields,
}

/// The change of a key from before a transaction to after it. With `watch=ranges`, it may be the removal of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = KeyChange)]
pub struct WatchedChange {
    /// The commit version.
    pub version: Version,
    /// The key, or the first key of a removed range.
    pub key: Key,
    /// The new value; null for a removal.
    #[schema(value_type = Option<ValueBytes>)]
    pub value: Option<Value>,
    /// The value before the transaction. With `previous=true`, it is absent only if the key did not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<ValueBytes>)]
    pub previous: Option<Value>,
    /// The first key after a removed range. Only a watch with `watch=ranges` gets such changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Key>,
    /// The key's fields after the change.
    #[serde(flatten)]
    pub fields: KeyFields,
}

/// Committed changes to a watched range, in commit order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RangeChanges {
    /// The changes; empty if the wait timed out.
    pub changes: Vec<WatchedChange>,
    /// All changes up to this version have been returned. Pass it as `after` to continue.
    pub version: Version,
}
