//! The director: recovery, the system transaction, monitoring.

use plinth_system_config::{Feature, Recorded, Service, SystemConfig, Unsupported};
use plinth_types::{Epoch, Incarnation, NodeId, Pid, ServiceRef, StoreId, Tag};
use serde::{Deserialize, Serialize};

use crate::diagnosis::Blocker;
use crate::foreman::NodeReport;
use crate::shortcomings::{self, Shortcoming};
use crate::{Endpoint, Nothing};

/// Begins an epoch. A director process serves only one.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Appointment {
    /// The epoch, durable in Raft before the director hears of it.
    pub epoch: Epoch,
    /// The director's process. Any other process refuses the request.
    pub director: Incarnation,
    /// Why the epoch begins.
    pub cause: String,
    /// The peers that the last exit named as unable to talk to each other.
    #[serde(default)]
    pub suspects: Vec<ServiceRef>,
    /// The nodes that earlier epochs had trouble with. The node with the latest fault is last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faulty_nodes: Vec<FaultyNode>,
    /// The last reports of the layout's nodes whose foremen no longer report. Their workers may still be running.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expired_reports: Vec<NodeReport>,
    /// Milliseconds since the coordinators' group started: recovery is patient in the first 5 s.
    pub group_age_ms: u64,
    /// The address of the appointing coordinator. The director calls it first, because others may be down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// True if the last director ended its epoch by choice. That epoch commits until its logs are locked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub planned: bool,
    /// The caller that has requested this epoch, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    /// The root span of the recovery's trace, as a W3C `traceparent`. Without it, the phases join the request's span.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
}

/// A node that has slowed down or ended an epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FaultyNode {
    /// The node's name.
    pub node: NodeId,
    /// The last fault, as a clause such as `its disk took 1500 ms to sync`.
    pub reason: String,
    /// Whether recoveries keep the commit path off the node.
    pub excluded: bool,
    /// The number of times that the node has been excluded recently.
    pub exclusions: u32,
    /// Milliseconds until an excluded node may be readmitted, or until any other is forgotten.
    pub remaining_ms: u64,
    /// The number of epochs that the node has recently ended by a timeout, without being found down afterwards.
    #[serde(default)]
    pub timeouts: u32,
}

/// Dismisses a director that is still running after its epoch has ended. It exits, and its foreman starts another.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Dismissal {
    /// The epoch that has ended. A director of another epoch ignores the request. A standby director, which missed its
    /// appointment, exits too.
    pub epoch: Epoch,
    /// The director's process. Any other process refuses the request.
    pub director: Incarnation,
    /// Why the epoch is over.
    pub reason: String,
}

/// A phase of a recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PhaseTime {
    /// The name of the phase.
    pub name: String,
    /// The start of the phase, in milliseconds after the director's appointment.
    pub started_ms: u64,
    /// The duration in milliseconds; absent while the phase is in progress.
    #[serde(default)]
    pub duration_ms: Option<u64>,
}

/// The status of a director and of its epoch.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = DirectorStatus)]
#[serde(remote = "Self")]
pub struct Status {
    /// The epoch, or 0 on standby.
    pub epoch: Epoch,
    /// The current phase, or `standby` before an appointment.
    pub phase: String,
    /// The reason why the phase cannot proceed, if it is blocked.
    #[serde(default)]
    pub stalled: Option<String>,
    /// The same reason, with its facts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocker: Option<Blocker>,
    /// The phases of this epoch's recovery so far.
    pub phases: Vec<PhaseTime>,
    /// The state of commit throttling; absent until commits are accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<RateStatus>,
    /// Storages that are copying data.
    #[serde(default)]
    pub copies: Vec<CopyProgress>,
    /// The approximate amount of users' data; absent until the storages have reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<DataEstimate>,
    /// When the replica check last finished a pass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checked_unix_ms: Option<u64>,
    /// Descriptions of missing replicas, of replicas or logs that share a zone, and of disks that are low on space.
    #[serde(default)]
    pub degraded: Vec<String>,
    /// The facts of each description in `degraded`.
    #[serde(default, deserialize_with = "shortcomings::decode_known")]
    pub shortcomings: Vec<Shortcoming>,
}

plinth_types::decode_once!(Status);

/// Whether commits are being slowed down, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RateStatus {
    /// Commits admitted per second while they are slowed down; absent otherwise. Reads are never limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_second: Option<u64>,
    /// The service that limits the commit rate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limited_by: Option<ServiceRef>,
    /// The reason for the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The state of each storage that responds.
    pub storages: Vec<StorageStanding>,
    /// The log or storage disk with the least free space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fullest_disk: Option<ServiceDisk>,
}

/// The approximate amount of users' data in one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DataEstimate {
    /// The number of keys.
    pub keys: u64,
    /// Bytes of keys and values, before compression.
    pub bytes: u64,
}

/// The disk of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ServiceDisk {
    /// The service whose directory is on the disk.
    pub service: ServiceRef,
    /// Free space, in bytes.
    pub free_bytes: u64,
    /// Total size, in bytes.
    pub total_bytes: u64,
}

/// The lag and queue size of a storage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StorageStanding {
    /// The storage's service.
    pub service: ServiceRef,
    /// The age of the oldest commit that the storage has not made durable, in milliseconds.
    pub lag_ms: u64,
    /// The size of the recent versions that the storage holds in memory, in bytes.
    pub queue_bytes: u64,
    /// Whether commits are throttled for this storage. False while it is catching up or has stopped making progress.
    pub heeded: bool,
}

/// The progress of a storage that is joining a team.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CopyProgress {
    /// The tag of the shard that is being copied.
    pub tag: Tag,
    /// The joining storage.
    pub service: ServiceRef,
    /// The id of the storage's data directory.
    pub store: StoreId,
    /// The member that leaves when the copy is complete; absent if the team is growing.
    #[serde(default)]
    pub replaces: Option<ServiceRef>,
    /// Keys copied durably. Both counts are 0 while the storage does not respond.
    pub keys: u64,
    /// Bytes of keys and values copied.
    pub bytes: u64,
    /// The approximate number of bytes that the logs retain for the joining storage.
    pub backlog_bytes: u64,
    /// The state of the copy: `waiting`, `copying`, `catching_up` or `whole`.
    pub state: String,
}

/// A service's reference and its process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Placed {
    /// The service's name and node.
    pub service: ServiceRef,
    /// The process that runs the service.
    pub pid: Pid,
}

/// The current layout, with the process of each service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LiveLayout {
    /// A number that changes whenever the layout or one of its processes does, for long polling.
    pub index: u64,
    /// Whether commits are accepted.
    pub accepting_commits: bool,
    /// The configuration, with services identified by process.
    pub config: SystemConfig<Service>,
    /// The configuration as recorded, with services identified by name.
    pub recorded: Recorded,
    /// The service behind every Pid in `config`.
    pub directory: Vec<Placed>,
    /// The format level at which the epoch began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch_format_level: Option<u32>,
}

impl LiveLayout {
    /// Checks that a feature is in effect.
    ///
    /// # Errors
    /// The error names the command that raises the level.
    pub fn require(&self, feature: Feature) -> Result<(), Unsupported> {
        self.recorded.config.require(feature)
    }
}

/// Asks for the live layout.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema, utoipa::IntoParams)]
pub struct LayoutQuery {
    /// Respond when the index differs from this one, or after `wait_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u64>,
    /// How long to wait, in milliseconds. At most 30,000.
    #[serde(default)]
    pub wait_ms: u64,
}

/// `PUT /v1/appointment`.
pub const APPOINT: Endpoint<Appointment, Nothing> = Endpoint::put("/v1/appointment");
/// `PUT /v1/dismissal`.
pub const DISMISS: Endpoint<Dismissal, Nothing> = Endpoint::put("/v1/dismissal");
/// `GET /v1/layout`.
pub const LAYOUT: Endpoint<LayoutQuery, LiveLayout> = Endpoint::get("/v1/layout");
/// `GET /v1/status`.
pub const STATUS: Endpoint<Nothing, Status> = Endpoint::get("/v1/status");
