//! Raft: openraft on our store, our network, our clock, tasks and randomness.

mod call_back;
mod config;
mod election;
mod leader_id;
mod log;
mod machine;
mod network;
mod progress;
mod snapshots;
mod wire;
mod world;

#[cfg(test)]
mod tests;

use std::fmt;

use openraft::type_config::alias;
use plinth_store::{Batch, Table};
use plinth_types::ServiceRef;
use serde::{Deserialize, Serialize};

pub(crate) use call_back::Voters;
pub(crate) use config::config;
pub(crate) use election::{ElectionTimer, LeaderContact, grants_pre_vote, quorum_silence, vote};
use leader_id::LeaderId;
pub(crate) use log::LogStore;
pub(crate) use machine::{Machine, peek, voters};
pub(crate) use network::{
    APPEND, AppendMessage, CALL_BACK, CallBackAnswer, CallBackMessage, ECHO, Grouped, Network,
    PRE_VOTE, PROGRESS, PreVoteAnswer, PreVoteMessage, PreVoteRequest, ProgressAnswer,
    ProgressMessage, ProgressQuery, SNAPSHOT, SURVEY, SnapshotMessage, SurveyAnswer, SurveyMessage,
    TRANSFER, VOTE, VoteMessage,
};
pub(crate) use progress::{Admission, Progress, ProgressTable, StoredProgress, Trust};
pub(crate) use snapshots::IncomingSnapshot;
pub(crate) use wire::{AppendAnswer, AppendResponse, SnapshotAnswer, VoteAnswer};
pub(crate) use world::{World, with_random};

use crate::state::{Applied, Command};

/// The table of log entries, by index.
pub(crate) const LOG_TABLE: Table = "raft_log";
/// The table of everything else that Raft keeps.
pub(crate) const META_TABLE: Table = "raft_meta";

pub(crate) const VOTE_KEY: &[u8] = b"vote";
pub(crate) const COMMITTED_KEY: &[u8] = b"committed";
pub(crate) const PURGED_KEY: &[u8] = b"purged";
pub(crate) const SNAPSHOT_KEY: &[u8] = b"snapshot";

/// Adds the removal of all that Raft keeps to a batch.
pub(crate) fn erase(batch: &mut Batch) {
    batch.delete_range(LOG_TABLE, &[][..], &[0xff; 9][..]);
    for key in [VOTE_KEY, COMMITTED_KEY, PURGED_KEY, SNAPSHOT_KEY] {
        batch.delete(META_TABLE, key);
    }
}

/// A member of the group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    /// Which service; never absent in a group of ours (openraft asks for a default).
    pub(crate) service: Option<ServiceRef>,
    /// `host:port`.
    pub(crate) address: String,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.service {
            Some(service) => write!(f, "{service} at {}", self.address),
            None => f.write_str(&self.address),
        }
    }
}

/// openraft shows entries in its logs, which must not contain the users' credentials.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("command")
    }
}

openraft::declare_raft_types!(
    /// What our Raft is made of.
    pub(crate) TypeConfig:
        D = Command,
        R = Applied,
        NodeId = u64,
        Node = Member,
        LeaderId = LeaderId,
        AsyncRuntime = World,
);

/// Our Raft.
pub(crate) type Raft = openraft::Raft<TypeConfig, Machine>;
/// A member's role, vote and membership.
pub(crate) type ServerMetrics = openraft::metrics::RaftServerMetrics<TypeConfig>;

type Entry = alias::EntryOf<TypeConfig>;
type LogId = alias::LogIdOf<TypeConfig>;
type Snapshot = alias::SnapshotOf<TypeConfig, Vec<u8>>;
type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
type Vote = alias::VoteOf<TypeConfig>;
