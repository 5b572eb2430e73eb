//! Why a request to the proxy is refused.

use plinth_api::resolver::Verdict;
use plinth_api::{ErrorCode, FenceError, Problem};
use plinth_types::Epoch;

/// Why a request is refused. But for [`Refusal::Unknown`] it had no effect and never will.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The request is not for the epoch being served.
    #[error(transparent)]
    EpochFence(#[from] FenceError),
    /// The assignment is not one that commits can go on with.
    #[error("{problem}")]
    Assignment {
        /// What is wrong.
        problem: String,
    },
    /// The epoch is not open to clients yet.
    #[error("epoch {0} does not accept commits yet: its recovery goes on")]
    Closed(Epoch),
    /// A group cannot commit now, but some of its members might.
    #[error("commit the members of this group one by one: {why}")]
    Group {
        /// The obstacle.
        why: &'static str,
    },
    /// The queue is full.
    #[error("{waiting} requests wait already; slow down")]
    Full {
        /// How many wait.
        waiting: usize,
    },
    /// The commit has waited too long for the storages to catch up.
    #[error(
        "the storages are behind, and this commit was not admitted in time; write more slowly (/v1/status names the storage)"
    )]
    Throttled,
    /// The disks are nearly full, and it would write more.
    #[error(
        "there is no room for more data: {why}. Deletions are committed, of single keys and of ranges: \
         delete something, or make room on the disk, and writes go on by themselves"
    )]
    NoRoom {
        /// Which disk, and how full it is.
        why: String,
    },
    /// What it read was written since.
    #[error("a concurrent transaction wrote what this one read")]
    Conflict,
    /// It read too long ago.
    #[error("it read too long ago for conflicts to be detected")]
    TooOld,
    /// The epoch ended before any log was given the transaction.
    #[error("not committed: {reason}")]
    GivenUp {
        /// Why.
        reason: String,
    },
    /// The epoch ended after some log may have been given the transaction.
    #[error("it is not known whether the transaction was committed: {reason}")]
    Unknown {
        /// Why.
        reason: String,
    },
}

impl Refusal {
    /// What a verdict refuses; nothing where it commits.
    #[must_use]
    pub fn of_verdict(verdict: Verdict) -> Option<Refusal> {
        match verdict {
            Verdict::Commit => None,
            Verdict::Conflict => Some(Refusal::Conflict),
            Verdict::TooOld => Some(Refusal::TooOld),
        }
    }

    /// The code that tells it to the caller.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Refusal::EpochFence(error) => Problem::from(*error).code,
            Refusal::Assignment { .. } => ErrorCode::InvalidRequest,
            Refusal::Group { .. } => ErrorCode::Unsatisfiable,
            Refusal::Closed(_) => ErrorCode::NotReady,
            Refusal::Full { .. } | Refusal::Throttled => ErrorCode::Overloaded,
            Refusal::NoRoom { .. } => ErrorCode::DiskFull,
            Refusal::Conflict => ErrorCode::Conflict,
            Refusal::TooOld => ErrorCode::TransactionTooOld,
            Refusal::GivenUp { .. } => ErrorCode::PeerUnavailable,
            Refusal::Unknown { .. } => ErrorCode::CommitUnknownResult,
        }
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Problem {
        Problem::new(refusal.code(), refusal.to_string())
    }
}
