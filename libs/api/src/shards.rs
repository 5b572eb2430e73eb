//! Shards: their sizes and places, and orders about them.

use std::collections::BTreeSet;

use plinth_system_config::{ShardChange, ShardError};
use plinth_types::{ConfigVersion, Epoch, Key, NodeId, Tag, Zone};
use serde::{Deserialize, Serialize};

use crate::common::DiskSpace;
use crate::config::PatchState;
use crate::{Endpoint, ErrorCode, Nothing, Problem};

/// The number of reads that cost a storage as much processor time as one mutation.
pub const WRITE_COST: u64 = 3;

/// The cluster's shards, and their distribution over the nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Shards {
    /// The configuration that this listing shows.
    pub config_version: ConfigVersion,
    /// The shards of users' keys, in key order.
    pub shards: Vec<Shard>,
    /// The shard of leases, idempotency records and the state of backups. Absent while the last of `shards` has these.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_shard: Option<Shard>,
    /// The nodes that hold shards or may receive some.
    pub nodes: Vec<ShardNode>,
    /// True if automatic splits, merges and balancing are paused.
    pub paused: bool,
    /// The size that automatic splits aim at; null if the cluster does not split.
    pub target_bytes: Option<u64>,
    /// Keys at which a shard is about to be split.
    pub splits: BTreeSet<Key>,
    /// Keys at which two shards are about to be merged.
    pub merges: BTreeSet<Key>,
}

/// A range of users' keys, and the nodes that hold it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Shard {
    /// The shard's number, which is its tag. A split or merge assigns new numbers.
    pub shard: Tag,
    /// The first key of the shard.
    pub from: Key,
    /// The first key of the next shard; null for the last shard.
    pub to: Option<Key>,
    /// The approximate bytes of keys and values in one copy, before compression; null until measured.
    pub bytes: Option<u64>,
    /// The approximate number of keys; null until measured.
    pub keys: Option<u64>,
    /// Keys and ranges read per second at all copies; null until measured.
    pub reads_per_second: Option<u64>,
    /// Mutations per second; null until measured.
    pub writes_per_second: Option<u64>,
    /// The nodes that have a copy.
    pub nodes: Vec<NodeId>,
    /// `healthy`, `degraded` if a copy is missing or on a full disk, or `unavailable` if none responds.
    pub state: String,
    /// Copies that are being made.
    pub moves: Vec<ShardMove>,
}

/// A copy of a shard that is being made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ShardMove {
    /// The node that gives up its copy afterwards; null if the shard gains a copy.
    pub from: Option<NodeId>,
    /// The node that receives the copy.
    pub to: NodeId,
    /// Why the copy is made.
    pub reason: String,
    /// The state of the copy: `waiting`, `copying`, `catching_up` or `collecting_history`.
    pub state: String,
    /// Estimated progress, from 0 to 100.
    pub percent: u32,
}

/// The shards on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ShardNode {
    /// The node's name.
    pub node: NodeId,
    /// The node's failure zone, such as a rack.
    pub zone: Zone,
    /// The number of shards of which the node has a copy.
    pub shards: u32,
    /// The total size of the node's shards, in bytes.
    pub bytes: u64,
    /// Free space on the node's disk, in bytes; null until measured.
    pub free_bytes: Option<u64>,
    /// The free space that is reserved for deletions and compaction, in bytes; null until measured.
    pub reserve_bytes: Option<u64>,
}

/// The keys at which shards are split or merged.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Boundaries {
    /// The boundaries, each given as the first key of a shard.
    pub keys: Vec<Key>,
}

/// Moves one copy of a shard.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MoveShard {
    /// The shard's number.
    pub shard: Tag,
    /// The node that gives up its copy.
    pub from: NodeId,
    /// The node that receives the copy.
    pub to: NodeId,
}

/// Gives up the data of a shard that has lost all its copies.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AbandonShard {
    /// The shard's number.
    pub shard: Tag,
}

/// A request to change shards, as a gateway forwards it to the director.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChangeShards {
    /// The change to apply.
    pub change: ShardChange,
}

/// Confirms that a request to change shards is stored. `GET /v1/shards` shows when it has been carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ShardsChanged {
    /// `durable`, or `unchanged` if the request was already in force.
    pub state: PatchState,
    /// The number of the configuration that contains the request.
    pub config_version: ConfigVersion,
    /// The current epoch.
    pub epoch: Epoch,
}

/// Asks a storage for the sizes of its shards.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MeasureRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// Also return the keys that cut each shard into pieces of about this size.
    pub piece_bytes: Option<u64>,
    /// The shards whose accessed keys the storage should sample until the next request.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub sampled: BTreeSet<Tag>,
}

/// A storage's shards and disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Measurement {
    /// The shards that the storage serves and has finished sampling.
    pub shards: Vec<MeasuredShard>,
    /// The storage's disk.
    pub disk: Option<DiskSpace>,
    /// The bytes that all its data takes there, if it knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
}

/// One copy of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MeasuredShard {
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The approximate number of users' keys.
    pub keys: u64,
    /// The approximate bytes of these keys and their values.
    pub bytes: u64,
    /// Keys that divide the shard into equal pieces, in order.
    pub cuts: Vec<Key>,
    /// Keys and ranges that this process has read from the shard.
    pub reads: u64,
    /// Mutations that this process has applied to the shard.
    pub writes: u64,
    /// A sample of the keys read or written since the previous request, if that request asked for one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accessed: Vec<Key>,
}

/// Tells a storage to delete the tags that it no longer holds.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SweepRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// A configuration that is durable in storage. A storage with a newer assignment deletes nothing.
    pub config_version: ConfigVersion,
    /// The storage's tags in that configuration. A storage with other tags deletes nothing.
    pub tags: BTreeSet<Tag>,
}

/// Returns the problem for a refused order.
#[must_use]
pub fn refused(error: &ShardError) -> Problem {
    let code = match error {
        ShardError::Invalid(_) => ErrorCode::InvalidRequest,
        ShardError::Unknown(_) => ErrorCode::NotFound,
        ShardError::Impossible(_) => ErrorCode::Unsatisfiable,
    };
    Problem::new(code, error.to_string())
}

/// The ways in which an order can fail.
pub const REFUSALS: &[ErrorCode] = &[
    ErrorCode::NotReady,
    ErrorCode::Overloaded,
    ErrorCode::NotFound,
    ErrorCode::Unsatisfiable,
    ErrorCode::CommitUnknownResult,
];

/// `GET /v1/shards` at a gateway or the director.
pub const LIST: Endpoint<Nothing, Shards> = Endpoint::get("/v1/shards");
/// `PUT /v1/shards` at the director.
pub const CHANGE: Endpoint<ChangeShards, ShardsChanged> = Endpoint::put("/v1/shards");
/// `POST /v1/shards/split` at a gateway.
pub const SPLIT: Endpoint<Boundaries, ShardsChanged> = Endpoint::post("/v1/shards/split");
/// `POST /v1/shards/merge` at a gateway.
pub const MERGE: Endpoint<Boundaries, ShardsChanged> = Endpoint::post("/v1/shards/merge");
/// `POST /v1/shards/move` at a gateway.
pub const MOVE: Endpoint<MoveShard, ShardsChanged> = Endpoint::post("/v1/shards/move");
/// `POST /v1/shards/abandon` at a gateway.
pub const ABANDON: Endpoint<AbandonShard, ShardsChanged> = Endpoint::post("/v1/shards/abandon");
/// `PUT /v1/shards/pause` at a gateway.
pub const PAUSE: Endpoint<Nothing, ShardsChanged> = Endpoint::put("/v1/shards/pause");
/// `DELETE /v1/shards/pause` at a gateway.
pub const RESUME: Endpoint<Nothing, ShardsChanged> = Endpoint::delete("/v1/shards/pause");
/// `POST /v1/measurements` at a storage.
pub const MEASURE: Endpoint<MeasureRequest, Measurement> = Endpoint::post("/v1/measurements");
/// `POST /v1/sweeps` at a storage.
pub const SWEEP: Endpoint<SweepRequest, Nothing> = Endpoint::post("/v1/sweeps");
