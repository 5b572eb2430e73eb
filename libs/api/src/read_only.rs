//! The switch that makes a cluster refuse writes, so that a snapshot misses nothing.

use plinth_system_config::backup::{BackupError, ReadOnly};
use serde::{Deserialize, Serialize};

use crate::{ErrorCode, Problem};

/// The path of the switch. `GET` reads it, `PUT` makes the cluster read-only, and `DELETE` makes it writable.
pub const PATH: &str = "/v1/read_only";
/// The fact that marks a [`refusal`].
pub const FACT: &str = "read_only";

/// Whether the cluster refuses writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadOnlyState {
    /// True if no key, lease or user can change.
    pub read_only: bool,
    /// When the cluster was made read-only, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
}

impl From<Option<ReadOnly>> for ReadOnlyState {
    fn from(switch: Option<ReadOnly>) -> ReadOnlyState {
        ReadOnlyState { read_only: switch.is_some(), since_ms: switch.map(|on| on.since_ms) }
    }
}

/// Returns the error with which a read-only cluster refuses a write. It is retryable, so that the holders of leases keep
/// renewing them.
#[must_use]
pub fn refusal() -> Problem {
    Problem::new(ErrorCode::NotReady, BackupError::ReadOnly.to_string()).with(FACT, true)
}

impl Problem {
    /// Returns true if this is the [`refusal`] of a read-only cluster.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.facts.contains_key(FACT)
    }
}
