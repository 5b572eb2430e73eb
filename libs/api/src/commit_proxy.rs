//! The commit proxy: batches, runs the pipeline, serves read versions.

use plinth_system_config::ShardMap;
use plinth_types::{
    Epoch, Incarnation, KeyRange, Mutation, Pid, ServiceRef, Tag, Version, Versionstamp,
};
use serde::{Deserialize, Serialize};

use crate::{Endpoint, Nothing};

/// A service of the epoch, with the process that runs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Peer {
    /// The service's name and node.
    pub service: ServiceRef,
    /// The process that runs the service.
    pub pid: Pid,
}

/// A resolver and its keys.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ResolverPeer {
    /// The resolver's service and process.
    pub peer: Peer,
    /// The range of keys in which the resolver detects conflicts.
    pub range: KeyRange,
}

/// A log and its tags.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LogPeer {
    /// The log's service and process.
    pub peer: Peer,
    /// The tags whose mutations the log holds.
    pub tags: Vec<Tag>,
}

/// Assigns a commit proxy to an epoch. The proxy refuses clients until it is opened.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Assignment {
    /// The epoch to serve.
    pub epoch: Epoch,
    /// The director of the epoch.
    pub director: Incarnation,
    /// The recovery version: the last version of earlier epochs that the recovery keeps.
    pub recovery_version: Version,
    /// The version of the first batch.
    pub first_version: Version,
    /// The sequencer's service and process.
    pub sequencer: Peer,
    /// Every resolver of the epoch.
    pub resolvers: Vec<ResolverPeer>,
    /// Every log of the epoch.
    pub logs: Vec<LogPeer>,
    /// The map from keys to tags.
    pub shards: ShardMap,
    /// How long a peer may take to answer, in milliseconds.
    pub peer_timeout_ms: u64,
    /// Whether the epoch has no other commit proxy. This one then knows by itself which version is the latest
    /// committed one.
    #[serde(default)]
    pub is_only_proxy: bool,
    /// Must be true. A proxy of release 0.5.0 requires this and the next two fields.
    #[serde(default)]
    pub unique_versions: bool,
    /// Must be true.
    #[serde(default)]
    pub row_fields: bool,
    /// Must be true.
    #[serde(default)]
    pub large_values: bool,
    /// Whether commits and read versions wait for a majority of each tag's logs, and not for all logs.
    #[serde(default)]
    pub majority: bool,
    /// Must be true: each batch that changes users' keys stores the version of its last change.
    /// A director of release 0.5.0 clears this or the next field below format level 25.
    #[serde(default)]
    pub records_last_change: bool,
    /// Must be true: a key's lease is stored only in the key's header, without a lease row.
    #[serde(default)]
    pub omits_lease_rows: bool,
}

/// Opens the proxy to clients.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Opening {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The director of the epoch.
    pub director: Incarnation,
}

/// A transaction to commit.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CommitRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The transaction's read version; null if it read nothing.
    #[serde(default)]
    pub read_version: Option<Version>,
    /// The ranges of keys that the transaction read.
    #[serde(default)]
    pub reads: Vec<KeyRange>,
    /// Ranges that count as written in conflict detection, in addition to the keys of the mutations.
    #[serde(default)]
    pub writes: Vec<KeyRange>,
    /// The transaction's mutations, in order.
    pub mutations: Vec<Mutation>,
    /// The positions in the mutations that receive the versionstamp.
    #[serde(default)]
    pub stamps: Vec<StampPlace>,
    /// True for the system transaction, which is the only one that a closed proxy accepts.
    #[serde(default)]
    pub system: bool,
    /// True if the transaction has not requested a read version, so that this commit counts as its beginning.
    #[serde(default)]
    pub begins: bool,
    /// True if the last mutation is the key of a commit attempt, which the client can also find in the row of its batch.
    #[serde(default)]
    pub has_attempt: bool,
}

/// The maximum number of members in a [`GroupCommitRequest`].
pub const GROUP_MEMBERS: u16 = 128;

/// Writes that commit together or not at all, but at consecutive versions.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct GroupCommitRequest {
    /// The members, and then the attempt's key if there is one. A member is one `set` or `clear` of a user's key, and
    /// may be followed by the `set`s of its lease's rows. The reads are checked once for all members.
    /// Versionstamps are those of the last member.
    pub commit: CommitRequest,
    /// The number of members, from 1 to 128.
    pub members: u16,
    /// True if the caller can commit the members one by one instead. The proxy then refuses a group that it would have to
    /// delay, so that no member waits for another's sake.
    pub is_divisible: bool,
}

/// The ten bytes of a `set` mutation that the transaction's versionstamp replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StampPlace {
    /// The index of the mutation, counted from 0.
    pub mutation: u32,
    /// Whether the versionstamp goes into the key or the value.
    pub part: StampPart,
    /// The offset of the first replaced byte.
    pub offset: u32,
}

/// The key or the value of a `set` mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum StampPart {
    /// Its key.
    Key,
    /// The mutation's value.
    Value,
    /// Its key, which gets the versionstamp as 20 hexadecimal digits.
    TextKey,
}

impl StampPart {
    /// Returns true if the versionstamp is part of the key.
    #[must_use]
    pub const fn is_key(self) -> bool {
        matches!(self, StampPart::Key | StampPart::TextKey)
    }

    /// Returns the number of bytes that the versionstamp replaces.
    #[must_use]
    pub const fn width(self) -> usize {
        match self {
            StampPart::Key | StampPart::Value => Versionstamp::LENGTH,
            StampPart::TextKey => 2 * Versionstamp::LENGTH,
        }
    }

    /// Returns `bytes` with the versionstamp written over them from `offset` on.
    #[must_use]
    pub fn fill(self, bytes: &[u8], offset: usize, stamp: Versionstamp) -> Vec<u8> {
        let mut filled = bytes.to_vec();
        if let Some(place) = filled.get_mut(offset..offset.saturating_add(self.width())) {
            match self {
                StampPart::Key | StampPart::Value => place.copy_from_slice(&stamp.to_bytes()),
                StampPart::TextKey => place.copy_from_slice(stamp.to_string().as_bytes()),
            }
        }
        filled
    }
}

/// The result of a successful commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Committed {
    /// The commit version.
    pub version: Version,
    /// The transaction's position among those that share the version; always 0.
    pub index: u16,
}

impl Committed {
    /// Its versionstamp.
    #[must_use]
    pub fn versionstamp(&self) -> Versionstamp {
        Versionstamp { version: self.version, index: self.index }
    }
}

/// Asks for a version to read at.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadVersionRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The number of transactions that are waiting for the read version.
    #[serde(default = "one")]
    pub count: u32,
    /// The incarnation of a log that the caller itself asks to confirm the epoch. The proxy may count that log in its
    /// quorum, so the response is valid only together with the log's confirmation.
    #[serde(default)]
    pub confirming_log: Option<Incarnation>,
}

fn one() -> u32 {
    1
}

/// A version to read at: no commit acknowledged before the request is above it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadVersion {
    /// The read version.
    pub version: Version,
    /// The number of waiting transactions that may begin now. If absent, all may begin.
    #[serde(default)]
    pub granted: Option<u32>,
    /// The version of the last change of a user's key up to `version`; 0 if this epoch has had none, and null if it is
    /// unknown.
    #[serde(default)]
    pub last_change: Option<Version>,
}

/// Asks for the empty batch that follows the last change, without the usual delay.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct EmptyBatchRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
}

/// Reports the storages' progress to a proxy, which admits commits accordingly.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Rate {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The director of the epoch.
    pub director: Incarnation,
    /// Why the cluster has no space for more data; absent if it has. Transactions that only delete are still committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_room: Option<String>,
    /// The versions that the storages have reached. Commits are not limited while this is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<StorageProgress>,
    /// How long the response may wait for the proxy to need a newer report, in milliseconds.
    #[serde(default)]
    pub wait_ms: u64,
}

/// The versions that the storages which limit commits have reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StorageProgress {
    /// The newest version that is applied, and therefore readable.
    pub applied: Version,
    /// The newest version that is on disk.
    pub durable: Version,
}

/// A step that storages take for each commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum StorageStage {
    /// Applying it in memory.
    Apply,
    /// Writing it to disk.
    Flush,
}

/// The state of a proxy that has been holding commits back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Throttling {
    /// The step that commits wait for.
    pub stage: StorageStage,
    /// Commits admitted per second.
    pub per_second: u64,
}

/// The state of a proxy's admission control.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RateAnswer {
    /// Transactions since the epoch began.
    pub begun: u64,
    /// Whether the proxy will soon hold commits back unless it gets a newer report.
    #[serde(default)]
    pub needs_progress: bool,
    /// Present while commits are being held back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub throttling: Option<Throttling>,
}

/// The status of a commit proxy.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Status {
    /// The current epoch; 0 before the first assignment.
    pub epoch: Epoch,
    /// Whether clients are served.
    pub open: bool,
    /// The latest version that this proxy committed.
    pub committed: Version,
    /// Transactions committed since the epoch began.
    pub transactions: u64,
    /// Transactions begun in this epoch: read versions given out, and commits without one.
    #[serde(default)]
    pub begun: u64,
    /// Commits admitted per second while they are held back; absent otherwise.
    #[serde(default)]
    pub per_second: Option<u64>,
}

/// `PUT /v1/assignment`.
pub const ASSIGN: Endpoint<Assignment, Nothing> = Endpoint::put("/v1/assignment");
/// `PUT /v1/opening`.
pub const OPEN: Endpoint<Opening, Nothing> = Endpoint::put("/v1/opening");
/// `PUT /v1/rate`.
pub const RATE: Endpoint<Rate, RateAnswer> = Endpoint::put("/v1/rate");
/// `POST /v1/commits`.
pub const COMMIT: Endpoint<CommitRequest, Committed> =
    Endpoint::linked_post("/v1/commits").always_encoded();
/// `POST /v1/group_commits`: responds with the last member's version.
pub const GROUP_COMMIT: Endpoint<GroupCommitRequest, Committed> =
    Endpoint::linked_post("/v1/group_commits").always_encoded();
/// `POST /v1/empty_batches`.
pub const EMPTY_BATCH: Endpoint<EmptyBatchRequest, Nothing> =
    Endpoint::one_way_post("/v1/empty_batches");
/// `POST /v1/read_versions`.
pub const READ_VERSION: Endpoint<ReadVersionRequest, ReadVersion> =
    Endpoint::linked_post("/v1/read_versions");
/// `GET /v1/status`.
pub const STATUS: Endpoint<Nothing, Status> = Endpoint::get("/v1/status");
