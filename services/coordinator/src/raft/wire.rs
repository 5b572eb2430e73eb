//! The JSON of Raft's calls. It is that of openraft 0.9, so that coordinators of different releases can form a group.

use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendError, AppendResult, SnapshotResponse, VoteResponse};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{LogId, StoredMembership, TypeConfig, Vote};

/// The response to entries or a heartbeat.
pub(crate) type AppendAnswer = Result<AppendResponse, RemoteError>;
/// The response to a request for a vote.
pub(crate) type VoteAnswer = Result<VoteResponse<TypeConfig>, RemoteError>;
/// The response to a chunk of a snapshot.
pub(crate) type SnapshotAnswer = Result<SnapshotResponse<TypeConfig>, RemoteError>;

/// Asks for a vote.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
}

/// A follower's verdict on a leader's entries.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// It has all of them.
    Success,
    /// It has them up to this one.
    PartialSuccess(Option<LogId>),
    /// It lacks the entry before them.
    Conflict,
    /// It has voted for a later leader.
    HigherVote(Vote),
}

impl AppendResponse {
    /// Encodes the local Raft's result. openraft accepts all entries of a message, or none.
    pub(crate) fn of(result: &AppendResult<TypeConfig>) -> AppendResponse {
        match result {
            Ok(_) => AppendResponse::Success,
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(*vote),
        }
    }

    /// Decodes the response to the entries after `prev` up to `last`. Returns `None` for a conflict with the start of the log,
    /// which is impossible.
    pub(super) fn into_result(
        self,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            AppendResponse::Success => Ok(last),
            AppendResponse::PartialSuccess(accepted) => Ok(accepted),
            AppendResponse::Conflict => Err(AppendError::Conflict { log_id: prev?, hint: None }),
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A part of a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    pub(crate) vote: Vote,
    pub(super) meta: ChunkMeta,
    pub(super) offset: usize,
    pub(super) data: Vec<u8>,
    pub(super) done: bool,
}

/// Describes the snapshot to which a chunk belongs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ChunkMeta {
    pub(super) last_log_id: Option<LogId>,
    pub(super) last_membership: StoredMembership,
    pub(super) snapshot_id: String,
}

/// A position in a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(super) id: String,
    pub(super) offset: usize,
}

/// The reason why a member's Raft has not served a call.
#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum RemoteError {
    #[error(transparent)]
    #[serde(rename = "APIError")]
    Refused(Refusal),
    #[error(transparent)]
    Fatal(Stop),
}

/// The reason why a running Raft has refused a call.
#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the member lacks the earlier chunks of the snapshot")]
    SnapshotMismatch { expect: Segment, got: Segment },
}

/// The reason why a member's Raft has stopped.
#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Stop {
    /// The details serve only for logs.
    #[error("the member's store has failed: {0}")]
    StorageError(Value),
    #[error("the member's Raft has panicked")]
    Panicked,
    #[error("the member's Raft has stopped")]
    Stopped,
}

impl From<Fatal<TypeConfig>> for RemoteError {
    fn from(fatal: Fatal<TypeConfig>) -> RemoteError {
        RemoteError::Fatal(match fatal {
            Fatal::StorageError(error) => {
                let cause = json!({
                    "typ": null, "msg": error.to_string(), "source": null, "context": [], "backtrace": null,
                });
                let source = json!({"subject": "Store", "verb": "Write", "source": cause, "backtrace": null});
                Stop::StorageError(json!({"IO": {"source": source}}))
            }
            Fatal::Panicked => Stop::Panicked,
            Fatal::Stopped => Stop::Stopped,
        })
    }
}

impl From<RaftError<TypeConfig>> for RemoteError {
    fn from(error: RaftError<TypeConfig>) -> RemoteError {
        let RaftError::Fatal(fatal) = error;
        fatal.into()
    }
}

#[cfg(test)]
mod tests;
