//! The coordinator: the epoch and the recorded layout, in Raft.

use std::collections::BTreeSet;

use plinth_system_config::{BootstrapSource, Recorded, Stamp, SystemConfig};
use plinth_types::{
    ClusterId, ConfigVersion, Epoch, GroupId, Incarnation, Key, NodeId, Pid, ServiceRef, Version,
};
use serde::{Deserialize, Serialize};

use crate::diagnosis::{Blocker, Census};
use crate::director::PhaseTime;
use crate::events::ClusterEvent;
use crate::foreman::{NodeOrders, NodeReport};
use crate::nodes::ListedNode;
use crate::{Endpoint, Nothing};

pub use crate::contact::CoordinatorContact;

/// The latest appointment of a director.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Appointed {
    /// The epoch that the director was appointed for.
    pub epoch: Epoch,
    /// The director's service.
    pub service: ServiceRef,
    /// The director's process.
    pub pid: Pid,
    /// The reason for the appointment.
    pub cause: String,
}

/// How a coordinator started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Bootstrap {
    /// The source of the configuration: `raft`, `peers`, `storage`, `default` or `manifests`; `deciding` until one is
    /// chosen.
    pub source: String,
    /// The storage that supplied the configuration.
    #[serde(default)]
    pub storage: Option<ServiceRef>,
    /// The epoch of the configuration that the coordinator started from.
    pub epoch: Epoch,
    /// The number of the configuration that the coordinator started from.
    pub config_version: ConfigVersion,
    /// Configurations that could not be used, and why.
    pub rejected: Vec<String>,
    /// What the coordinator is waiting for, while the source is `deciding`.
    #[serde(default)]
    pub waiting_for: Option<String>,
    /// The same, with its facts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocker: Option<Blocker>,
}

/// The status of a coordinator, and its view of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = CoordinatorStatus)]
#[serde(remote = "Self")]
pub struct Status {
    /// The coordinator that responds.
    pub service: ServiceRef,
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The id of the Raft group; null until the group is founded.
    pub group: Option<GroupId>,
    /// The Raft leader, if known.
    pub leader: Option<ServiceRef>,
    /// Whether this coordinator is the leader.
    pub is_leader: bool,
    /// The Raft term.
    pub term: u64,
    /// The Raft members.
    pub members: Vec<ServiceRef>,
    /// The latest epoch.
    pub epoch: Epoch,
    /// The latest appointment of a director.
    pub director: Option<Appointed>,
    /// The latest epoch that became ready.
    pub ready_epoch: Epoch,
    /// The recovery phase that the director last reported. Commits are accepted in `accepting_commits` and
    /// `fully_recovered`.
    pub phase: String,
    /// Whether the latest epoch is ready.
    pub ready: bool,
    /// The recorded configuration's number.
    pub config_version: ConfigVersion,
    /// Why the cluster cannot make progress.
    #[serde(default)]
    pub problem: Option<String>,
    /// The same problem, with its facts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocker: Option<Blocker>,
    /// The nodes that ended the previous epoch or began the outage, as far as the leader has seen that. Empty once an epoch is
    /// ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspects: Option<BTreeSet<NodeId>>,
    /// Conditions that need an operator but do not affect service yet, such as a certificate that expires soon.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// How this coordinator started.
    pub bootstrap: Bootstrap,
}

plinth_types::decode_once!(Status);

/// The query of a request for the registry.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, utoipa::IntoParams)]
pub struct NodesQuery {
    /// A digest of the reports that the caller has. While they are current, the response is delayed, for up to a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known: Option<u64>,
}

impl NodesQuery {
    /// The longest delay of a response.
    pub const WAIT: std::time::Duration = std::time::Duration::from_secs(1);

    /// Returns the digest of reports. If two releases disagree about it, responses are merely not delayed.
    #[must_use]
    pub fn digest(nodes: &[NodeReport]) -> u64 {
        use std::hash::{DefaultHasher, Hasher as _};

        let mut hasher = DefaultHasher::new();
        hasher.write(&serde_json::to_vec(nodes).unwrap_or_default());
        hasher.finish()
    }
}

/// The query of a foreman's report.
#[derive(Clone, Copy, Debug, Default, Deserialize, utoipa::IntoParams)]
pub struct ReportQuery {
    /// True if the report is unchanged and the foreman reaches every coordinator, so that it need not be passed on to the leader.
    #[serde(default)]
    pub direct: bool,
}

/// The registry of nodes.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Nodes {
    /// The nodes that have reported recently.
    pub nodes: Vec<NodeReport>,
    /// The nodes that are draining, drained or removed, whether or not they report.
    #[serde(default)]
    pub ordered: Vec<ListedNode>,
}

/// The coordinators' state, read linearizably.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CoordinatedState {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The id of the Raft group.
    pub group: GroupId,
    /// The Raft members; during a membership change, the old ones.
    pub coordinators: Vec<plinth_system_config::Coordinator>,
    /// The new members during a membership change, otherwise empty. A recorded configuration lists both sets.
    #[serde(default)]
    pub next_coordinators: Vec<plinth_system_config::Coordinator>,
    /// The latest appointment of a director.
    pub appointed: Option<Appointed>,
    /// The recorded configuration; none before the first recovery.
    pub recorded: Option<Recorded>,
    /// The configuration of the last ready epoch, whose config team must also confirm.
    pub ready: Option<Recorded>,
    /// No first version may be below this (set by a re-founding).
    pub version_floor: Version,
    /// The loss floor that every configuration must have at least, if the founding may have lost commits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_floor: Option<Version>,
    /// The events of recorded changes that may not be in storage yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unstored_events: Vec<ClusterEvent>,
}

/// Compare-and-set of the layout.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RecordRequest {
    /// The epoch; it must be the latest appointed.
    pub epoch: Epoch,
    /// The director; it must be the latest appointed.
    pub director: Incarnation,
    /// The configuration number that this one follows.
    pub expected: Option<ConfigVersion>,
    /// The new configuration.
    pub recorded: Recorded,
    /// The events that describe the change. The coordinators keep them until it is in storage.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<ClusterEvent>,
}

/// An epoch has become ready.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadyRequest {
    /// The epoch; it must be the latest appointed.
    pub epoch: Epoch,
    /// The director; it must be the latest appointed.
    pub director: Incarnation,
    /// The configuration that was proved durable. The request is stale if another one has been recorded since.
    #[serde(default)]
    pub config_version: Option<ConfigVersion>,
    /// The record of the recovery that began the epoch.
    pub recovery: Recovery,
}

/// A completed recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(remote = "Self")]
pub struct Recovery {
    /// The epoch that the recovery began.
    pub epoch: Epoch,
    /// The director that ran the recovery.
    pub director: ServiceRef,
    /// The reason for the recovery.
    pub cause: String,
    /// The start time, in Unix milliseconds.
    pub started_unix_ms: u64,
    /// From the appointment to accepted commits, in milliseconds.
    pub duration_ms: u64,
    /// The recovery version: commits up to it were kept.
    pub recovery_version: Version,
    /// The epoch's first version.
    pub first_version: Version,
    /// Logs and storages that were reused.
    pub reused: Vec<ServiceRef>,
    /// Logs and storages that were created.
    pub made: Vec<ServiceRef>,
    /// The phases and their durations.
    pub phases: Vec<PhaseTime>,
    /// The id of the recovery's trace.
    #[serde(default)]
    pub trace_id: Option<String>,
    /// The last 32 changes to storage teams within the epoch, oldest first.
    #[serde(default)]
    pub changes: Vec<TeamChange>,
}

plinth_types::decode_once!(Recovery);

/// A change of storage teams within an epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TeamChange {
    /// The time at which the change was recorded, in Unix milliseconds.
    pub unix_ms: u64,
    /// The number of the resulting configuration.
    pub config_version: ConfigVersion,
    /// A description of the change.
    pub what: String,
}

/// The recoveries, newest first.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Recoveries {
    /// Up to 32 recoveries, newest first.
    pub recoveries: Vec<Recovery>,
}

/// Begins a new epoch.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BeginRecovery {
    /// The reason for the recovery, in 1 to 512 characters.
    #[schema(min_length = 1, max_length = 512)]
    pub reason: String,
}

/// The result of starting a recovery.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = RecoveryBegun)]
pub struct Begun {
    /// The epoch that ends.
    pub superseded: Epoch,
}

/// A manual recovery, for a cluster that cannot recover by itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RecoveryPlan {
    /// Identifies the plan; it changes whenever the plan does.
    pub id: String,
    /// The problem that prevents automatic recovery.
    pub problem: String,
    /// A description of what the plan does.
    pub action: String,
    /// The source of the configuration: `raft`, `storage`, `manifests`, or `default` if there is none.
    pub source: BootstrapSource,
    /// The worker that holds the configuration, if only one does.
    #[serde(default)]
    pub storage: Option<ServiceRef>,
    /// The members of the coordinators' group.
    pub coordinators: Vec<ServiceRef>,
    /// What may be lost, one sentence per risk. Empty if nothing is at risk.
    pub risks: Vec<String>,
    /// The keys that are lost or may lose commits, in order.
    #[serde(default)]
    pub losses: Vec<Loss>,
    /// The configuration from which the cluster would continue; null if it would start as a new cluster.
    #[serde(default)]
    pub recorded: Option<Recorded>,
    /// The coordinators' group, if the plan abandons it because its running majority elects no leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abandoned_group: Option<GroupId>,
}

/// A range of keys that a manual recovery empties, or that may lose its last commits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Loss {
    /// The first key of the range.
    pub from: Key,
    /// The key after the last; null for the end of users' keys.
    pub to: Option<Key>,
    /// True if all keys of the range are lost.
    pub emptied: bool,
    /// The version up to which the range keeps every commit; null if it is emptied or that is unknown.
    pub kept_through: Option<Version>,
    /// The value of `at` that restores the last backed-up state before the loss; null if no continuous backup is known.
    pub restore_at: Option<Version>,
}

/// Asks for a recovery plan.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::IntoParams)]
pub struct PlanQuery {
    /// Nodes that are gone for good, separated by commas. Shards that only they hold are given up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub without: Option<String>,
}

/// Applies a recovery plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CarryOut {
    /// The plan's id. The request is refused if the plan has changed.
    #[schema(min_length = 1, max_length = 64)]
    pub id: String,
    /// The `without` with which the plan was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub without: Option<String>,
}

/// The result of applying a plan. The cluster then recovers by itself; `/v1/status` shows its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CarriedOut {
    /// A description of what was done.
    pub action: String,
    /// The keys that were lost or may have lost commits, in order.
    #[serde(default)]
    pub losses: Vec<Loss>,
}

/// How many more node failures the cluster tolerates, in the worst case.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClusterHealth {
    /// Whether commits are accepted and nothing is missing.
    pub healthy: bool,
    /// How many nodes can be lost permanently, with their disks, without losing data. Null if this is unknown, or if some
    /// data has no running copy.
    pub may_lose_for_data: Option<u32>,
    /// How many nodes can fail without stopping commits for longer than a recovery. Null if commits have stopped.
    pub may_lose_for_availability: Option<u32>,
    /// Descriptions of the problems.
    pub reasons: Vec<String>,
    /// The nodes and services that are missing; absent until a configuration is recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub census: Option<Census>,
}

/// A director's report of why it is about to exit.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct EpochEnded {
    /// The epoch that ends.
    pub epoch: Epoch,
    /// The director's process.
    pub director: Incarnation,
    /// Why the director exits.
    pub reason: String,
    /// Peers that did not answer.
    #[serde(default)]
    pub suspects: Vec<ServiceRef>,
    /// The nodes that status blames, in addition to those of `suspects`. They do not affect the next recovery.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub blamed_nodes: BTreeSet<NodeId>,
    /// True if the way out may be a manual recovery, should the next epochs fail in the same way.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suggests_recovery: bool,
    /// The nodes that this epoch and earlier ones had trouble with.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faulty_nodes: Vec<crate::director::FaultyNode>,
    /// A later epoch that a peer has served or been locked by.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later: Option<Epoch>,
    /// True if nothing has failed, and the director ends the epoch by choice.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub planned: bool,
}

/// A process of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ProcessRow {
    /// The name of the service that the process runs.
    pub service: String,
    /// The node that the process runs on.
    pub node: NodeId,
    /// The operating system's process id.
    pub os_pid: u32,
    /// The URL of the process's API.
    pub url: String,
    /// `active` or `standby` for a director, `leader` or `follower` for a coordinator, and `serving` for other
    /// services.
    pub role: String,
}

/// The processes of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Processes {
    /// The processes, sorted by node and name.
    pub processes: Vec<ProcessRow>,
}

/// The state that a coordinator reports to its peers during bootstrap.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BootstrapReport {
    /// The coordinator's service name and node, such as `coordinator-1@node-1`.
    pub service: ServiceRef,
    /// The coordinator's Raft id, which is chosen at random when its store is created.
    pub raft_id: u64,
    /// The Raft group that the coordinator belongs to, if any.
    pub group: Option<GroupId>,
    /// The epoch and number of the configuration in the coordinator's Raft store.
    pub recorded: Option<(Epoch, ConfigVersion)>,
    /// The latest epoch in the coordinator's Raft store.
    pub epoch: Epoch,
    /// The highest ballot that the coordinator has promised.
    pub promised: u64,
    /// The founding that the coordinator has accepted but not yet adopted.
    #[serde(default)]
    pub formatted: Option<GroupId>,
    /// Whether the coordinator has permanently renounced its group.
    #[serde(default)]
    pub renounced: bool,
    /// Whether the coordinator has voted or accepted entries in its group.
    #[serde(default)]
    pub running: bool,
    /// The voting members of the coordinator's group.
    #[serde(default)]
    pub members: Vec<ServiceRef>,
    /// The new members during a membership change, otherwise empty.
    #[serde(default)]
    pub next_members: Vec<ServiceRef>,
    /// The Raft ids of `members` and, during a membership change, those of `next_members`.
    #[serde(default)]
    pub voter_ids: Vec<Vec<u64>>,
    /// The group that the coordinator is waiting to join.
    #[serde(default)]
    pub joining: Option<GroupId>,
    /// The configuration in the coordinator's Raft store, including unapplied entries.
    #[serde(default)]
    pub configuration: Option<Recorded>,
    /// The nodes that have recently reported to the coordinator.
    #[serde(default)]
    pub nodes: Vec<NodeReport>,
    /// True if the coordinator's process has never seen an appointed director running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_fresh: bool,
    /// The time for which the coordinator's process has been without a leader, in milliseconds. Absent in release 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaderless_ms: Option<u64>,
}

/// The id, members and initial configuration of a new Raft group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Founding {
    /// The id of the Raft group.
    pub group: GroupId,
    /// The members of the new group.
    pub members: Vec<FoundingMember>,
    /// The group's initial configuration; null at a cold start.
    pub recorded: Option<Recorded>,
    /// No epoch of the group is at or below this.
    pub epoch_floor: Epoch,
    /// No first version of the group is below this.
    pub version_floor: Version,
    /// The loss floor that every configuration must have at least, if the founding may have lost commits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_floor: Option<Version>,
    /// Where the configuration came from.
    pub source: String,
    /// The storage that supplied the configuration.
    #[serde(default)]
    pub storage: Option<ServiceRef>,
    /// The entries for the history of events, if an operator requested the founding.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<ClusterEvent>,
}

/// A member of the coordinators' Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FoundingMember {
    /// The coordinator's service name and node, such as `coordinator-1@node-1`.
    pub service: ServiceRef,
    /// The coordinator's Raft id, which is chosen at random when its store is created.
    pub raft_id: u64,
    /// The coordinator's address, as `host:port`. The host name is resolved for each connection.
    pub address: String,
}

/// Asks for a promise to take part in no lower ballot.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PromiseRequest {
    /// The ballot number. 0 is never promised, so such a request only renounces groups.
    pub ballot: u64,
    /// Groups that are permanently lost. A member of one renounces it durably.
    #[serde(default)]
    pub renounce: Vec<GroupId>,
}

/// A coordinator's durable response to a request for a promise.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Promise {
    /// The highest ballot promised.
    pub promised: u64,
    /// Whether the coordinator has promised the requested ballot.
    pub granted: bool,
    /// The founding that was accepted in an earlier ballot, with that ballot's number.
    pub accepted: Option<(u64, Founding)>,
    /// The Raft group that the coordinator belongs to, if any.
    pub group: Option<GroupId>,
    /// The coordinator's Raft id, which is chosen at random when its store is created.
    #[serde(default)]
    pub raft_id: u64,
    /// The groups that are known to be permanently lost. The coordinator accepts no founding of these.
    #[serde(default)]
    pub void: BTreeSet<GroupId>,
}

/// Asks to accept a founding.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AcceptRequest {
    /// The ballot number.
    pub ballot: u64,
    /// The founding to accept.
    pub founding: Founding,
    /// The span of the proposer's bootstrap, in whose trace the group's first recovery continues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
}

/// A coordinator's durable response to a proposed founding.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Accepted {
    /// True if the founding was accepted.
    pub accepted: bool,
}

/// The members of the Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Members {
    /// The id of the Raft group.
    pub group: GroupId,
    /// The members, sorted by name.
    pub members: Vec<FoundingMember>,
    /// The members after the change in progress; empty if there is none.
    #[serde(default)]
    pub next_members: Vec<FoundingMember>,
    /// Identifies the recorded configuration, so that lists can be ordered by age.
    #[serde(default)]
    pub stamp: Stamp,
}

/// A coordinator's confirmation that it votes and is in contact with the leader.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Voter {
    /// The id of the Raft group.
    pub group: GroupId,
    /// The newest configuration that the coordinator has applied.
    pub stamp: Stamp,
}

/// Asks for the Raft leadership to move to a node.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MoveLeader {
    /// The node whose coordinator is to lead.
    pub node: NodeId,
}

/// The progress of a move of the leadership.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LeaderMove {
    /// True if the node leads and will keep the leadership. Otherwise, repeat the request.
    pub is_complete: bool,
}

/// A coordinator's request to register with the group. One that has lost its votes replaces the member of the same name
/// with a new identity. One that has moved updates its address. One that is waiting to be added reports its new
/// identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct JoinRequest {
    /// The id of the Raft group.
    pub group: GroupId,
    /// The coordinator that joins.
    pub member: FoundingMember,
}

/// `GET /v1/status`.
pub const STATUS: Endpoint<Nothing, Status> = Endpoint::get("/v1/status");
/// `GET /v1/nodes`.
pub const NODES: Endpoint<Nothing, Nodes> = Endpoint::get("/v1/nodes");
/// `GET /v1/nodes` as a long poll.
pub const CHANGED_NODES: Endpoint<NodesQuery, Nodes> = Endpoint::get("/v1/nodes");
/// The path of a [`REPORT`] with [`ReportQuery::direct`].
pub const DIRECT_REPORT_PATH: &str = "/v1/nodes?direct=true";
/// `POST /v1/nodes`.
pub const REPORT: Endpoint<NodeReport, NodeOrders> = Endpoint::post("/v1/nodes");
/// `GET /v1/holding`: a linearizable read.
pub const COORDINATED_STATE: Endpoint<Nothing, CoordinatedState> = Endpoint::get("/v1/holding");
/// `PUT /v1/holding`: the compare-and-set.
pub const RECORD: Endpoint<RecordRequest, Nothing> = Endpoint::put("/v1/holding");
/// `PUT /v1/ready`.
pub const READY: Endpoint<ReadyRequest, Nothing> = Endpoint::put("/v1/ready");
/// `PUT /v1/farewell`.
pub const EPOCH_ENDED: Endpoint<EpochEnded, Nothing> = Endpoint::put("/v1/farewell");
/// `GET /v1/recoveries`.
pub const RECOVERIES: Endpoint<Nothing, Recoveries> = Endpoint::get("/v1/recoveries");
/// `POST /v1/recoveries`.
pub const BEGIN_RECOVERY: Endpoint<BeginRecovery, Begun> = Endpoint::post("/v1/recoveries");
/// `GET /v1/recovery_plan`.
pub const RECOVERY_PLAN: Endpoint<Nothing, RecoveryPlan> = Endpoint::get("/v1/recovery_plan");
/// `GET /v1/recovery_plan?without=…`.
pub const RECOVERY_PLAN_WITHOUT: Endpoint<PlanQuery, RecoveryPlan> =
    Endpoint::get("/v1/recovery_plan");
/// `POST /v1/recovery_plan`.
pub const CARRY_OUT: Endpoint<CarryOut, CarriedOut> = Endpoint::post("/v1/recovery_plan");
/// `GET /v1/processes`.
pub const PROCESSES: Endpoint<Nothing, Processes> = Endpoint::get("/v1/processes");
/// `GET /v1/bootstrap`.
pub const BOOTSTRAP: Endpoint<Nothing, BootstrapReport> = Endpoint::get("/v1/bootstrap");
/// `POST /v1/ballots/promise`.
pub const PROMISE: Endpoint<PromiseRequest, Promise> = Endpoint::post("/v1/ballots/promise");
/// `POST /v1/ballots/accept`.
pub const ACCEPT: Endpoint<AcceptRequest, Accepted> = Endpoint::post("/v1/ballots/accept");
/// `POST /v1/ballots/chosen`: the founding has been accepted by all who must.
pub const CHOSEN: Endpoint<AcceptRequest, Accepted> = Endpoint::post("/v1/ballots/chosen");
/// `GET /v1/cluster/health`.
pub const HEALTH: Endpoint<Nothing, ClusterHealth> = Endpoint::get("/v1/cluster/health");
/// `GET /v1/voter`.
pub const VOTER: Endpoint<Nothing, Voter> = Endpoint::get("/v1/voter");
/// `PUT /v1/leader`.
pub const MOVE_LEADER: Endpoint<MoveLeader, LeaderMove> = Endpoint::put("/v1/leader");
/// `GET /v1/config`.
pub const CONFIG: Endpoint<Nothing, SystemConfig<ServiceRef>> = Endpoint::get("/v1/config");
/// `GET /v1/members`.
pub const MEMBERS: Endpoint<Nothing, Members> = Endpoint::get("/v1/members");
/// `POST /v1/joining`.
pub const JOIN: Endpoint<JoinRequest, Nothing> = Endpoint::post("/v1/joining");
