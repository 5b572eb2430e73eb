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
    /// The timeline. Required only if several cover the point, or if unrelated clusters have written to `location`.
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
    /// Replace the existing keys below `into`, and delete those that the backup lacks. Otherwise the restore is refused if there are any.
    #[serde(default)]
    pub overwrite: bool,
    /// Must be true if `overwrite` replaces every key of the cluster, because the prefix of the target is empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all: bool,
    /// The treatment of keys that had a TTL. By default they are left out, except those that the target has too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_keys: Option<TtlKeys>,
    /// Change nothing: return the plan, and count the keys.
    #[serde(default)]
    pub dry_run: bool,
}

/// The parts of a backup that a restore reads.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RestorePlan {
    /// The chosen timeline, snapshot and point.
    pub restore: Restore,
    /// The number of rows in the snapshot, whatever the prefix.
    pub snapshot_rows: u64,
    /// The number of objects in the snapshot and in the log up to the point.
    pub objects: u64,
    /// The total size of the objects, in bytes.
    pub bytes: u64,
}

/// The treatment of the keys that had a TTL at the restored point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TtlKeys {
    /// Restore them, with the time that they had left.
    Restore,
    /// Leave them out. With `overwrite`, the target's keys of the same names are deleted.
    Skip,
}

/// The effect of a restore on its target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = RestoreKeyCounts)]
pub struct KeyCounts {
    /// The number of keys that exist after the restore.
    pub restored: u64,
    /// The number of restored keys that have a TTL.
    pub with_ttl: u64,
    /// The number of restored keys that existed before, with the same value or another.
    pub replaced: u64,
    /// The number of keys that the restore deletes.
    pub deleted: u64,
    /// The number of keys in the backup that are not restored, because they had a TTL.
    pub left_out: u64,
}

/// The response to `POST /v1/backup/restore`.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PlannedRestore {
    /// The objects that the restore reads.
    #[serde(flatten)]
    pub plan: RestorePlan,
    /// The counts of a dry run, unless it is still counting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<KeyCounts>,
    /// True if a dry run is still counting. `dry_run` in `GET /v1/backup` has its result.
    #[serde(default)]
    pub is_counting: bool,
    /// Anything about the result that the operator may not expect.
    #[serde(default)]
    pub warnings: Vec<String>,
}
