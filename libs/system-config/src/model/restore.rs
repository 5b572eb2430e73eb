//! The place of a backup, and the plan for restoring it.

use plinth_types::{Key, KeyRange, Version};
use serde::{Deserialize, Serialize};

/// Where a backup is kept, and how gateways reach it. Contains no secret, only the paths of files on the gateways' machines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = BackupLocation)]
pub struct Location {
    /// The backup's URL: `s3://bucket/prefix`, `gs://bucket/prefix`, `az://container/prefix` or `file:///directory`.
    pub url: String,
    /// The server's URL. For S3 it defaults to `AWS_ENDPOINT_URL`, then to Amazon S3. For Azure it names the account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The region of an S3 bucket. Defaults to `AWS_REGION`, then to `us-east-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// A file with the bucket's credentials. Defaults to the gateway's variables for that cloud.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_file: Option<String>,
    /// Use the role of the machine, container or pod instead of an access key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub instance_credentials: bool,
    /// A file with at least 32 random bytes, with which the backup is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<String>,
}

impl Location {
    /// Returns true if both name the same objects, whatever their credentials.
    #[must_use]
    pub fn is_same_place(&self, other: &Location) -> bool {
        self.url.trim_end_matches('/') == other.url.trim_end_matches('/')
            && self.endpoint == other.endpoint
    }
}

/// A restorable point: a version, and a time at which it was already committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = BackupPoint)]
pub struct Point {
    /// The version of the restorable state.
    pub version: Version,
    /// A time at which the version was already committed, in Unix milliseconds by a gateway's clock.
    pub unix_ms: u64,
}

/// The part of a backup that a prefix restore reads, and where it writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = RestoreTarget)]
pub struct Target {
    /// The prefix in the backup.
    pub prefix: Key,
    /// The prefix that replaces `prefix` in the restored keys.
    pub into: Key,
    /// True if existing keys below `into` are deleted first.
    pub overwrite: bool,
    /// Restricts the restore to these keys, which keep their names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<KeyRange>,
}

/// The plan of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// The restore's random name.
    pub id: String,
    /// The backup to restore from.
    pub location: Location,
    /// The timeline to restore from.
    pub timeline: String,
    /// The snapshot to load.
    pub snapshot: u64,
    /// The last segment to apply.
    pub last_segment: u64,
    /// The state to restore.
    pub point: Point,
    /// The object with the newest configuration of the original cluster.
    pub config_object: String,
    /// A version that the original cluster has not reached. A new cluster begins above it.
    pub version_floor: Version,
    /// The target of a prefix restore. Absent if the whole cluster is restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<Target>,
}

impl Restore {
    /// Returns the keys that are unavailable until the restore ends.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        let range = |it: &Target| it.range.clone().unwrap_or_else(|| KeyRange::of_prefix(&it.into));
        self.target.as_ref().map_or_else(KeyRange::user_keys, range)
    }
}
