//! The configuration's types.
//!
//! [`SystemConfig`] is generic over how it names a service: [`Service`] in memory (up with its Pid,
//! or down), [`ServiceRef`] where it is written. Only the second form is ever persisted.

use std::collections::BTreeMap;

use plinth_types::{
    ClusterId, ConfigVersion, Epoch, GroupId, Key, KeyRange, NodeId, Pid, ServiceKind, ServiceRef,
    StoreId, Tag, UserName, Version, Zone,
};
use serde::{Deserialize, Serialize};

use super::backup::Backups;
use super::standby::Tenure;
use crate::{Authentication, ClientTrust, Issuer, Role, Sharding, Tenancy, User, VersionMarks};

/// A service, identified by its process if it is running, and otherwise by its name.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
#[schema(title = "Service")]
pub enum Service {
    /// The service is running as this process.
    #[schema(title = "ServiceUp")]
    Up(Pid),
    /// The service with this name is not running.
    #[schema(title = "ServiceDown")]
    Down(ServiceRef),
}

/// The configuration of a cluster, except for the shard map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(remote = "Self")]
pub struct SystemConfig<S = Service> {
    /// The cluster's id.
    pub cluster_id: ClusterId,
    /// The id of the coordinators' Raft group that recorded the configuration.
    pub group_id: GroupId,
    /// The format level, which determines the stored formats that the cluster may use.
    pub format_level: u32,
    /// The epoch whose director wrote the configuration.
    pub epoch: Epoch,
    /// The number of this configuration.
    pub config_version: ConfigVersion,
    /// The Raft members.
    pub coordinators: Vec<Coordinator>,
    /// The new Raft members during a membership change, when either set may be in force. Omitted otherwise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next_coordinators: Vec<Coordinator>,
    /// The cluster's parameters.
    pub parameters: Parameters,
    /// The policies for placing services and data.
    pub policies: Policies,
    /// All nodes that have ever been part of the cluster, including removed ones.
    pub nodes: BTreeMap<NodeId, NodeEntry>,
    /// The users, by name. Omitted if there are none, or if the caller is no administrator.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub users: BTreeMap<UserName, User>,
    /// The identity providers whose tokens are accepted, by their `iss` claim. Omitted if there are none, or if the caller
    /// is no administrator.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub issuers: BTreeMap<String, Issuer>,
    /// The roles, by name. Omitted if there are none, or if the caller is no administrator.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub roles: BTreeMap<String, Role>,
    /// The switch that decides whether users are checked. Omitted if `automatic`.
    #[serde(default, skip_serializing_if = "Authentication::is_automatic")]
    pub authentication: Authentication,
    /// The certificates that etcd's clients need. Omitted if they need none, or if the caller is no administrator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_trust: Option<ClientTrust>,
    /// The keys that users have vacated, and the history that their successors may read. Omitted if there are none, or if
    /// the caller is no administrator.
    #[serde(default, skip_serializing_if = "Tenancy::is_empty")]
    pub tenancy: Tenancy,
    /// The continuous backup and the restore in progress. Left out if there are none.
    #[serde(default, skip_serializing_if = "Backups::is_empty")]
    pub backups: Backups,
    /// The requested and ongoing splits, merges and moves of shards. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Sharding::is_empty")]
    pub sharding: Sharding,
    /// The start of the epoch and the last loss of commits. Omitted if neither is known.
    #[serde(default, skip_serializing_if = "VersionMarks::is_empty")]
    pub versions: VersionMarks,
    /// The assignment of roles to services.
    pub layout: Layout<S>,
    /// The size and checksum of the shard map, which is stored separately.
    pub shards: ShardSummary,
}

impl<S> SystemConfig<S> {
    /// Returns true if the configuration lets callers without credentials read and write all keys, at least at a gateway
    /// on loopback. See also [`SystemConfig::is_undecided`].
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.checks_users() && self.parameters.require_credentials == 0
    }
}

plinth_types::decode_once!(SystemConfig<Service>);
plinth_types::decode_once!(SystemConfig<ServiceRef>);

/// A member of the coordinators' Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Coordinator {
    /// The coordinator's service name and node, such as `coordinator-1@node-1`.
    pub service: ServiceRef,
    /// The coordinator's Raft id, which is chosen at random when its store is created.
    pub raft_id: u64,
    /// The coordinator's address, as `host:port`. The host name is resolved for each connection. Absent until
    /// a recovery has recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// The configuration of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeEntry {
    /// The node's failure zone, such as a rack.
    pub zone: Zone,
    /// The kinds of worker that the node's foreman can start.
    pub kinds: Vec<ServiceKind>,
    /// The node state that an administrator has requested. Omitted for a node in normal use.
    #[serde(default, skip_serializing_if = "NodeState::is_in_use")]
    pub standing: NodeState,
}

/// The state that an administrator has requested for a node.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// It may have any worker.
    #[default]
    InUse,
    /// It gets nothing new, and what it has moves to other nodes.
    Draining,
    /// Nothing is on it, and nothing will be.
    Removed,
}

impl NodeEntry {
    /// A node about which nothing is ordered.
    #[must_use]
    pub const fn new(zone: Zone, kinds: Vec<ServiceKind>) -> NodeEntry {
        NodeEntry { zone, kinds, standing: NodeState::InUse }
    }
}

/// How copies are placed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SpreadPolicy {
    /// Over zones where it can; never refused for want of zones.
    #[default]
    Zone,
}

/// The policies for placing services and data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Policies {
    /// How replicas, logs and coordinators are spread.
    #[serde(default)]
    pub spread: SpreadPolicy,
}

/// The parameters of a cluster. Each name includes its unit. A change is either applied live or begins an epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct Parameters {
    /// The number of copies of each shard, in storages and in logs. 1 to 5, and at most the number of nodes. A change
    /// begins an epoch, after which copies are added or removed.
    pub replication: u32,
    /// The number of logs. At least `replication`, at most 100, and at most 8 per node. A change begins an epoch.
    pub logs: u32,
    /// The number of commit proxies. 1 to 100, and at most 8 per node. A change begins an epoch.
    pub commit_proxies: u32,
    /// The number of resolvers. 1 to 100, and at most 8 per node. A change begins an epoch.
    pub resolvers: u32,
    /// The number of storages that hold `\xff/system`. 1 to 5, and at most the number of nodes. Applied live.
    pub config_team: u32,
    /// How long a service may send no heartbeat before it is considered failed. 300 to 60,000. Applied live.
    pub failure_timeout_ms: u64,
    /// How long recovery waits for more logs once enough have answered. 0 to 60,000. Applied live.
    pub rejoin_grace_ms: u64,
    /// How long recovery waits for more logs within 5 s of the coordinators' start. 0 to 60,000. Applied live.
    pub start_grace_ms: u64,
    /// How long a component waits for an answer from a peer of its epoch before it exits. 300 to
    /// 60,000. A change begins an epoch.
    pub peer_timeout_ms: u64,
    /// How long a director may take for the system transaction. 1,000 to 600,000. Applied live.
    pub system_transaction_timeout_ms: u64,
    /// Width of the conflict window and of storages' memory of old versions, in versions.
    /// 1,000,000 to 60,000,000. A change begins an epoch.
    pub window_versions: u64,
    /// Log bytes that a storage may lag behind before it is dropped. 1 MiB to 1 TiB. Applied live.
    pub max_log_backlog_bytes: u64,
    /// How long a storage may be down before its shards are copied to another. 1,000 to 604,800,000 (a week). Applied live.
    pub storage_lost_ms: u64,
    /// 1 refuses a versionstamp without an offset, because the cluster's clients may expect it to replace the first ten
    /// bytes instead of being appended. Set by the migration of old data. Left out if 0. Applied live.
    #[serde(skip_serializing_if = "is_zero")]
    pub legacy_versionstamps: u32,
    /// How long storages keep history for reads at older versions and for watches that resume. 0 to 604,800,000 (a
    /// week); 600,000 in a new cluster. Left out if 300,000. A change begins an epoch.
    #[serde(skip_serializing_if = "is_default::<HISTORY_MS>")]
    pub history_ms: u64,
    /// The most history that a storage keeps on disk. 1 MiB to 1 TiB. Left out if 1 GiB. A change begins an epoch.
    #[serde(skip_serializing_if = "is_default::<HISTORY_BYTES>")]
    pub history_bytes: u64,
    /// The size up to which a storage's history grows while a backup, an export or a snapshot needs it. 0 to 1 TiB; 0 holds
    /// none. Left out if 16 GiB. Applied live.
    #[serde(skip_serializing_if = "is_default::<HISTORY_HOLD_BYTES>")]
    pub history_hold_bytes: u64,
    /// The smallest size that automatic splits aim at; shards grow beyond it with the data. 1 KiB to 1 TiB. Left out if
    /// 32 MiB. Applied live.
    #[serde(skip_serializing_if = "is_default::<SHARD_BYTES>")]
    pub shard_bytes: u64,
    /// The speed limit of each voluntary move of a shard. 1 KiB to 1 TiB. Left out if 32 MiB. Applied live.
    #[serde(skip_serializing_if = "is_default::<MOVE_BYTES_PER_SECOND>")]
    pub move_bytes_per_second: u64,
    /// 1 if `logs` follows the number of nodes, as in a new cluster. Setting `logs` makes this 0. Left out if 0.
    #[serde(skip_serializing_if = "is_zero")]
    pub automatic_logs: u32,
    /// 1 if `commit_proxies` follows the number of nodes, as in a new cluster. Setting `commit_proxies` makes this 0. Left out if 0.
    #[serde(skip_serializing_if = "is_zero")]
    pub automatic_commit_proxies: u32,
    /// 1 if `config_team` follows the number of nodes, as in a new cluster. Setting `config_team` makes this 0. Left out if 0.
    #[serde(skip_serializing_if = "is_zero")]
    pub automatic_config_team: u32,
    /// 1 if `replication` grows to 3 once three nodes run, as in a new cluster. It never shrinks. Setting
    /// `replication` makes this 0. Left out if 0.
    #[serde(skip_serializing_if = "is_zero")]
    pub automatic_replication: u32,
    /// 1 if callers need a token or a certificate even while the cluster has no users. An authority for etcd's clients
    /// keeps this at 1. Left out if 0. Applied live.
    #[serde(skip_serializing_if = "is_zero")]
    pub require_credentials: u32,
    /// 1 if a commit waits for a majority of each shard's logs, as in a new cluster; 0 if it waits for all logs. Left out if
    /// 0. A change begins an epoch.
    #[serde(skip_serializing_if = "is_zero")]
    pub majority_commit: u32,
    /// The maximum requests per second at each gateway, for users without such a limit. 0 to 10,000,000; 0 for no limit.
    /// Left out if 0. Applied live.
    #[serde(skip_serializing_if = "is_zero")]
    pub default_requests_per_second: u32,
    /// The maximum bytes of requests and responses per second at each gateway, for users without such a limit. 0 to 1 TiB;
    /// 0 for no limit. Left out if 0. Applied live.
    #[serde(skip_serializing_if = "is_default::<0>")]
    pub default_bytes_per_second: u64,
    /// The storage quota of users without one. 0 to 1 TiB; 0 for no quota. Left out if 0. Applied live.
    #[serde(skip_serializing_if = "is_default::<0>")]
    pub default_storage_bytes: u64,
    /// The maximum open watches at each gateway, for users without such a limit. 0 to 10,000,000; 0 for no limit. Left out
    /// if 0. Applied live.
    #[serde(skip_serializing_if = "is_zero")]
    pub default_watches: u32,
    /// With 1, the cluster never steps down for a standby, and none can be created. 0 or 1. Left out if 0. Applied live.
    #[serde(skip_serializing_if = "is_zero")]
    pub forbid_standbys: u32,
}

const HISTORY_MS: u64 = 300_000;
const HISTORY_BYTES: u64 = 1 << 30;
const HISTORY_HOLD_BYTES: u64 = 16 << 30;
const SHARD_BYTES: u64 = 32 << 20;
const MOVE_BYTES_PER_SECOND: u64 = 32 << 20;

const fn is_default<const DEFAULT: u64>(number: &u64) -> bool {
    *number == DEFAULT
}

pub(super) const fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Default for Parameters {
    fn default() -> Self {
        Parameters {
            replication: 3,
            logs: 3,
            commit_proxies: 1,
            resolvers: 1,
            config_team: 3,
            failure_timeout_ms: 400,
            rejoin_grace_ms: 200,
            start_grace_ms: 5_000,
            peer_timeout_ms: 1_000,
            system_transaction_timeout_ms: 10_000,
            window_versions: 5_000_000,
            max_log_backlog_bytes: 1 << 30,
            storage_lost_ms: 30_000,
            legacy_versionstamps: 0,
            history_ms: HISTORY_MS,
            history_bytes: HISTORY_BYTES,
            history_hold_bytes: HISTORY_HOLD_BYTES,
            shard_bytes: SHARD_BYTES,
            move_bytes_per_second: MOVE_BYTES_PER_SECOND,
            automatic_logs: 0,
            automatic_commit_proxies: 0,
            automatic_config_team: 0,
            automatic_replication: 0,
            require_credentials: 0,
            majority_commit: 0,
            default_requests_per_second: 0,
            default_bytes_per_second: 0,
            default_storage_bytes: 0,
            default_watches: 0,
            forbid_standbys: 0,
        }
    }
}

/// The services of an epoch, and the role of each.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Layout<S = Service> {
    /// The epoch that the layout describes.
    pub epoch: Epoch,
    /// The recovery version: the last version of earlier epochs that the recovery keeps.
    pub recovery_version: Version,
    /// The version of the epoch's first batch.
    pub first_version: Version,
    /// The director that recovered it.
    pub director: S,
    /// Hands out versions.
    pub sequencer: S,
    /// The commit proxies, which accept commits and serve read versions.
    pub commit_proxies: Vec<S>,
    /// The resolvers, which detect conflicts. Their ranges cover the key space without overlap.
    pub resolvers: Vec<ResolverEntry<S>>,
    /// The logs, which store committed batches in order.
    pub logs: Vec<LogEntry<S>>,
    /// True if a commit waits for a majority of each tag's logs, which are then on different nodes. Omitted if it waits for
    /// all logs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub majority: bool,
    /// The storages that hold the data, in one team for each tag.
    pub storage_teams: Vec<StorageTeam<S>>,
}

/// A resolver and its keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ResolverEntry<S = Service> {
    /// The resolver's service.
    pub service: S,
    /// The range of keys in which the resolver detects conflicts.
    pub range: KeyRange,
}

/// A log and its tags.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LogEntry<S = Service> {
    /// The id of the log's data directory.
    pub store: StoreId,
    /// The log's service.
    pub service: S,
    /// The tags whose mutations the log holds.
    pub tags: Vec<Tag>,
}

/// The storages of a tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StorageTeam<S = Service> {
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The storages that have a complete copy, apart from the mutations that the logs retain for them.
    pub members: Vec<StorageMember<S>>,
    /// The storages that are receiving a copy. The logs retain the tag's data for them, but they serve no reads and do not
    /// count as replicas. Omitted if there are none.
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    pub joining: Vec<JoiningMember<S>>,
}

/// A storage that is being given a copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct JoiningMember<S = Service> {
    /// The id of the storage's data directory.
    pub store: StoreId,
    /// The storage's service.
    pub service: S,
    /// The member that leaves when the copy is complete; absent if the team is growing.
    #[serde(default = "Option::default", skip_serializing_if = "Option::is_none")]
    pub replaces: Option<StoreId>,
}

/// A storage in a team.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StorageMember<S = Service> {
    /// The id of the storage's data directory.
    pub store: StoreId,
    /// The storage's service.
    pub service: S,
}

/// The first key and the tag of each shard. A shard ends where the next begins, and the first begins at the empty key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(transparent)]
pub struct ShardMap(pub Vec<(Key, Tag)>);

/// The size and checksum of the shard map, which is stored separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ShardSummary {
    /// The number of entries in the shard map.
    pub count: u32,
    /// The CRC-32C of the shard map's keys and tags.
    pub checksum: u32,
}

/// The configuration and the shard map, as the coordinators record them and every log and storage stores them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Recorded {
    /// The configuration, with services identified by name.
    pub config: SystemConfig<ServiceRef>,
    /// The map from keys to tags.
    pub shards: ShardMap,
}

impl<S> SystemConfig<S> {
    /// Returns the cluster's current or last tenure as the primary.
    #[must_use]
    pub fn tenure(&self) -> Tenure {
        let first = || format!("{:032x}", self.cluster_id.0);
        let name = self.backups.promoted().map_or_else(first, |it| it.name.clone());
        Tenure { cluster: self.cluster_id, name }
    }

    /// Returns true if callers are confined to the grants of users.
    #[must_use]
    pub fn checks_users(&self) -> bool {
        self.authentication.is_on(|| self.has_own_users())
    }

    /// Returns true if any user was not added through etcd's API.
    pub(crate) fn has_own_users(&self) -> bool {
        self.users.values().any(|user| !user.from_etcd)
    }

    /// Returns true if nobody has closed the cluster, and nobody has opened it. From [`Feature::ClosedByDefault`] on, only
    /// gateways on loopback then serve anonymous callers.
    ///
    /// [`Feature::ClosedByDefault`]: crate::Feature::ClosedByDefault
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        self.authentication.is_automatic() && self.is_open()
    }
}
