//! The sequencer: commit versions in order, and the latest committed one.

use plinth_types::{Epoch, Incarnation, Version};
use serde::{Deserialize, Serialize};

use crate::{Endpoint, Nothing};

/// Starts an epoch.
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
}

/// Asks for the version of a batch. The same (proxy, request) always gets the same answer.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CommitVersionRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The proxy that makes the request.
    pub proxy: Incarnation,
    /// The proxy's requests are numbered from 1 without gaps.
    pub request: u64,
    /// The number of later versions to reserve for the proxy. An epoch's only proxy reserves those of many batches. One
    /// of several reserves those of this batch's transactions, and uses the last as the batch's version.
    #[serde(default)]
    pub reserve: u64,
}

/// A batch's place in the order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CommitVersion {
    /// The version of the previous batch.
    pub prev: Version,
    /// The batch's version.
    pub version: Version,
    /// The last version that the proxy may hand out by itself.
    #[serde(default)]
    pub reserved: Version,
}

/// Reports a batch as committed: enough logs have acknowledged it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BatchReport {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The batch's version.
    pub version: Version,
    /// The version of the previous batch.
    #[serde(default)]
    pub prev: Version,
    /// The version of the batch's last change of a user's key; null if it has none, or if the epoch does not record it.
    #[serde(default)]
    pub last_change: Option<Version>,
}

/// The latest committed version, and the last change up to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LatestCommit {
    /// The latest committed version.
    pub version: Version,
    /// The version of the last change of a user's key; 0 if this epoch has had none, and null if it is unknown.
    #[serde(default)]
    pub last_change: Option<Version>,
}

/// The latest committed version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CommittedVersion {
    /// The latest committed version.
    pub version: Version,
}

/// Asks for the latest committed version.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema, utoipa::IntoParams)]
pub struct ReadVersionQuery {
    /// The caller's epoch.
    pub epoch: Epoch,
}

/// The status of a sequencer.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Status {
    /// The current epoch; 0 before the first assignment.
    pub epoch: Epoch,
    /// The newest version handed out or reserved.
    pub handed_out: Version,
    /// The latest committed version.
    pub committed: Version,
}

/// `PUT /v1/assignment`.
pub const ASSIGN: Endpoint<Assignment, Nothing> = Endpoint::put("/v1/assignment");
/// `POST /v1/commit_versions`.
pub const COMMIT_VERSION: Endpoint<CommitVersionRequest, CommitVersion> =
    Endpoint::linked_post("/v1/commit_versions");
/// `POST /v1/committed_versions`.
pub const COMMITTED: Endpoint<BatchReport, CommittedVersion> =
    Endpoint::linked_post("/v1/committed_versions");
/// `GET /v1/read_version`.
pub const READ_VERSION: Endpoint<ReadVersionQuery, LatestCommit> =
    Endpoint::linked_get("/v1/read_version");
/// `GET /v1/status`.
pub const STATUS: Endpoint<Nothing, Status> = Endpoint::get("/v1/status");
