//! A cluster that follows a running etcd, as the administrator starts, observes and switches it.

use plinth_system_config::backup::EtcdSource;
use plinth_types::Version;
use serde::{Deserialize, Serialize};

use crate::Problem;
use crate::backup::JobError;

/// The fact that marks a refusal by the fence of an import. Its value is [`FOLLOWING`] or `unfinished`.
pub const IMPORT_FACT: &str = "import";
/// The value of [`IMPORT_FACT`] while the cluster follows an etcd.
pub const FOLLOWING: &str = "following";

impl Problem {
    /// Returns true if the cluster has refused a request because it follows an etcd.
    #[must_use]
    pub fn is_from_follower(&self) -> bool {
        self.facts.get(IMPORT_FACT).is_some_and(|state| state == FOLLOWING)
    }
}

/// A switch needs this long without a direct write to etcd, in milliseconds.
pub const QUIET_MS: u64 = 10_000;

/// `POST /v1/follow`: makes an empty cluster follow an etcd, or changes the way to that etcd.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FollowRequest {
    /// The way to etcd.
    pub source: EtcdSource,
    /// Leave out etcd's users and roles, and admit its clients by this cluster's own.
    #[serde(default)]
    pub no_users: bool,
}

/// `POST /v1/follow/switch`: makes the cluster serve the keys that it has copied.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SwitchRequest {
    /// Switch although clients write or renew leases at etcd directly. etcd refuses their writes from then on.
    pub force: bool,
    /// End the switch in progress instead, so that etcd serves again.
    pub cancel: bool,
    /// Only check the request.
    pub dry_run: bool,
}

/// The activity of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FollowState {
    /// It copies etcd's keys and users, and cannot switch yet.
    Loading,
    /// It has a whole copy, and applies etcd's changes.
    Following,
    /// It is taking over from etcd.
    Switching,
    /// It serves the keys itself, and only looks for later changes in etcd.
    Switched,
}

/// Revisions of etcd that no gateway has caused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DirectWrites {
    /// Their number. The switch resets it.
    pub count: u64,
    /// When the last one was noticed, in Unix milliseconds.
    pub unix_ms: u64,
    /// A few of their keys, with escapes. Only `GET /v1/follow` has them.
    pub keys: Vec<String>,
}

/// The state of a follower.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FollowStatus {
    /// The current activity.
    pub state: FollowState,
    /// etcd's client URLs.
    pub endpoints: Vec<String>,
    /// True while clients can use this cluster's endpoints to reach etcd.
    pub is_forwarding: bool,
    /// The last revision of etcd that the cluster has.
    pub revision: Version,
    /// The progress of loading, from 0 to 100.
    pub percent: Option<u32>,
    /// How long a change in etcd takes to arrive, in milliseconds. It grows while etcd is unreachable.
    pub behind_ms: u64,
    /// The gateway that copies, or did so last.
    pub gateway: Option<String>,
    /// The last failure, unless the follower has made progress since.
    pub error: Option<JobError>,
    /// The writes that have bypassed the gateways. After the switch, the cluster lacks them.
    pub direct_writes: Option<DirectWrites>,
    /// True if there was such a write in the last ten seconds.
    pub has_direct_writers: bool,
    /// The number of forwarded calls that etcd has accepted, and that this cluster would refuse.
    pub refused_calls: u64,
    /// The reason for the last of them.
    pub refused_call: Option<String>,
    /// Some of the keys, leases and users of etcd that the cluster cannot hold. They prevent a switch.
    pub obstacles: Vec<String>,
    /// The ways in which access to this cluster differs from access to etcd.
    pub warnings: Vec<String>,
    /// Why the last switch has ended without success.
    pub refusal: Option<String>,
}

impl FollowStatus {
    /// Removes the names of keys and users, for callers who may not read them.
    #[must_use]
    pub fn without_names(mut self) -> FollowStatus {
        const HIDDEN: &str = "`plinth follow` shows the details";
        if let Some(writes) = &mut self.direct_writes {
            writes.keys.clear();
        }

        let reasons = self.refused_call.iter_mut().chain(&mut self.refusal);
        for text in reasons.chain(&mut self.obstacles).chain(&mut self.warnings) {
            HIDDEN.clone_into(text);
        }
        self
    }
}

/// The response of the routes below `/v1/follow`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FollowedEtcd {
    /// The follower's state, or null if the cluster follows no etcd.
    pub etcd: Option<FollowStatus>,
}
