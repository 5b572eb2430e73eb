//! Requests to restore a prefix or a range, and their plans.

use plinth_system_config::backup::{Location, Restore};
use plinth_types::{Key, Version};
use serde::{Deserialize, Serialize};

/// `POST /v1/backup/restore`: restores a prefix into the running cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RestoreRequest {
    /// Defaults to this cluster's timelines at the destination of the continuous backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<Location>,
    /// The timeline. Required only if several cover the point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<String>,
    /// Restore the state at this version. Without it and `unix_ms`, the newest state is restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<Version>,
    /// Restore the last recorded state at or before this time, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unix_ms: Option<u64>,
    /// The keys to restore. The empty prefix selects all keys.
    pub prefix: Key,
    /// The prefix that replaces `prefix` in the restored keys. Defaults to `prefix`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub into: Option<Key>,
    /// Restore only the keys from this one on. Cannot be combined with `into`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<Key>,
    /// Restore only the keys before this one. Cannot be combined with `into`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Key>,
    /// Delete the existing keys below `into`. Otherwise the restore is refused if there are any.
    #[serde(default)]
    pub overwrite: bool,
    /// Only return the plan.
    #[serde(default)]
    pub dry_run: bool,
}

/// What a restore reads.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RestorePlan {
    /// The chosen timeline, snapshot and point.
    pub restore: Restore,
    /// The number of rows in the snapshot, whatever the prefix.
    pub snapshot_rows: u64,
    /// The number of objects in the snapshot and in the log up to the point.
    pub objects: u64,
    /// Their size, in bytes.
    pub bytes: u64,
}
