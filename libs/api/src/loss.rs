//! Evidence that logs have lost commits. A storage finds it, the director acts on it, and the logs remember it.

use plinth_types::{Epoch, Incarnation, Version};
use serde::{Deserialize, Serialize};

use crate::{CallError, Endpoint, Nothing, Problem};

/// Commits that a storage has or knows of, and that a recovery did not keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DiscardedCommits {
    /// The epoch of that recovery.
    pub epoch: Epoch,
    /// That epoch's recovery version, after which the discarded commits begin.
    pub recovery_version: Version,
    /// The newest version that the storage knows to be committed.
    pub newest: Version,
    /// The epoch that the storage has last refused to join because of them.
    pub refused_epoch: Epoch,
}

impl DiscardedCommits {
    /// Adds these facts to the refusal of an assignment.
    #[must_use]
    pub fn attach_to(self, problem: Problem) -> Problem {
        problem
            .with("discarding_epoch", self.epoch.0)
            .with("recovery_version", self.recovery_version.0)
            .with("newest_version", self.newest.0)
            .with("refused_epoch", self.refused_epoch.0)
    }

    /// Returns the commits for which a storage has refused an assignment, if that is the error.
    #[must_use]
    pub fn of_refusal(error: &CallError) -> Option<DiscardedCommits> {
        let CallError::Problem(problem) = error else { return None };
        let number = |name: &str| problem.facts.get(name)?.parse::<u64>().ok();
        Some(DiscardedCommits {
            epoch: Epoch(number("discarding_epoch")?),
            recovery_version: Version(number("recovery_version")?),
            newest: Version(number("newest_version")?),
            refused_epoch: Epoch(number("refused_epoch")?),
        })
    }
}

/// A storage's reason for refusing its latest assignment.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LossReport {
    /// Absent if the storage has found no loss since it started, or has accepted an assignment since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discarded: Option<DiscardedCommits>,
}

/// Reports a committed version to a locked log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KnownCommit {
    /// The epoch that has locked the log.
    pub epoch: Epoch,
    /// The director of that epoch.
    pub director: Incarnation,
    /// A version that a storage knows to be committed. It may be above the log's end.
    pub version: Version,
}

/// Asks a storage whether a recovery has discarded its commits.
pub const LOSS_REPORT: Endpoint<Nothing, LossReport> = Endpoint::get("/v1/loss_report");
/// Has a log store a committed version, which it then returns to every lock.
pub const KNOWN_COMMIT: Endpoint<KnownCommit, Nothing> = Endpoint::put("/v1/known_commit");
