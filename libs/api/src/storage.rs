//! The storage: applies the logs and serves reads at a version.

mod copies;
mod history;
mod row_watch;
mod rows;

use std::collections::BTreeSet;

use plinth_system_config::{EpochStart, TagOrigin};
use plinth_types::{
    ConfigVersion, Epoch, Incarnation, Key, KeyRange, KeyRow, StoreId, Tag, Value, ValueBytes,
    Version,
};
use serde::{Deserialize, Serialize};

use crate::commit_proxy::{LogPeer, Peer};
use crate::log::Generation;
use crate::{Endpoint, Nothing, Problem};

pub use copies::{HISTORY_PAGE, HistoryRequest, PACKED_PAGE, PackedResponse};
pub use history::{OLDEST_VERSION, PARTIAL_HISTORY, SUMMARY, SummaryRequest, SummaryResponse};
pub use row_watch::{RowWatchAnswer, RowWatchRequest, WATCH_ROW};
pub use rows::{
    APPLIED_CHANGES, KeyRows, KeyRowsAnswer, KeyRowsRead, KeyRowsRequest, READ_KEY_ROWS,
    READ_RANGE_ROWS, ROW_CHANGES, ROW_RESPONSE_BYTES, RangeContent, RangeRows, RangeRowsRequest,
    RowChange, RowChanges,
};

/// A shard group that the storage holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TagAssignment {
    /// Its stream in the logs.
    pub tag: Tag,
    /// Its keys.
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
    /// The time without progress after which the director gives the copy up, in milliseconds. Earlier releases omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

/// A member that others may copy from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CopySource {
    /// Its directory.
    pub store: StoreId,
    /// The storage and its process.
    pub peer: Peer,
}

/// Takes up an epoch: drops back to RV where it is past it, then pulls from the epoch's logs.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Assignment {
    /// The epoch.
    pub epoch: Epoch,
    /// The director of the epoch.
    pub director: Incarnation,
    /// The generation that begins.
    pub generation: Generation,
    /// The configuration that this comes from. One from an earlier configuration of the epoch comes late, and is
    /// refused.
    #[serde(default)]
    pub config_version: ConfigVersion,
    /// What it holds.
    pub tags: Vec<TagAssignment>,
    /// Every log of the epoch.
    pub logs: Vec<LogPeer>,
    /// How long old versions stay readable, in versions.
    pub window_versions: u64,
    /// Whether the storage keeps each key's version in the key's row, and converts older rows to that format.
    #[serde(default)]
    pub row_headers: bool,
    /// Reads and watches at lower versions are refused, because commits may have been lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_floor: Option<Version>,
    /// How much history it keeps on disk.
    #[serde(default)]
    pub history: HistoryLimits,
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
    /// The version. Ahead of the storage, it waits; older than the window, it is too old.
    pub version: Version,
    /// Rather at the newest version that is known here to be committed, if that is later. So a read
    /// at version 0 is served by whatever the storage has.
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
    /// The keys.
    pub range: KeyRange,
    /// At most so many.
    pub limit: u32,
    /// From the end.
    #[serde(default)]
    pub reverse: bool,
}

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyValue {
    /// The key.
    pub key: Key,
    /// Its value.
    #[schema(value_type = ValueBytes)]
    pub value: Value,
}

/// What was read of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RangeAnswer {
    /// In the order asked for.
    pub items: Vec<KeyValue>,
    /// Whether the limit cut it short.
    pub more: bool,
}

/// What was read, in the order asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadAnswer {
    /// The version it was read at.
    pub version: Version,
    /// A value a key; none where the key has none.
    #[schema(value_type = Vec<Option<ValueBytes>>)]
    pub values: Vec<Option<Value>>,
    /// An answer a range.
    pub ranges: Vec<RangeAnswer>,
}

/// Reads users' keys at a version that may be too old for a [`ReadRequest`].
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PastRead {
    /// The reader's epoch.
    pub epoch: Epoch,
    /// A version that is not above the latest committed one.
    pub version: Version,
    /// The keys, all within one shard.
    pub read: RangeRead,
}

/// A key as it was at an older version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PastRow {
    /// The key.
    pub key: Key,
    /// Its value then.
    #[schema(value_type = ValueBytes)]
    pub value: Value,
    /// The version that wrote this value, if known.
    pub mod_version: Option<Version>,
}

/// The result of a [`PastRead`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PastRows {
    /// The keys that existed, in the requested order.
    pub rows: Vec<PastRow>,
    /// The part of the range that was not read. The work of one request is bounded, so a part may remain although
    /// `rows` is short or empty.
    pub rest: Option<KeyRange>,
}

/// The most keys of a [`ReadBatch`] or a [`KeyRowsRequest`].
pub const READ_BATCH_KEYS: usize = 256;

/// Reads keys for several readers, each at its own version. At most [`READ_BATCH_KEYS`] in all.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadBatch {
    /// The readers' epoch.
    pub epoch: Epoch,
    /// What each of them reads.
    pub reads: Vec<KeysRead>,
}

/// Keys to read at one version.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeysRead {
    /// As in a [`ReadRequest`], but the wait for it is short.
    pub version: Version,
    /// As in a [`ReadRequest`].
    #[serde(default)]
    pub newest: bool,
    /// Keys to read.
    pub keys: Vec<Key>,
}

/// What one of a batch came to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeysAnswer {
    /// The version it was read at.
    pub version: Version,
    /// A value a key; none where the key has none. Empty where there is a problem.
    #[serde(default)]
    #[schema(value_type = Vec<Option<ValueBytes>>)]
    pub values: Vec<Option<Value>>,
    /// Why it is not answered.
    #[serde(default, with = "crate::error::anywhere")]
    #[schema(value_type = Option<Problem>)]
    pub problem: Option<Problem>,
}

/// Counts a range, as it is now.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SizeRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The keys.
    pub range: KeyRange,
}

/// How much a range has, from its beginning on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Size {
    /// Keys with a value.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
    /// The first key that is not counted; none where all are.
    pub next: Option<Key>,
}

/// What a batch came to, in the order asked for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadBatchAnswer {
    /// An answer a read.
    pub reads: Vec<KeysAnswer>,
}

/// Waits until a key has another value than the caller has seen.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct WatchRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The key.
    pub key: Key,
    /// The value that the caller has seen; none where the key had none.
    #[schema(value_type = Option<ValueBytes>)]
    pub seen: Option<Value>,
    /// The version that it was seen at: nothing earlier is compared with it.
    pub from: Version,
    /// How long to wait, in milliseconds. At most 30,000.
    pub wait_ms: u64,
}

/// What a watch came to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct WatchAnswer {
    /// Whether the key has another value; only values known to be committed count.
    pub changed: bool,
    /// The value, where it has changed; none where the key has none now.
    #[schema(value_type = Option<ValueBytes>)]
    pub value: Option<Value>,
    /// The version that the answer is about; where nothing changed, up to here.
    pub version: Version,
}

/// A committed change of a key, or the removal of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyChange {
    /// The version that it was committed at.
    pub version: Version,
    /// The key; of a range that was removed, the first.
    pub key: Key,
    /// Its value; null where it has none any more.
    #[schema(value_type = Option<ValueBytes>)]
    pub value: Option<Value>,
    /// The value before. Absent where there was none, where it was not asked for, and in the rare case that it was
    /// too large to be kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<ValueBytes>)]
    pub previous: Option<Value>,
    /// Only where many keys were removed at once: the first key after them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Key>,
}

/// Asks for the committed changes of ranges after a version.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChangesRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// Whose changes. All within one shard.
    pub ranges: Vec<KeyRange>,
    /// Everything up to here is known.
    pub after: Version,
    /// A version that the caller knows to be committed. The response reaches it if possible, even if the storage has
    /// not yet learnt that from the logs.
    #[serde(default)]
    pub read_version: Version,
    /// How long to wait for a change, in milliseconds. At most 30,000.
    pub wait_ms: u64,
}

/// The changes that were asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChangesAnswer {
    /// In the order of commits.
    pub changes: Vec<KeyChange>,
    /// There is no other change up to here.
    pub version: Version,
    /// Whether there are more, which did not fit into the answer.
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

/// Where a tag stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TagStatus {
    /// The tag.
    pub tag: Tag,
    /// Readable up to here.
    pub version: Version,
    /// On disk up to here.
    pub durable: Version,
    /// The epoch of the durable version's generation.
    pub durable_epoch: Epoch,
    /// The oldest readable version.
    pub oldest: Version,
    /// The newest known committed version that it heard of.
    pub known_committed: Version,
    /// How far the copy is that it takes from a member; none for a whole one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copying: Option<CopyStatus>,
    /// The oldest version that its history covers.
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

/// How far a copy is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CopyStatus {
    /// Keys that have come, durably.
    pub keys: u64,
    /// Bytes of keys and values that have come, durably.
    pub bytes: u64,
    /// Whether everything has come, and only the logs have to be caught up with.
    pub catching_up: bool,
    /// The copy is whole once the logs have been followed to here; 0 before anything has come.
    pub whole_at: Version,
}

/// `GET /v1/status`.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Status {
    /// The directory.
    pub store: StoreId,
    /// The epoch; 0 before the first assignment of this process.
    pub epoch: Epoch,
    /// The configuration of the assignment that this status reflects; 0 before the first one. Earlier releases omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_version: Option<ConfigVersion>,
    /// Where its tags stand.
    pub tags: Vec<TagStatus>,
    /// The entries of `tags` that the storage no longer follows. It discards their data if it rejoins their team.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub released: BTreeSet<Tag>,
    /// Bytes of versions that it holds in memory.
    #[serde(default)]
    pub queue_bytes: u64,
    /// Tags that it should hold as a member but cannot serve without a new copy: its data is incomplete, or the logs have
    /// dropped the mutations that come next.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub lacks: BTreeSet<Tag>,
    /// Its disk is full, and takes nothing more for now.
    #[serde(default)]
    pub is_full: bool,
    /// The cluster's format level as this storage last kept it. Earlier releases omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format_level: Option<u32>,
    /// The start of the epoch whose configuration this storage last kept. Omitted below format level 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch_start: Option<EpochStart>,
}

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
    /// The directory.
    pub store: StoreId,
    /// The durable version.
    pub version: Version,
    /// The epoch of the durable version's generation.
    pub epoch: Epoch,
    /// The value of `\xff/system/config`; none where it has none.
    #[schema(value_type = Option<ValueBytes>)]
    pub config: Option<Value>,
    /// The rows below `\xff/system/layout/shards/`.
    pub shards: Vec<KeyValue>,
}

/// Asks a member for a part of what it has on disk. Not a read at a version: each page is as of the
/// version that the member says, which is known to be committed, and a later one is as of the same
/// or a later version.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PageRequest {
    /// The epoch of both.
    pub epoch: Epoch,
    /// The member's directory; another one under its name refuses.
    pub source: StoreId,
    /// The directory that the copy is for.
    pub newcomer: StoreId,
    /// The tag.
    pub tag: Tag,
    /// The keys that are still to come, from the first one on. Within one of the tag's ranges.
    pub range: KeyRange,
    /// As of this version at the earliest.
    pub at_least: Version,
    /// About so many bytes, and at least one key.
    pub limit_bytes: u64,
    /// How long the member may wait until it has that version on disk, in milliseconds. At most
    /// 30,000.
    #[serde(default)]
    pub wait_ms: u64,
    /// Asks for each key's version beside its value. Otherwise versions come as rows of their own, which only a storage
    /// below format level 9 has.
    #[serde(default)]
    pub with_versions: bool,
    /// Asks for whole rows. Releases without format level 13 ignore it.
    #[serde(default)]
    pub with_rows: bool,
}

/// A part of what a member has on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Page {
    /// The member's directory.
    pub source: StoreId,
    /// The directory that asked.
    pub newcomer: StoreId,
    /// The tag.
    pub tag: Tag,
    /// The version that the page is as of.
    pub version: Version,
    /// The epoch of that version.
    pub epoch: Epoch,
    /// The keys that the page is about: from the first that was asked for to where it was cut short.
    pub range: KeyRange,
    /// Every key of the range that has a value, in their order.
    pub items: Vec<KeyValue>,
    /// The version of each item's last change, or 0 if unknown. Only if the request asked for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub versions: Option<Vec<Version>>,
    /// The keys with their rows, in place of `items` and `versions`. Only if the request asked for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<Vec<KeyRow>>,
    /// CRC-32C over everything above.
    pub checksum: u32,
    /// No key of the tag has changed between this version and `version`, so the newcomer's history can begin here. Only
    /// the last page of a range has it. The checksum omits it, because earlier releases do not know the field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchanged_since: Option<Version>,
}

/// `POST /v1/pages`.
pub const PAGE: Endpoint<PageRequest, Page> = Endpoint::post("/v1/pages");
/// `PUT /v1/assignment`.
pub const ASSIGN: Endpoint<Assignment, Nothing> = Endpoint::put("/v1/assignment");
/// `POST /v1/reads`.
pub const READ: Endpoint<ReadRequest, ReadAnswer> = Endpoint::linked_post("/v1/reads");
/// `POST /v1/read_batches`.
pub const READ_BATCH: Endpoint<ReadBatch, ReadBatchAnswer> =
    Endpoint::linked_post("/v1/read_batches");
/// `POST /v1/past_reads`.
pub const PAST_READ: Endpoint<PastRead, PastRows> = Endpoint::linked_post("/v1/past_reads");
/// `POST /v1/watches`.
pub const WATCH: Endpoint<WatchRequest, WatchAnswer> = Endpoint::post("/v1/watches");
/// `POST /v1/sizes`.
pub const SIZE: Endpoint<SizeRequest, Size> = Endpoint::post("/v1/sizes");
/// `POST /v1/changes`.
pub const CHANGES: Endpoint<ChangesRequest, ChangesAnswer> = Endpoint::post("/v1/changes");
/// `GET /v1/shard_config`.
pub const SHARD_CONFIG: Endpoint<ShardConfigQuery, ShardConfig> = Endpoint::get("/v1/shard_config");
/// `GET /v1/status`.
pub const STATUS: Endpoint<Nothing, Status> = Endpoint::get("/v1/status");
