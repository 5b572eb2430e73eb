//! A handle to one run of Raft: its leader and members, and reads and writes of the replicated state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use openraft::{ReadPolicy, ServerState};
use plinth_api::ErrorCode;
use plinth_api::coordinator::{Founding, FoundingMember};
use plinth_service::Failure;
use plinth_types::{GroupId, NodeId, ServiceRef};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::cuts::Cuts;
use super::seats::{Seat, Seats};
use crate::config::{QUORUM_PATIENCE, READ_LIMIT, WRITE_LIMIT, WRITE_RETRY};
use crate::raft::{
    Admission, IncomingSnapshot, LeaderContact, Member, Network, PreVoteRequest, ProgressTable,
    Raft, ServerMetrics, quorum_silence,
};
use crate::state::{Applied, ClusterState, Command, Refusal};

/// The group in which this coordinator runs Raft. A clone refers to the same run.
#[derive(Clone)]
pub(crate) struct Group {
    /// The random id that the founding chose.
    pub(crate) id: GroupId,
    /// This coordinator's id in Raft.
    pub(crate) raft_id: u64,
    pub(crate) raft: Raft,
    pub(crate) network: Arc<Network>,
    /// The replicated state, as applied locally.
    pub(crate) states: watch::Receiver<Arc<ClusterState>>,
    /// `None` if this coordinator joined after the founding.
    pub(crate) founding: Option<Arc<Founding>>,
    /// The start of this run.
    pub(crate) since: Instant,
    /// The votes and entries that each member has acknowledged.
    pub(crate) progress: ProgressTable,
    /// The result of the rollback check.
    pub(crate) admission: Admission,
    /// The time since the leader's last message.
    pub(crate) contact: LeaderContact,
    pub(crate) incoming_snapshot: IncomingSnapshot,
    /// See [`Group::metrics`].
    pub(super) role: watch::Receiver<ServerMetrics>,
    /// The last term in which an operator has chosen this coordinator as the leader; 0 if there is none.
    pub(super) chosen_term: Arc<AtomicU64>,
    /// The nodes that are partly cut off. Only a leader keeps this current.
    pub(crate) cuts: watch::Sender<Cuts>,
}

impl Group {
    /// Returns the locally applied state, which may be stale.
    #[must_use]
    pub(crate) fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.states.borrow())
    }

    /// Subscribes to the role, the leader and the members. A task that is woken here sees the change in this type's methods.
    #[must_use]
    pub(crate) fn metrics(&self) -> watch::Receiver<ServerMetrics> {
        self.role.clone()
    }

    /// Returns true if both handles have the same group, Raft id and start time.
    #[must_use]
    pub(crate) fn is_same_run(&self, other: &Group) -> bool {
        (self.id, self.raft_id, self.since) == (other.id, other.raft_id, other.since)
    }

    /// Returns Raft's effective membership, which may not be committed yet.
    #[must_use]
    pub(crate) fn seats(&self) -> Seats {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        Seats::of(metrics.membership_config.membership())
    }

    /// Returns the voters, ordered by name. During a change, they include both the old and the new ones.
    #[must_use]
    pub(crate) fn members(&self) -> Vec<FoundingMember> {
        let seats = self.seats().all_voters().into_iter();
        seats
            .map(|Seat { service, raft_id, address }| FoundingMember { service, raft_id, address })
            .collect()
    }

    /// Returns this coordinator, and the other voters that have responded to it `within` the last moments.
    #[must_use]
    pub(crate) fn responding(&self, within: Duration) -> Vec<ServiceRef> {
        let responds = |id: u64| id == self.raft_id || self.network.has_responded(id, within);
        let members = self.members().into_iter().filter(|member| responds(member.raft_id));
        members.map(|member| member.service).collect()
    }

    /// Returns the Raft leader's id, unless the leader has been silent for [`QUORUM_PATIENCE`]. A follower without a
    /// majority never stands for election, so Raft itself names the last leader indefinitely.
    #[must_use]
    pub(crate) fn leader(&self) -> Option<u64> {
        let leader = self.raft.server_metrics().borrow().current_leader?;
        (leader == self.raft_id || self.contact.silence() <= QUORUM_PATIENCE).then_some(leader)
    }

    /// Returns true if this coordinator leads, but no majority has responded for [`QUORUM_PATIENCE`]. Raft does not make
    /// such a leader step down.
    #[must_use]
    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.is_leading()
            && quorum_silence(&self.raft).is_some_and(|silence| silence > QUORUM_PATIENCE)
    }

    /// Returns true if this coordinator leads, and a majority has responded within [`QUORUM_PATIENCE`].
    #[must_use]
    pub(crate) fn leads_majority(&self) -> bool {
        self.is_leading()
            && quorum_silence(&self.raft).is_some_and(|silence| silence <= QUORUM_PATIENCE)
    }

    /// Returns true if this coordinator is Raft's leader.
    #[must_use]
    pub(crate) fn is_leading(&self) -> bool {
        // A stopped Raft keeps reporting its last role.
        let is_running = self.raft.metrics().borrow().running_state.is_ok();
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        is_running
            && metrics.state == ServerState::Leader
            && metrics.current_leader == Some(self.raft_id)
    }

    /// Records that an operator wants this coordinator to lead. That holds until the term ends.
    pub(crate) fn mark_chosen(&self) {
        self.chosen_term.store(self.term(), Ordering::Relaxed);
    }

    /// Returns true if an operator has chosen this coordinator as the leader of the current term.
    #[must_use]
    pub(crate) fn is_chosen(&self) -> bool {
        self.chosen_term.load(Ordering::Relaxed) == self.term()
    }

    fn term(&self) -> u64 {
        self.raft.server_metrics().borrow().vote.leader_id.term
    }

    /// Asks a voter that responds, has the whole log and is not on an `unfit` node to stand for election at once (Ongaro's dissertation,
    /// section 3.10). Each attempt asks the next such voter. Returns true if it stands.
    pub(crate) async fn ask_successor(&self, unfit: &BTreeSet<NodeId>, attempt: usize) -> bool {
        let data = self.raft.data_metrics().borrow().clone();
        let replicated = data.replication.unwrap_or_default();
        let mut voters = self.members();
        voters.retain(|voter| {
            !unfit.contains(&voter.service.node)
                && self.network.has_responded(voter.raft_id, QUORUM_PATIENCE)
                && replicated.get(&voter.raft_id) == Some(&data.last_log)
        });

        // The director's node is the last choice.
        let director = self.state().appointed.as_ref().map(|it| it.service.node.clone());
        voters.sort_by_key(|voter| director.as_ref() == Some(&voter.service.node));
        let Some(successor) = voters.get(attempt % voters.len().max(1)) else { return false };

        tracing::info!(successor = %successor.service, "transferring the leadership");
        let member =
            Member { service: Some(successor.service.clone()), address: successor.address.clone() };
        let request = PreVoteRequest { last_log_id: data.last_log };
        self.network.connect(successor.raft_id, &member).transfer(request).await
    }

    /// Reads the state linearizably. Only the leader can.
    ///
    /// # Errors
    /// `no_quorum`.
    pub(crate) async fn read(&self) -> Result<Arc<ClusterState>, Failure> {
        match timeout(READ_LIMIT, self.raft.ensure_linearizable(ReadPolicy::ReadIndex)).await {
            Ok(Ok(_)) => Ok(self.state()),
            Ok(Err(error)) => {
                // openraft's message contains a debug dump of the membership.
                tracing::debug!(%error, "leadership could not be confirmed");
                Err(no_quorum("this coordinator could not confirm its leadership with a majority"))
            }
            Err(_) => Err(no_quorum("no majority of the coordinators answers the leader")),
        }
    }

    /// Commits and applies a command. Only the leader can.
    ///
    /// # Errors
    /// The state refuses the command, or the outcome is unknown.
    pub(crate) async fn write(&self, command: Command) -> Result<Applied, Failure> {
        match self.submit(command).await? {
            Applied::Refused(refusal) => Err(refused(&refusal)),
            applied => Ok(applied),
        }
    }

    /// Like [`Group::write`], but returns a refusal as [`Applied::Refused`].
    ///
    /// # Errors
    /// `deadline_exceeded`: the outcome is unknown.
    pub(crate) async fn submit(&self, command: Command) -> Result<Applied, Failure> {
        let unknown = |detail: String| Failure::new(ErrorCode::DeadlineExceeded, detail);
        let write = async {
            loop {
                // Until a majority has acknowledged it, a leader refuses commands without appending them.
                match self.raft.client_write(command.clone()).await {
                    Err(RaftError::APIError(ClientWriteError::ForwardToLeader(refusal)))
                        if refusal.reason == ForwardReason::LeaseExpired => {}
                    result => return result,
                }
                sleep(WRITE_RETRY).await;
            }
        };

        match timeout(WRITE_LIMIT, write).await {
            Ok(Ok(response)) => Ok(response.data),
            Ok(Err(RaftError::APIError(
                ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_),
            ))) => Err(unknown("the leadership was lost before the majority answered".into())),
            Ok(Err(error)) => Err(unknown(error.to_string())),
            Err(_) => Err(unknown(format!(
                "no majority of the coordinators answered within {} ms",
                WRITE_LIMIT.as_millis()
            ))),
        }
    }
}

pub(crate) fn no_quorum(detail: impl Into<String>) -> Failure {
    Failure::new(ErrorCode::NoQuorum, detail)
}

fn refused(refusal: &Refusal) -> Failure {
    let code = match refusal {
        Refusal::NotFounded => ErrorCode::NotReady,
        Refusal::Founded
        | Refusal::Superseded { .. }
        | Refusal::Changed { .. }
        | Refusal::Ready(_) => ErrorCode::Superseded,
        Refusal::Unfit(_) | Refusal::NoLayout(_) => ErrorCode::InvalidRequest,
    };
    Failure::new(code, refusal.to_string())
}
