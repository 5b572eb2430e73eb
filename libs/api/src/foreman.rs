//! The foreman: a node's workers.

use std::collections::BTreeMap;
use std::time::Duration;

use plinth_system_config::{FORMAT_LEVEL, NodeEntry, NodeState, NodeSupply, Stamp};
use plinth_types::{ClusterId, Epoch, NodeId, Pid, ServiceKind, ServiceName, StoreId, Zone};
use serde::{Deserialize, Serialize};

use crate::contact::CoordinatorContact;
use crate::resources::NodeResources;
use crate::{Endpoint, Nothing};

/// The time over which [`Worker::restarts`] counts exits.
pub const RESTART_WINDOW: Duration = Duration::from_secs(15 * 60);

/// The path of the metrics of all of a node's services.
pub const NODE_METRICS: &str = "/metrics/node";
/// How long a scrape of [`NODE_METRICS`] waits for a worker. It is well below Prometheus' default timeout of 10 s.
pub const METRICS_LIMIT: Duration = Duration::from_secs(2);

/// The remedy for nodes that are all empty, of which none [is prepared](NodeReport::is_prepared).
pub const UNPREPARED: &str = "If they had data, mount their volumes and restart them. To found a new cluster, run \
    `plinth init --data-dir DIR` with the data directory of one of them";

/// The state of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WorkerState {
    /// It has announced itself.
    Up,
    /// It was started and has not announced itself yet.
    Starting,
    /// It does not run.
    Down,
}

/// A worker of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Worker {
    /// The worker's name on its node.
    pub name: ServiceName,
    /// The worker's state.
    pub state: WorkerState,
    /// The running process.
    pub pid: Option<Pid>,
    /// The id of the worker's data directory, if it stores data.
    pub store: Option<StoreId>,
    /// True if the worker was started externally and not by the foreman.
    pub announced: bool,
    /// The number of times that the worker has exited by itself since the foreman started.
    pub exits: u32,
    /// The exit reason of the previous process.
    pub last_exit: Option<String>,
    /// Present while the worker keeps restarting: its unexpected exits in the 15 minutes up to the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarts: Option<u32>,
    /// The highest format level that the running process supports, if it reports one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format_level: Option<u32>,
}

/// The report that a node sends to the coordinators every second and after each change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(remote = "Self")]
pub struct NodeReport {
    /// The node's name.
    pub node: NodeId,
    /// The node's failure zone.
    pub zone: Zone,
    /// The process of the node's foreman.
    pub foreman: Pid,
    /// The cluster id recorded in the foreman's directory.
    pub cluster: Option<ClusterId>,
    /// The kinds of worker that the foreman can start.
    pub kinds: Vec<ServiceKind>,
    /// The node's workers.
    pub workers: Vec<Worker>,
    /// Whether every worker with a data directory on this node has registered or failed.
    pub settled: bool,
    /// The highest format level that the foreman supports, if it reports one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format_level: Option<u32>,
    /// True if the node's gateway runs with `--etcd-client-ca`. Absent if the foreman starts no gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requires_credentials: Option<bool>,
    /// The certificate that the foreman uses; absent without TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateStatus>,
    /// True from the beginning of a planned stop: other nodes are to take over the leadership and the roles.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopping: bool,
    /// True once a node with `--stop-wait` has been signalled. It works as usual until it is `stopping`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits_to_stop: bool,
    /// True if an operator has prepared the node's directory for a new cluster, and it belongs to none yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_prepared: bool,
    /// The node's use of its machine, once the foreman has measured it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<NodeResources>,
}

plinth_types::decode_once!(NodeReport);

/// The condition of a node's TLS certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CertificateStatus {
    /// The earliest expiry time in the certificate's chain, in Unix milliseconds.
    pub expires_unix_ms: Option<u64>,
    /// Expiry within 30 days and refused replacements, each with its remedy.
    #[serde(default)]
    pub problems: Vec<String>,
}

impl NodeReport {
    /// The highest format level that everything on the node reads; none where something does not say, or
    /// has not yet.
    #[must_use]
    pub fn reads(&self) -> Option<u32> {
        let living = self.workers.iter().filter(|worker| worker.state != WorkerState::Down);
        living.map(|worker| worker.format_level).fold(self.format_level, Option::min)
    }

    /// Returns true if a process on the node runs a release that does not read `level`. A worker that has not announced
    /// itself yet does not count.
    #[must_use]
    pub fn runs_release_below(&self, level: u32) -> bool {
        let mut announced = self.workers.iter().filter_map(|worker| worker.format_level);
        self.format_level < Some(level) || announced.any(|read| read < level)
    }

    /// What the node can run.
    #[must_use]
    pub fn supply(&self) -> NodeSupply {
        let mut runs: BTreeMap<ServiceKind, u64> = BTreeMap::new();
        for worker in self.workers.iter().filter(|worker| worker.state == WorkerState::Up) {
            *runs.entry(worker.name.kind).or_default() += 1;
        }
        NodeSupply {
            node: self.node.clone(),
            zone: self.zone.clone(),
            makes: self.kinds.iter().copied().collect(),
            runs,
            requires_credentials: self.requires_credentials == Some(true),
        }
    }

    /// The node as the configuration names it.
    #[must_use]
    pub fn entry(&self) -> NodeEntry {
        NodeEntry::new(self.zone.clone(), self.kinds.clone())
    }
}

/// The coordinators' response to a report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeOrders {
    /// The cluster is founded: the foreman writes this id into its directory before it makes a
    /// durable worker.
    #[serde(default)]
    pub cluster: Option<ClusterId>,
    /// The latest epoch.
    #[serde(default)]
    pub epoch: Epoch,
    /// The node state that the administrator has requested.
    #[serde(default)]
    pub standing: NodeState,
    /// The configuration that records this state. A newer one supersedes it.
    #[serde(default)]
    pub stamp: Stamp,
    /// The progress of the handover, if the node is stopping and this coordinator can tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<Handover>,
    /// The coordinators' addresses in that configuration; empty if it has none.
    #[serde(default)]
    pub coordinators: Vec<CoordinatorContact>,
}

/// The progress of a stopping node's handover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Handover {
    /// The cluster still depends on the node.
    Pending,
    /// The node can stop without interrupting commits.
    Complete,
    /// The other nodes cannot take over, for this reason.
    Declined(String),
}

/// Asks for workers.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema, utoipa::IntoParams)]
pub struct WorkersQuery {
    /// Only of this kind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<ServiceKind>,
}

/// A node's workers.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Workers {
    /// The workers, sorted by name.
    pub workers: Vec<Worker>,
}

/// Starts a worker, or returns the existing one with this name.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CreateWorker {
    /// The worker's name on its node.
    pub name: ServiceName,
    /// The epoch of the director that makes the request.
    pub epoch: Epoch,
    /// How long to wait until the worker has announced itself, in milliseconds.
    #[serde(default)]
    pub wait_ms: u64,
}

/// Removes a durable worker that is no longer in the layout. The foreman first confirms, by a linearizable read at the
/// coordinators, that the recorded layout does not list the directory and that this epoch is the latest. It renames the
/// directory, and deletes it an hour later.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RetireWorker {
    /// The worker's name on its node.
    pub name: ServiceName,
    /// The id of the worker's data directory. A different directory with the same name is not removed.
    pub store: StoreId,
    /// The epoch of the director that makes the request.
    pub epoch: Epoch,
}

/// A worker's registration, sent at startup and then every second, or as a long poll.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Announcement {
    /// The worker's name on its node.
    pub name: ServiceName,
    /// The worker's process.
    pub pid: Pid,
    /// The id of the worker's data directory, if it stores data.
    #[serde(default)]
    pub store: Option<StoreId>,
    /// The highest format level that the worker supports, if it reports one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format_level: Option<u32>,
    /// The last response, if that allows waiting. The foreman then responds once it has another, or after ten seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known: Option<AnnounceResponse>,
}

impl Announcement {
    /// The longest time for which a foreman holds an announcement.
    pub const WAIT: Duration = Duration::from_secs(10);

    /// What a process of this release announces.
    #[must_use]
    pub const fn new(name: ServiceName, pid: Pid, store: Option<StoreId>) -> Announcement {
        Announcement { name, pid, store, format_level: Some(FORMAT_LEVEL), known: None }
    }
}

/// The foreman's answer to an announcement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AnnounceResponse {
    /// True if the node has begun a planned stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopping: bool,
    /// The cluster that the node belongs to; none before the founding. A durable worker makes its
    /// directory only once it is known.
    #[serde(default)]
    pub cluster: Option<ClusterId>,
    /// The coordinators' addresses as known to the foreman; empty if unknown.
    #[serde(default)]
    pub coordinators: Vec<CoordinatorContact>,
    /// True if the worker runs in the foreman's process, and so need not show every second that it is alive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_wait: bool,
}

/// Asks for health.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema, utoipa::IntoParams)]
pub struct HealthQuery {
    /// How long to wait for the node to become healthy, such as `5s` or `500ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<String>,
}

/// The node's health.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Health {
    /// Whether every durable worker that has a directory here has announced itself. A node without
    /// workers is healthy.
    pub healthy: bool,
    /// The durable workers that have not announced themselves.
    pub missing: Vec<ServiceName>,
}

/// A request that the foreman returns unchanged, to show that large packets pass in both directions.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Echo {
    /// Any text.
    pub padding: String,
}

/// `POST /v1/echo`.
pub const ECHO: Endpoint<Echo, Echo> = Endpoint::post("/v1/echo");
/// `GET /v1/workers`.
pub const WORKERS: Endpoint<WorkersQuery, Workers> = Endpoint::get("/v1/workers");
/// `POST /v1/workers`.
pub const CREATE: Endpoint<CreateWorker, Worker> = Endpoint::post("/v1/workers");
/// `POST /v1/workers/retire`.
pub const RETIRE: Endpoint<RetireWorker, Nothing> = Endpoint::post("/v1/workers/retire");
/// `POST /v1/purges`. Fails with `NotReady` while unused data remains that a later call may delete.
/// Release 0.5.0 does not have it.
pub const PURGE: Endpoint<Nothing, Nothing> = Endpoint::post("/v1/purges");
/// `POST /v1/workers/announce`.
pub const ANNOUNCE: Endpoint<Announcement, AnnounceResponse> =
    Endpoint::post("/v1/workers/announce");
/// `GET /v1/health`.
pub const HEALTH: Endpoint<HealthQuery, Health> = Endpoint::get("/v1/health");
/// The answer of `DELETE /v1/workers/{name}`.
pub type Deleted = Nothing;
