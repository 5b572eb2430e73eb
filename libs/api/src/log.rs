//! The log: the ordered, fsynced record of committed batches.

use plinth_system_config::{ConfigDelta, Recorded};
use plinth_types::{ConfigVersion, Epoch, Incarnation, Mutation, Pid, StoreId, Tag, Version};
use serde::{Deserialize, Serialize};

use crate::{Endpoint, ErrorCode, Nothing, Problem};

/// The state, in its monitor lines, of a log that runs and takes part in nothing: its store is damaged.
pub const DAMAGED: &str = "damaged";

/// Locks the log for an epoch: from the answer on it accepts nothing of an earlier one.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LockRequest {
    /// The epoch.
    pub epoch: Epoch,
    /// The director of the epoch; another one of the same epoch is refused.
    pub director: Incarnation,
}

/// A generation of the log: one epoch's part of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Generation {
    /// The epoch.
    pub epoch: Epoch,
    /// RV: nothing of earlier epochs above it survives.
    pub recovery_version: Version,
    /// The epoch's first version.
    pub first_version: Version,
}

/// What a locked log holds.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LockAnswer {
    /// The directory.
    pub store: StoreId,
    /// The newest version it holds, fsynced.
    pub end: Version,
    /// The newest known committed version it has heard of.
    pub known_committed: Version,
    /// The generation that it last took part in.
    pub generation: Option<Generation>,
    /// The tags it holds.
    pub tags: Vec<TagExtent>,
    /// The newest configuration that it durably keeps.
    pub config: Option<Recorded>,
    /// Whether it keeps one that can't be read. That one's epoch is no later than `generation`.
    #[serde(default)]
    pub config_damaged: bool,
    /// Whether it dropped a damaged end when it opened its store, of which nothing shows that it had been
    /// synced. The last batches that it acknowledged may have been there.
    #[serde(default)]
    pub torn_end: bool,
}

/// What a log holds of a tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TagExtent {
    /// The tag.
    pub tag: Tag,
    /// Everything up to here has been dropped: it is durable in every member.
    pub popped: Version,
    /// Bytes of what is left, about.
    #[serde(default)]
    pub bytes: u64,
}

/// Bytes of all that a log holds, about.
#[must_use]
pub fn bytes_of(tags: &[TagExtent]) -> u64 {
    tags.iter().map(|tag| tag.bytes).sum()
}

/// A copy of a generation's data for a log that lacks it.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CopySource {
    /// The log that has it.
    pub pid: Pid,
    /// Which tags to take from there.
    pub tags: Vec<Tag>,
}

/// Takes up an epoch: truncates above RV, copies what it lacks, then accepts its pushes.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Assignment {
    /// The epoch.
    pub epoch: Epoch,
    /// The director that holds the lock.
    pub director: Incarnation,
    /// The generation that begins.
    pub generation: Generation,
    /// The tags that it holds, each with the members that must have popped before data is dropped.
    pub tags: Vec<TagMembers>,
    /// Where to copy (popped, RV] from; empty for a log that has it.
    pub copy: Vec<CopySource>,
    /// Where an operator has given the earlier logs up, up to where the storages have each tag: whatever is
    /// here is dropped, and the tags begin there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub given_up: Vec<TagExtent>,
    /// The tags that begin with this epoch. No log has anything of them to copy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub new_tags: Vec<Tag>,
}

/// The members of a tag's team.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TagMembers {
    /// The tag.
    pub tag: Tag,
    /// Their directories.
    pub members: Vec<StoreId>,
}

/// One tag's mutations of a batch, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TagMutations {
    /// The tag.
    pub tag: Tag,
    /// Its mutations.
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
    /// The number of its mutations in this tag.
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
    /// The epoch that pushed it.
    pub epoch: Epoch,
    /// The version before it.
    pub prev: Version,
    /// Its version.
    pub version: Version,
    /// The newest version that its proxy knew to be committed.
    pub known_committed: Version,
    /// Mutations by tag; empty for a batch that only carries `known_committed`.
    pub messages: Vec<TagMutations>,
    /// The W3C trace context of the commit, where it is sampled: the storage that applies it joins its trace.
    #[serde(default)]
    pub traceparent: Option<String>,
    /// True if storages derive the create version, change count and lease of the rows that the entry writes. It is the
    /// same for all entries of an epoch, so all replicas of all shards begin at one version.
    #[serde(default)]
    pub row_fields: bool,
}

/// The log has the entry, fsynced.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PushAnswer {
    /// The newest version that is fsynced.
    pub durable: Version,
}

/// Asks for a tag's entries after a version.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema, utoipa::IntoParams)]
pub struct PullQuery {
    /// The tag.
    pub tag: Tag,
    /// The puller's epoch, as of its last assignment.
    pub epoch: Epoch,
    /// Entries above this version.
    pub after: Version,
    /// The known committed version that the puller has: a newer one is worth an answer.
    pub known_committed: Version,
    /// How long to wait for something new, in milliseconds. At most 30,000.
    pub wait_ms: u64,
    /// About how many bytes to answer with.
    pub limit_bytes: u64,
}

/// A tag's entries, in order, only those with something for the tag.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PullAnswer {
    /// The entries, with the mutations of this tag only.
    pub entries: Vec<Entry>,
    /// Nothing but `entries` is between the request's `after` and here.
    pub end: Version,
    /// The newest known committed version.
    pub known_committed: Version,
    /// The newest generation: where its epoch is above the puller's, versions above its RV that the
    /// puller has are void.
    pub generation: Option<Generation>,
}

/// A member has everything up to a version durably.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PopRequest {
    /// The member's epoch, as of its last assignment.
    pub epoch: Epoch,
    /// The tag.
    pub tag: Tag,
    /// The member.
    pub store: StoreId,
    /// Up to here.
    pub version: Version,
}

/// One shard's part of a shared pull.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ShardPull {
    /// The pull.
    pub query: PullQuery,
    /// True if commits to other tags do not end the wait.
    pub is_lazy: bool,
}

/// The pulls of several shards of one storage. All are answered as soon as one would be.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SharedPull {
    /// The pulls.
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
    /// The pops.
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
    /// The epoch.
    pub epoch: Epoch,
}

/// Has a log or storage keep a configuration durably.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeepRequest {
    /// The epoch that recorded it.
    pub epoch: Epoch,
    /// The director of the epoch.
    pub director: Incarnation,
    /// The configuration.
    pub recorded: Recorded,
}

/// Has a log or storage keep the configuration that follows the one it keeps.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeepDeltaRequest {
    /// The epoch that recorded both configurations.
    pub epoch: Epoch,
    /// The director of the epoch.
    pub director: Incarnation,
    /// The difference between the two.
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

/// What a worker keeps.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Kept {
    /// The configuration; none was ever kept where this is absent.
    pub recorded: Option<Recorded>,
}

/// What the log keeps of a tag for one of its members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MemberBacklog {
    /// The tag.
    pub tag: Tag,
    /// The member.
    pub store: StoreId,
    /// It has everything up to here durably.
    pub popped: Version,
    /// Bytes of what it has yet to make durable, about.
    pub bytes: u64,
}

/// `GET /v1/status`.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Status {
    /// The directory.
    pub store: StoreId,
    /// The epoch that locked it; 0 before the first.
    pub locked: Epoch,
    /// Whether it accepts that epoch's pushes.
    pub open: bool,
    /// The newest version it holds.
    pub end: Version,
    /// The newest known committed version.
    pub known_committed: Version,
    /// The generations it still holds data of.
    pub generations: Vec<Generation>,
    /// Tags and what was dropped of them.
    pub tags: Vec<TagExtent>,
    /// Bytes held in memory for pullers.
    pub queue_bytes: u64,
    /// Where it has more of them, it takes no more.
    #[serde(default)]
    pub queue_limit_bytes: u64,
    /// Whether its disk is full: it takes nothing until there is room.
    #[serde(default)]
    pub disk_full: bool,
    /// How long its disk takes to sync.
    #[serde(default)]
    pub syncs: SyncTimes,
    /// How far each member is behind, and each newcomer that is given a copy.
    #[serde(default)]
    pub backlogs: Vec<MemberBacklog>,
    /// The newest configuration that it keeps: epoch and number.
    pub config: Option<(Epoch, ConfigVersion)>,
}

/// The duration of a log's latest syncs, in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SyncTimes {
    /// Up to [`SyncTimes::KEPT`] completed syncs, oldest first.
    pub recent_ms: Vec<u64>,
    /// The age of the write in flight; 0 if there is none.
    pub pending_ms: u64,
}

impl SyncTimes {
    /// The number of completed syncs that a log reports.
    pub const KEPT: usize = 5;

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
/// `GET /v1/entries`.
pub const PULL: Endpoint<PullQuery, PullAnswer> = Endpoint::linked_get("/v1/entries");
/// `POST /v1/shared_pulls`. Needs format level 11.
pub const SHARED_PULL: Endpoint<SharedPull, SharedPullAnswer> =
    Endpoint::linked_post("/v1/shared_pulls");
/// `POST /v1/shared_pops`. Needs format level 11.
pub const SHARED_POP: Endpoint<SharedPop, SharedPopAnswer> =
    Endpoint::linked_post("/v1/shared_pops");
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
