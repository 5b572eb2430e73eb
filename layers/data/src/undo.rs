//! The marker of a restore or an import that has changed only a part of its keys.
//!
//! Backups contain the marker, together with the steps that reverse those changes. A standby or a
//! restored cluster therefore knows which keys it must not serve. The marker's format is part of
//! the backup format.

use plinth_types::{ClusterId, IDEMPOTENCY_KEYS, Key, KeyRange, Value, Version};
use serde::{Deserialize, Serialize};

/// Returns a key below `\xff/idempotency/undo/`.
#[must_use]
pub fn key(parts: &[&[u8]]) -> Key {
    [&[IDEMPOTENCY_KEYS, b"undo/"][..], parts].concat().concat().into()
}

/// Shows that a restore has changed some of its target, and not all of it yet.
#[derive(Debug, Serialize, Deserialize)]
pub struct Marker {
    /// The cluster that has written the marker.
    pub cluster: ClusterId,
    /// The keys that are being replaced.
    pub target: KeyRange,
    /// A version at which the target was still unchanged.
    pub before: Version,
    /// True if an import has written the rows, and will remove them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_import: bool,
}

impl Marker {
    /// Returns the key of the marker's row.
    #[must_use]
    pub fn key() -> Key {
        key(&[b"target"])
    }

    /// Returns the value of the marker's row.
    #[must_use]
    pub fn encode(&self) -> Value {
        // The marker has no maps, so this cannot fail.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Returns true if the row is the marker of an import.
    #[must_use]
    pub fn is_of_import(value: &Value) -> bool {
        Marker::imported_keys(value).is_some()
    }

    /// Returns the target, if the row is the marker of an import.
    #[must_use]
    pub fn imported_keys(value: &Value) -> Option<KeyRange> {
        let marker: Marker = serde_json::from_slice(value.as_bytes()).ok()?;
        marker.is_import.then_some(marker.target)
    }

    /// Decodes a row from the backup of `cluster`, unless it is stale. A release without staged
    /// restores copies these rows into a new cluster and leaves them there, so a marker is valid
    /// only in the backups of the cluster that wrote it.
    ///
    /// # Errors
    /// The row is malformed.
    pub fn of_cluster(value: &Value, cluster: ClusterId) -> serde_json::Result<Option<Marker>> {
        let marker: Marker = serde_json::from_slice(value.as_bytes())?;
        Ok((marker.cluster == cluster).then_some(marker))
    }
}
