//! A standby cluster, as the administrator observes and promotes it.

use plinth_system_config::backup::{Fence, Point};
use plinth_types::{ClusterId, Version};
use serde::{Deserialize, Serialize};

use crate::backup::JobError;
use crate::{ErrorCode, Problem};

/// How long no lease expires after a promotion, unless the request says otherwise, in milliseconds.
pub const LEASE_GRACE_MS: u64 = 30_000;
/// The longest such time.
pub const MAX_LEASE_GRACE_MS: u64 = 3_600_000;

/// The fact that marks a standby's refusal.
const STANDBY: &str = "standby";

/// The activity of a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum StandbyState {
    /// It has no consistent state yet, and cannot be promoted.
    Loading,
    /// It applies the primary's changes.
    Following,
    /// It needs a newer snapshot, and keeps its earlier state until it has one.
    Reloading,
    /// It is becoming the primary.
    Promoting,
    /// It was the primary, and uploads its last commits for its successor.
    Demoting,
    /// It was the primary until a forced promotion, and keeps the commits that its successor lacks.
    Replaced,
}

impl StandbyState {
    /// Returns the state's name in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            StandbyState::Loading => "loading",
            StandbyState::Following => "following",
            StandbyState::Reloading => "reloading",
            StandbyState::Promoting => "promoting",
            StandbyState::Demoting => "demoting",
            StandbyState::Replaced => "replaced",
        }
    }
}

/// The state of a standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StandbyStatus {
    /// The standby's current activity.
    pub state: StandbyState,
    /// The URL of the backup that it follows.
    pub url: String,
    /// The cluster that it follows.
    pub primary: ClusterId,
    /// The primary's state that it has, and the time until which that is known to have been current. A forced promotion may
    /// lose every later commit. Absent while it is loading.
    pub point: Option<Point>,
    /// The age of that time in milliseconds. It also grows while the primary or the bucket is unreachable.
    pub behind_ms: u64,
    /// The progress of loading or reloading, from 0 to 100.
    pub percent: Option<u32>,
    /// True if the promotion in progress is forced.
    pub is_forced: bool,
    /// The gateway that follows the backup, or did so last.
    pub gateway: Option<String>,
    /// The last failure, unless the standby has made progress since.
    pub error: Option<JobError>,
    /// Problems that do not stop the standby, such as a parameter that it cannot take.
    pub warnings: Vec<String>,
}

/// The response to `GET /v1/standby`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClusterRole {
    /// The standby's state, or null if the cluster is a primary.
    pub standby: Option<StandbyStatus>,
    /// True if the cluster is a primary, and a standby has attached itself to its backup.
    pub has_standby: bool,
    /// The state that a primary had when it was last promoted.
    pub promoted_at: Option<Point>,
    /// The steps that this primary's forced promotion has left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub promotion_warnings: Vec<String>,
    /// A cluster that this primary has replaced, and that may still accept writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfenced: Option<ClusterId>,
    /// The primary that the standbys still follow, if this cluster was restored from its backup and backs up to the same URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rival: Option<ClusterId>,
    /// True if a standby is attached, but none has followed for a minute.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_standby_silent: bool,
    /// True if the cluster follows an etcd, or has taken over from one. `GET /v1/follow` has the state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_etcd: bool,
}

/// The query of `POST /v1/standby/demote`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct DemoteQuery {
    /// Make a primary refuse writes, and discard nothing.
    #[serde(default)]
    #[param(required = false)]
    pub fence: bool,
}

/// The query of `POST /v1/standby/detach`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct DetachQuery {
    /// Declare the previous primary gone for good, instead of the standbys. A restored cluster then takes its place.
    #[serde(default)]
    #[param(required = false)]
    pub old_primary: bool,
}

/// `POST /v1/standby/promote`: makes a standby the primary.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PromoteRequest {
    /// Do not wait for the primary, and accept the loss of the commits that the standby cannot read.
    pub force: bool,
    /// End the planned promotion in progress instead, unless the primary has accepted it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cancel: bool,
    /// Only check the request, and return the standby's state.
    pub dry_run: bool,
    /// How long no lease expires after the promotion, in milliseconds. Defaults to 30 s, and is at most an hour.
    pub lease_grace_ms: Option<u64>,
    /// Begin above this version, if the primary may have gone far beyond its backup.
    pub min_version: Option<Version>,
}

/// Returns the error with which a standby refuses a request, or `None` for any other fence.
#[must_use]
pub fn refusal(fence: &Fence) -> Option<Problem> {
    let detail = match fence.standby()?.demoted_in {
        Some(_) => "this cluster is a standby, because another has been promoted in its place",
        None => "this cluster is a standby",
    };
    let detail =
        format!("{detail}; it serves only stale reads, so send this request to the primary");
    Some(Problem::new(ErrorCode::NotReady, detail).with(STANDBY, true))
}

/// Returns the error with which a standby refuses even stale reads, until it has loaded its first state.
#[must_use]
pub fn unloaded() -> Problem {
    let detail = "this cluster is a standby, and has no complete copy of its primary yet; see `plinth status`";
    Problem::new(ErrorCode::NotReady, detail).with(STANDBY, true)
}

impl Problem {
    /// Returns true if this is the [`refusal`] of a standby. Only another cluster can serve the request.
    #[must_use]
    pub fn is_from_standby(&self) -> bool {
        self.facts.contains_key(STANDBY)
    }

    /// Returns true if a stream should outlast the problem. The client of a standby must reconnect to the primary instead.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        self.retryable && !self.is_from_standby()
    }
}
