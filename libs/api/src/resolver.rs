//! The resolver: conflicts in a key range.

use plinth_types::{Epoch, Incarnation, KeyRange, Version};
use serde::{Deserialize, Serialize};

use crate::{Endpoint, Nothing};

/// Starts an epoch with an empty history.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Assignment {
    /// The epoch to serve.
    pub epoch: Epoch,
    /// The director of the epoch.
    pub director: Incarnation,
    /// The recovery version: the last version of earlier epochs that the recovery keeps.
    pub recovery_version: Version,
    /// The version of the first batch; reads below are too old.
    pub first_version: Version,
    /// The range of keys in which the resolver detects conflicts.
    pub range: KeyRange,
    /// Width of the conflict window, in versions.
    pub window_versions: u64,
}

/// A transaction's read version and conflict ranges.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Footprint {
    /// The read version; null if the transaction read nothing.
    pub read_version: Option<Version>,
    /// The ranges of keys that the transaction read.
    pub reads: Vec<KeyRange>,
    /// The ranges of keys that the transaction writes.
    pub writes: Vec<KeyRange>,
}

/// A batch to be decided, in `prev` order.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Resolution {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The version of the batch before.
    pub prev: Version,
    /// The batch's version.
    pub version: Version,
    /// The batch's transactions, in order.
    pub transactions: Vec<Footprint>,
}

/// The verdict on a transaction. With several resolvers, the lowest verdict applies.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// It read below the window.
    TooOld,
    /// It read what was written since.
    Conflict,
    /// It may commit.
    Commit,
}

/// The verdicts, in the order of the transactions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Verdicts {
    /// One verdict per transaction.
    pub verdicts: Vec<Verdict>,
}

/// The status of a resolver.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Status {
    /// The current epoch; 0 before the first assignment.
    pub epoch: Epoch,
    /// The newest batch resolved.
    pub version: Version,
    /// Boundaries in the conflict history.
    pub boundaries: u64,
}

/// `PUT /v1/assignment`.
pub const ASSIGN: Endpoint<Assignment, Nothing> = Endpoint::put("/v1/assignment");
/// `POST /v1/resolutions`.
pub const RESOLVE: Endpoint<Resolution, Verdicts> = Endpoint::linked_post("/v1/resolutions");
/// `GET /v1/status`.
pub const STATUS: Endpoint<Nothing, Status> = Endpoint::get("/v1/status");
