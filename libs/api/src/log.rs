//! The log: the ordered, fsynced record of committed batches.

use plinth_system_config::{ConfigDelta, Recorded};
use plinth_types::{ConfigVersion, Epoch, Incarnation, Mutation, Pid, StoreId, Tag, Version};
use serde::{Deserialize, Serialize};

use crate::{Endpoint, ErrorCode, Nothing, Problem};

/// The state, in its monitor lines, of a log that runs and takes part in nothing: its store is damaged.
pub const DAMAGED: &str = "damaged";

/// Locks the log for an epoch. Once the log has responded, it accepts nothing from earlier epochs.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LockRequest {
    /// The epoch that takes the lock.
    pub epoch: Epoch,
    /// The director of the epoch; another one of the same epoch is refused.
    pub director: Incarnation,
}

/// A generation of the log: one epoch's part of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Generation {
    /// The generation's epoch.
    pub epoch: Epoch,
    /// The recovery version: the last version of earlier epochs that the recovery keeps.
    pub recovery_version: Version,
    /// The epoch's first version.
    pub first_version: Version,
}

/// The state of a locked log.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LockAnswer {
    /// The id of the log's data directory.
    pub store: StoreId,
    /// The newest version that the log has on disk.
    pub end: Version,
    /// The newest version that the log knows to be committed.
    pub known_committed: Version,
    /// The last generation that the log took part in.
    pub generation: Option<Generation>,
    /// The tags that the log holds, with the extent of each.
    pub tags: Vec<TagExtent>,
    /// The newest configuration that the log has on disk.
    pub config: Option<Recorded>,
    /// True if the log's stored configuration is unreadable. Its epoch is no later than `generation`.
    #[serde(default)]
    pub config_damaged: bool,
    /// True if the log dropped a damaged tail at startup, without evidence that the tail had been synced. The last
    /// acknowledged batches may have been in it.
    #[serde(default)]
    pub torn_end: bool,
    /// True if the log's process has not joined an epoch yet. Its disk may have lost something while it was down.
    #[serde(default)]
    pub restarted: bool,
}

/// The part of a tag that a log holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TagExtent {
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The version up to which the log has dropped the tag's data, because every member has it on disk.
    pub popped: Version,
    /// The approximate size of the remaining data, in bytes.
    #[serde(default)]
    pub bytes: u64,
}

/// Bytes of all that a log holds, about.
#[must_use]
pub fn bytes_of(tags: &[TagExtent]) -> u64 {
    tags.iter().map(|tag| tag.bytes).sum()
}

/// A copy of a generation's data for a log that lacks it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CopySource {
    /// The log to copy from.
    pub pid: Pid,
    /// The tags to copy.
    pub tags: Vec<Tag>,
}

/// Assigns a log to an epoch. The log truncates above the recovery version, copies the data that it lacks, and then accepts
/// pushes.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Assignment {
    /// The epoch to serve.
    pub epoch: Epoch,
    /// The director that holds the lock.
    pub director: Incarnation,
    /// The generation that begins.
    pub generation: Generation,
    /// The log's tags, each with the storages that must have popped data before it is dropped.
    pub tags: Vec<TagMembers>,
    /// The sources of the unpopped data up to the recovery version; empty if the log has that data.
    pub copy: Vec<CopySource>,
    /// If an operator has given up the earlier logs, the version up to which the storages have each tag. The log drops its
    /// data and begins the tags there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub given_up: Vec<TagExtent>,
    /// The tags that begin with this epoch. No log has anything of them to copy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub new_tags: Vec<Tag>,
    /// True if the epoch commits on a majority of each tag's logs, so that this log may fall behind.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub majority: bool,
    /// If present, the log joins the epoch with the end that it has, and then catches up from `sources`. It keeps its data of
    /// these tags, discards the rest, and copies only up to that end. If it keeps none and `copy` is not empty, it copies up to
    /// the recovery version instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeps: Option<Vec<Tag>>,
    /// The logs to catch up from, in order of preference.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<CatchUpSource>,
}

/// A log from which another one can catch up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CatchUpSource {
    /// The log's process.
    pub pid: Pid,
    /// The tags that it can supply.
    pub tags: Vec<Tag>,
    /// True if the recovery has locked it as a log of the previous layout. It then supplies data up to the recovery version,
    /// whether or not it joins the epoch.
    pub is_survivor: bool,
}

/// Asks another log for the entries that the caller lacks.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CatchUpRequest {
    /// The caller's generation.
    pub generation: Generation,
    /// The tags whose mutations the caller needs.
    pub tags: Vec<Tag>,
    /// The caller's newest version.
    pub after: Version,
    /// True if the director has named the called log as a survivor. Any other must have joined the generation.
    pub is_survivor: bool,
    /// The approximate maximum size of the response, in bytes.
    pub limit_bytes: u64,
}

/// The next entries for a log that is catching up.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CatchUpPage {
    /// The entries that have mutations of the requested tags, with only those mutations.
    pub entries: Vec<Entry>,
    /// The version of a batch up to which `entries` is complete. It is not above `after` if the log has nothing newer.
    pub end: Version,
    /// The newest known committed version.
    pub known_committed: Version,
    /// The requested tags. `entries` may lack what is popped.
    pub tags: Vec<TagExtent>,
}

/// The members of a tag's team.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TagMembers {
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The ids of the members' data directories.
    pub members: Vec<StoreId>,
}

/// One tag's mutations of a batch, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TagMutations {
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The tag's mutations, in order.
    pub mutations: Vec<Mutation>,
    /// The transactions that the first mutations belong to, in order. The remaining mutations have the batch's version.
    #[serde(default)]
    pub earlier: Vec<EarlierCommit>,
}

/// A transaction whose version is below that of its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct EarlierCommit {
    /// The transaction's version.
    pub version: Version,
    /// The number of the transaction's mutations in this tag.
    pub mutations: u32,
}

impl TagMutations {
    /// Creates mutations that all have the batch's version.
    #[must_use]
    pub const fn new(tag: Tag, mutations: Vec<Mutation>) -> TagMutations {
        TagMutations { tag, mutations, earlier: Vec::new() }
    }

    /// Returns the mutations of each version. The last item has the version `batch`, even if it is empty.
    pub fn by_version(&self, batch: Version) -> impl Iterator<Item = (Version, &[Mutation])> {
        let counts = self.earlier.iter().map(|commit| (commit.version, commit.mutations as usize));
        counts.chain([(batch, usize::MAX)]).scan(&self.mutations[..], |rest, (version, count)| {
            let (own, later) = rest.split_at(count.min(rest.len()));
            *rest = later;
            Some((version, own))
        })
    }
}

/// A batch as a log keeps it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Entry {
    /// The epoch that pushed the batch.
    pub epoch: Epoch,
    /// The version of the previous batch.
    pub prev: Version,
    /// The batch's version.
    pub version: Version,
    /// The newest version that the batch's proxy knew to be committed.
    pub known_committed: Version,
    /// Mutations by tag; empty for a batch that only carries `known_committed`.
    pub messages: Vec<TagMutations>,
    /// The W3C trace context of the commit, if it is sampled. The storages that apply the batch join this trace.
    #[serde(default)]
    pub traceparent: Option<String>,
    /// True if storages derive the create version, change count and lease of the rows that the entry writes. It is the
    /// same for all entries of an epoch, so all replicas of all shards begin at one version.
    #[serde(default)]
    pub row_fields: bool,
}

/// Confirms that the log has fsynced an entry.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PushAnswer {
    /// The newest version that is fsynced.
    pub durable: Version,
}

/// Tells a log that every batch up to a version is committed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CommitNotice {
    /// The epoch of the commit proxy that has seen the commit.
    pub epoch: Epoch,
    /// The version of a committed batch.
    pub version: Version,
}

/// Asks for a tag's entries after a version.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema, utoipa::IntoParams)]
pub struct PullQuery {
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The puller's epoch, as of its last assignment.
    pub epoch: Epoch,
    /// Return the entries above this version.
    pub after: Version,
    /// The caller's known committed version. The log also responds when it learns of a newer one.
    pub known_committed: Version,
    /// How long to wait for something new, in milliseconds. At most 30,000.
    pub wait_ms: u64,
    /// The approximate maximum size of the response, in bytes.
    pub limit_bytes: u64,
}

/// The entries that have mutations for a tag, in order.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PullAnswer {
    /// The entries, with the mutations of this tag only.
    pub entries: Vec<Entry>,
    /// The version up to which `entries` is complete.
    pub end: Version,
    /// The newest known committed version.
    pub known_committed: Version,
    /// The newest generation. If its epoch is above the caller's, the caller must discard its versions above the recovery
    /// version.
    pub generation: Option<Generation>,
}

/// Reports that a member of a team has the tag's data on disk up to a version.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PopRequest {
    /// The member's epoch, as of its last assignment.
    pub epoch: Epoch,
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The id of the member's data directory.
    pub store: StoreId,
    /// The version up to which the member has the tag's data on disk.
    pub version: Version,
}

/// One shard's part of a shared pull.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ShardPull {
    /// The shard's pull request.
    pub query: PullQuery,
    /// True if commits to other tags do not end the wait.
    pub is_lazy: bool,
}

/// The pulls of several shards of one storage. All are answered as soon as one would be.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SharedPull {
    /// One pull request for each shard.
    pub pulls: Vec<ShardPull>,
}

/// The responses to a shared pull.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SharedPullAnswer {
    /// One item per pull. It is null if the pull must be sent alone: it fails, needs the disk, or does not fit.
    pub answers: Vec<Option<PullAnswer>>,
}

/// The pops of several shards of one storage.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SharedPop {
    /// One pop request for each shard.
    pub pops: Vec<PopRequest>,
}

/// The responses to a shared pop.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SharedPopAnswer {
    /// One item per pop. A pop that was not accepted can be sent alone to learn the reason.
    pub accepted: Vec<bool>,
}

/// Asks whether the log still serves this epoch.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema, utoipa::IntoParams)]
pub struct ConfirmQuery {
    /// The caller's epoch.
    pub epoch: Epoch,
}

/// Asks a log or storage to store a configuration on disk.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeepRequest {
    /// The epoch that recorded the configuration.
    pub epoch: Epoch,
    /// The director of the epoch.
    pub director: Incarnation,
    /// The configuration to store.
    pub recorded: Recorded,
}

/// Asks a log or storage to apply a change to its stored configuration.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeepDeltaRequest {
    /// The epoch that recorded both configurations.
    pub epoch: Epoch,
    /// The director of the epoch.
    pub director: Incarnation,
    /// The difference between the stored configuration and the new one.
    #[schema(value_type = Object)]
    pub delta: ConfigDelta,
}

impl KeepDeltaRequest {
    /// Returns the equivalent request with the whole configuration.
    ///
    /// # Errors
    /// `precondition_failed` if the delta does not apply to the configuration that is kept.
    pub fn complete(self, kept: &Kept) -> Result<KeepRequest, Box<Problem>> {
        let KeepDeltaRequest { epoch, director, delta } = self;
        let base = delta.base();
        let recorded = kept.recorded.as_ref().and_then(|kept| delta.apply(kept));
        recorded.map(|recorded| KeepRequest { epoch, director, recorded }).ok_or_else(|| {
            let detail =
                format!("the configuration of {base} is not kept here; send the whole one");
            Problem::new(ErrorCode::PreconditionFailed, detail).into()
        })
    }
}

/// The configuration that a log or storage has on disk.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Kept {
    /// The stored configuration; absent if the worker has never stored one.
    pub recorded: Option<Recorded>,
}

/// The data of a tag that a log retains for one member of the team.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MemberBacklog {
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The id of the member's data directory.
    pub store: StoreId,
    /// The version up to which the member has the tag's data on disk.
    pub popped: Version,
    /// The approximate size of the data that the member does not have on disk yet, in bytes.
    pub bytes: u64,
    /// The approximate number of batches with that data.
    #[serde(default)]
    pub batches: u64,
}

/// The status of a log.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(remote = "Self")]
pub struct Status {
    /// The id of the log's data directory.
    pub store: StoreId,
    /// The epoch that holds the log's lock; 0 before the first.
    pub locked: Epoch,
    /// Whether the log accepts pushes from the epoch that locked it.
    pub open: bool,
    /// The newest version that the log has on disk.
    pub end: Version,
    /// The newest known committed version.
    pub known_committed: Version,
    /// The generations of which the log still holds data.
    pub generations: Vec<Generation>,
    /// The tags that the log holds, with the extent of each.
    pub tags: Vec<TagExtent>,
    /// Bytes held in memory for pullers.
    pub queue_bytes: u64,
    /// The value of `queue_bytes` above which the log refuses pushes.
    #[serde(default)]
    pub queue_limit_bytes: u64,
    /// True if the log's disk is full. The log accepts nothing until space is freed.
    #[serde(default)]
    pub disk_full: bool,
    /// The durations of the log's latest syncs.
    #[serde(default)]
    pub syncs: SyncTimes,
    /// The backlog of each member, and of each storage that is joining a team.
    #[serde(default)]
    pub backlogs: Vec<MemberBacklog>,
    /// The epoch and number of the log's stored configuration.
    pub config: Option<(Epoch, ConfigVersion)>,
}

plinth_types::decode_once!(Status);

/// The duration of a log's latest syncs, in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SyncTimes {
    /// The durations of the latest completed syncs in milliseconds, oldest first.
    pub recent_ms: Vec<u64>,
    /// The age of the write in flight; 0 if there is none.
    pub pending_ms: u64,
}

impl SyncTimes {
    /// The number of completed syncs that a log reports.
    pub const KEPT: usize = 5;

    /// The median of the latest completed syncs, if there are any.
    #[must_use]
    pub fn median_ms(&self) -> Option<u64> {
        let mut times = self.recent_ms.clone();
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }

    /// The duration of the last sync, or of the one in flight if that is already longer.
    #[must_use]
    pub fn latest_ms(&self) -> u64 {
        self.recent_ms.last().copied().unwrap_or(0).max(self.pending_ms)
    }
}

/// Tests whether a log could serve an epoch: it syncs a record and calls its would-be peers.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ProbeRequest {
    /// The processes to call.
    pub peers: Vec<Pid>,
    /// Ignored text that makes the request as large as a batch of commits.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub padding: String,
}

/// The result of a probe.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ProbeAnswer {
    /// How long the record took to become durable, in milliseconds.
    pub sync_ms: u64,
    /// The peers that did not respond.
    pub unreachable: Vec<Pid>,
}

/// `POST /v1/probes`.
pub const PROBE: Endpoint<ProbeRequest, ProbeAnswer> = Endpoint::post("/v1/probes");
/// `POST /v1/locks`.
pub const LOCK: Endpoint<LockRequest, LockAnswer> = Endpoint::post("/v1/locks");
/// `PUT /v1/assignment`.
pub const ASSIGN: Endpoint<Assignment, Nothing> = Endpoint::put("/v1/assignment");
/// `POST /v1/entries`.
pub const PUSH: Endpoint<Entry, PushAnswer> = Endpoint::linked_post("/v1/entries");
/// `POST /v1/commit_notices`.
pub const COMMIT_NOTICE: Endpoint<CommitNotice, Nothing> =
    Endpoint::one_way_post("/v1/commit_notices");
/// `GET /v1/entries`.
pub const PULL: Endpoint<PullQuery, PullAnswer> = Endpoint::linked_get("/v1/entries");
/// `POST /v1/shared_pulls`.
pub const SHARED_PULL: Endpoint<SharedPull, SharedPullAnswer> =
    Endpoint::linked_post("/v1/shared_pulls");
/// `POST /v1/shared_pops`.
pub const SHARED_POP: Endpoint<SharedPop, SharedPopAnswer> =
    Endpoint::linked_post("/v1/shared_pops");
/// `POST /v1/catch_up`.
pub const CATCH_UP: Endpoint<CatchUpRequest, CatchUpPage> = Endpoint::linked_post("/v1/catch_up");
/// `POST /v1/pops`.
pub const POP: Endpoint<PopRequest, Nothing> = Endpoint::linked_post("/v1/pops");
/// `GET /v1/confirmation`.
pub const CONFIRM: Endpoint<ConfirmQuery, Nothing> = Endpoint::linked_get("/v1/confirmation");
/// `PUT /v1/system_config`, on logs and storages.
pub const KEEP: Endpoint<KeepRequest, Nothing> = Endpoint::put("/v1/system_config");
/// `PATCH /v1/system_config`, on logs and storages.
pub const KEEP_DELTA: Endpoint<KeepDeltaRequest, Nothing> = Endpoint::patch("/v1/system_config");
/// `GET /v1/system_config`, on logs and storages: what was kept by [`KEEP`].
pub const KEPT: Endpoint<Nothing, Kept> = Endpoint::get("/v1/system_config");
/// `GET /v1/status`.
pub const STATUS: Endpoint<Nothing, Status> = Endpoint::get("/v1/status");
