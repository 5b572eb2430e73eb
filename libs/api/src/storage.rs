//! The storage: applies the logs and serves reads at a version.

mod copies;
mod history;
mod net;
mod row_watch;
mod rows;

use std::collections::BTreeSet;

use plinth_system_config::{EpochStart, TagOrigin};
use plinth_types::{
    ConfigVersion, Epoch, Incarnation, Key, KeyRange, StoreId, Tag, Value, ValueBytes, Version,
};
use serde::{Deserialize, Serialize};

use crate::commit_proxy::{LogPeer, Peer};
use crate::log::Generation;
use crate::{Endpoint, Nothing};

pub use copies::{HISTORY_PAGE, HistoryRequest, PACKED_PAGE, PackedResponse};
pub use history::{
    ChangeFilter, FILTERED_CHANGES, FilteredChangesRequest, HOLD, HoldRequest, HoldUsage,
    OLDEST_VERSION, PARTIAL_HISTORY, SUMMARY, SummaryRequest, SummaryResponse,
};
pub use row_watch::{RowWatchAnswer, RowWatchRequest, WATCH_ROW};
pub use rows::{
    APPLIED_CHANGES, KeyRows, KeyRowsAnswer, KeyRowsRead, KeyRowsRequest, READ_KEY_ROWS,
    READ_RANGE_ROWS, ROW_CHANGES, ROW_RESPONSE_BYTES, RangeContent, RangeRows, RangeRowsRequest,
    RowChange, RowChanges,
};

/// `POST /v1/defragmentations`. Release 0.5.0 does not have it.
pub const DEFRAGMENT: Endpoint<Nothing, Nothing> = Endpoint::post("/v1/defragmentations");

/// A shard group that the storage holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TagAssignment {
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The tag's ranges of keys.
    pub ranges: Vec<KeyRange>,
    /// Where the storage gets a copy from, while it joins the tag's team; none for a member. A tag
    /// that is being joined is not read here, even once the copy is whole.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joining: Option<Joining>,
    /// Present if the tag took its keys over from others. Such a tag never begins as an empty copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<TagOrigin>,
    /// True if the tag has left the shard map. It is applied to its end, and not read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_retired: bool,
}

impl TagAssignment {
    /// Creates the assignment of a member to a tag that began with the cluster.
    #[must_use]
    pub const fn new(tag: Tag, ranges: Vec<KeyRange>) -> TagAssignment {
        TagAssignment { tag, ranges, joining: None, origin: None, is_retired: false }
    }
}

/// Where a storage that joins a team gets its copy from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Joining {
    /// Members of the team that run and have a whole copy, best first.
    pub sources: Vec<CopySource>,
    /// The speed limit of a voluntary move, which also yields to users' requests. A repair has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// The time without progress after which the director gives the copy up, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

/// A member that others may copy from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CopySource {
    /// The id of the storage's data directory.
    pub store: StoreId,
    /// The storage and its process.
    pub peer: Peer,
}

/// Assigns a storage to an epoch. The storage discards versions above the recovery version, and then pulls from the epoch's
/// logs. A lower epoch, or another director of the same epoch, is refused.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Assignment {
    /// The epoch to serve.
    pub epoch: Epoch,
    /// The director of the epoch.
    pub director: Incarnation,
    /// The generation that begins.
    pub generation: Generation,
    /// The number of the configuration that the assignment reflects. An assignment from an earlier configuration of the
    /// epoch is refused.
    #[serde(default)]
    pub config_version: ConfigVersion,
    /// The tags that the storage holds.
    pub tags: Vec<TagAssignment>,
    /// Every log of the epoch.
    pub logs: Vec<LogPeer>,
    /// How long old versions stay readable, in versions.
    pub window_versions: u64,
    /// Always true, and ignored. Without it, a storage of release 0.5.0 would keep new rows in the
    /// format of the levels below 9.
    #[serde(default)]
    pub row_headers: bool,
    /// Reads and watches at lower versions are refused, because commits may have been lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_floor: Option<Version>,
    /// The limits of the storage's history on disk.
    #[serde(default)]
    pub history: HistoryLimits,
    /// True if the epoch commits on a majority of each tag's logs, so that any one of them may fall behind.
    #[serde(default)]
    pub majority: bool,
    /// True if the epoch is over, and a later director has locked too few of its logs to recover it. The storage saves what
    /// `logs` know to be committed, whoever assigned it before. Some tags may have no log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_salvage: bool,
}

/// Bounds of a storage's history on disk. The default keeps none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HistoryLimits {
    /// The age at which changes expire, in milliseconds.
    pub ms: u64,
    /// The size above which the oldest changes expire.
    pub bytes: u64,
}

/// Reads at one version.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadRequest {
    /// The reader's epoch.
    pub epoch: Epoch,
    /// The version to read at. The storage waits for a version that has not arrived, and refuses one that is older than its
    /// window.
    pub version: Version,
    /// Read at the newest version that the storage knows to be committed, if that is later than `version`.
    #[serde(default)]
    pub newest: bool,
    /// Keys to read.
    #[serde(default)]
    pub keys: Vec<Key>,
    /// Ranges to read.
    #[serde(default)]
    pub ranges: Vec<RangeRead>,
}

/// A range to read.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RangeRead {
    /// The range of keys to read.
    pub range: KeyRange,
    /// The maximum number of keys to return.
    pub limit: u32,
    /// Return the keys in descending order.
    #[serde(default)]
    pub reverse: bool,
}

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyValue {
    /// The key that was read.
    pub key: Key,
    /// The key's value.
    #[schema(value_type = ValueBytes)]
    pub value: Value,
}

/// The result of reading a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RangeAnswer {
    /// The keys and values, in the requested order.
    pub items: Vec<KeyValue>,
    /// True if a limit was reached before the end of the range.
    pub more: bool,
}

/// The results of the reads, in request order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadAnswer {
    /// The read version.
    pub version: Version,
    /// One value for each key; null if the key does not exist.
    #[schema(value_type = Vec<Option<ValueBytes>>)]
    pub values: Vec<Option<Value>>,
    /// One result for each range.
    pub ranges: Vec<RangeAnswer>,
}

/// A key as it was at an older version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PastRow {
    /// The key that was read.
    pub key: Key,
    /// The key's value at the requested version.
    #[schema(value_type = ValueBytes)]
    pub value: Value,
    /// The version that wrote this value, if known.
    pub mod_version: Option<Version>,
}

/// The result of a read from the history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PastRows {
    /// The keys that existed, in the requested order.
    pub rows: Vec<PastRow>,
    /// The part of the range that was not read. The work of one request is bounded, so a part may remain although
    /// `rows` is short or empty.
    pub rest: Option<KeyRange>,
}

/// The most keys of a [`KeyRowsRequest`].
pub const READ_BATCH_KEYS: usize = 256;

/// Counts a range, as it is now.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SizeRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The range of keys to read.
    pub range: KeyRange,
}

/// The size of the first part of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Size {
    /// The number of keys.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
    /// The first key that was not counted; null if the whole range was.
    pub next: Option<Key>,
}

/// A committed change of a key, or the removal of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyChange {
    /// The commit version.
    pub version: Version,
    /// The key, or the first key of a removed range.
    pub key: Key,
    /// The new value; null for a removal.
    #[schema(value_type = Option<ValueBytes>)]
    pub value: Option<Value>,
    /// The replaced value. Absent if the key did not exist. A storage also leaves out values that it has not kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<ValueBytes>)]
    pub previous: Option<Value>,
    /// The first key after a removed range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Key>,
}

/// Asks for the committed changes of ranges after a version.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChangesRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The watched ranges, all within one shard.
    pub ranges: Vec<KeyRange>,
    /// Return the changes after this version.
    pub after: Version,
    /// A version that the caller knows to be committed. The response reaches it if possible, even if the storage has
    /// not yet learnt that from the logs.
    #[serde(default)]
    pub read_version: Version,
    /// How long to wait for a change, in milliseconds. At most 30,000.
    pub wait_ms: u64,
    /// True if the wait should end early while a large deletion in the ranges is being applied. The response then has no
    /// changes and reports more, and the caller can ask again for fewer keys.
    #[serde(default)]
    pub is_prompt: bool,
}

/// Consecutive changes of the watched ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChangesAnswer {
    /// The changes, in commit order.
    pub changes: Vec<KeyChange>,
    /// The version up to which `changes` is complete.
    pub version: Version,
    /// True if further changes did not fit into the response.
    pub more: bool,
}

impl ChangesAnswer {
    /// Combines the changes of disjoint keys after the same version. The result ends where the shorter one does.
    #[must_use]
    pub fn merge(mut self, mut other: ChangesAnswer) -> ChangesAnswer {
        self.changes.append(&mut other.changes);
        // The sort is stable, so the changes of each key stay in order.
        self.changes.sort_by_key(|change| change.version);
        self.more |= other.more;
        self.end_at(other.version);
        self
    }

    /// Ends the response after the version at which its keys and values reach `bytes`.
    pub fn limit(&mut self, mut bytes: usize) {
        let last = self.changes.iter().find(|change| {
            let values = change.value.iter().chain(&change.previous).map(|value| value.0.len());
            bytes = bytes.saturating_sub(change.key.0.len() + values.sum::<usize>());
            bytes == 0
        });
        if let Some(version) = last.map(|change| change.version) {
            self.end_at(version);
        }
    }

    fn end_at(&mut self, version: Version) {
        self.version = self.version.min(version);
        let kept = self.changes.partition_point(|change| change.version <= self.version);
        self.more |= kept < self.changes.len();
        self.changes.truncate(kept);
    }
}

/// The progress of one tag at a storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TagStatus {
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The newest readable version.
    pub version: Version,
    /// The newest version that is on disk.
    pub durable: Version,
    /// The epoch of the durable version's generation.
    pub durable_epoch: Epoch,
    /// The oldest readable version.
    pub oldest: Version,
    /// The newest version that the storage knows to be committed.
    pub known_committed: Version,
    /// The progress of the copy from a member; absent once the copy is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copying: Option<CopyStatus>,
    /// The oldest version that the tag's history covers.
    #[serde(default)]
    pub history: Version,
    /// True while a new copy fetches earlier history from the members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_copying_history: bool,
    /// True if the tag waits at a log for its next mutation. It has then applied every commit, whatever `version` says.
    #[serde(default)]
    pub is_idle: bool,
    /// Every mutation up to here is on disk. Above `durable` if the versions in between changed nothing in this tag.
    #[serde(default)]
    pub flushed: Version,
}

/// The progress of a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CopyStatus {
    /// The number of keys that have been copied to disk.
    pub keys: u64,
    /// The size of the keys and values that have been copied to disk, in bytes.
    pub bytes: u64,
    /// True if all keys are copied, and the storage is catching up with the logs.
    pub catching_up: bool,
    /// The version up to which the storage must follow the logs to complete the copy; 0 before the first page.
    pub whole_at: Version,
}

/// The status of a storage.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(remote = "Self")]
pub struct Status {
    /// The id of the storage's data directory.
    pub store: StoreId,
    /// The epoch; 0 before the first assignment of this process.
    pub epoch: Epoch,
    /// The configuration of the assignment that this status reflects; 0 before the first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_version: Option<ConfigVersion>,
    /// The progress of each of the storage's tags.
    pub tags: Vec<TagStatus>,
    /// The entries of `tags` that the storage no longer follows. It discards their data if it rejoins their team.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub released: BTreeSet<Tag>,
    /// The size of the recent versions that the storage holds in memory, in bytes.
    #[serde(default)]
    pub queue_bytes: u64,
    /// Tags that it should hold as a member but cannot serve without a new copy: its data is incomplete, or the logs have
    /// dropped the mutations that come next.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub lacks: BTreeSet<Tag>,
    /// True if the storage's disk is full, so that it applies no mutations.
    #[serde(default)]
    pub is_full: bool,
    /// The cluster's format level as this storage last kept it. Omitted if it has kept none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format_level: Option<u32>,
    /// The start of the epoch whose configuration this storage last kept. Omitted if that
    /// configuration has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch_start: Option<EpochStart>,
    /// The oldest version whose history is held for a backup, an export or a snapshot. Omitted if there is no hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_version: Option<Version>,
}

plinth_types::decode_once!(Status);

/// Asks for the configuration as the system shard holds it durably.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema, utoipa::IntoParams)]
pub struct ShardConfigQuery {
    /// Answer once at least this version is durable, or after `wait_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<Version>,
    /// How long to wait, in milliseconds. At most 30,000.
    #[serde(default)]
    pub wait_ms: u64,
}

/// The configuration as the system shard holds it on disk.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ShardConfig {
    /// The id of the storage's data directory.
    pub store: StoreId,
    /// The durable version.
    pub version: Version,
    /// The epoch of the durable version's generation.
    pub epoch: Epoch,
    /// The value of `\xff/system/config`; null if the key does not exist.
    #[schema(value_type = Option<ValueBytes>)]
    pub config: Option<Value>,
    /// The rows below `\xff/system/layout/shards/`.
    pub shards: Vec<KeyValue>,
}

/// Asks a member for a page of its data on disk. The member chooses a committed version for each page, and later pages
/// never have an earlier one.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PageRequest {
    /// The epoch of both storages.
    pub epoch: Epoch,
    /// The id of the storage's data directory. A storage with another directory refuses the request.
    pub source: StoreId,
    /// The id of the data directory that receives the copy.
    pub newcomer: StoreId,
    /// The tag of the shard that is being copied.
    pub tag: Tag,
    /// The keys that remain to be copied, within one of the tag's ranges.
    pub range: KeyRange,
    /// The lowest version that the page may have.
    pub at_least: Version,
    /// The approximate maximum size of the page, in bytes. A page has at least one key.
    pub limit_bytes: u64,
    /// How long the member may wait until it has that version on disk, in milliseconds. At most
    /// 30,000.
    #[serde(default)]
    pub wait_ms: u64,
    /// Always true, and ignored. Without it, a storage of release 0.5.0 refuses the request.
    #[serde(default)]
    pub with_versions: bool,
    /// Always true, and ignored.
    #[serde(default)]
    pub with_rows: bool,
}

/// `PUT /v1/assignment`.
pub const ASSIGN: Endpoint<Assignment, Nothing> = Endpoint::put("/v1/assignment");
/// `POST /v1/reads`.
pub const READ: Endpoint<ReadRequest, ReadAnswer> = Endpoint::linked_post("/v1/reads");
/// `POST /v1/sizes`.
pub const SIZE: Endpoint<SizeRequest, Size> = Endpoint::post("/v1/sizes");
/// `GET /v1/shard_config`.
pub const SHARD_CONFIG: Endpoint<ShardConfigQuery, ShardConfig> = Endpoint::get("/v1/shard_config");
/// `GET /v1/status`.
pub const STATUS: Endpoint<Nothing, Status> = Endpoint::get("/v1/status");
