//! The group that a coordinator is active in, and what Raft tells of it.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::error::{ClientWriteError, RaftError};
use openraft::metrics::RaftServerMetrics;
use plinth_api::ErrorCode;
use plinth_api::coordinator::{Founding, FoundingMember};
use plinth_service::Failure;
use plinth_types::GroupId;
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, timeout};

use super::seats::{Seat, Seats};
use crate::config::{QUORUM_PATIENCE, READ_LIMIT, WRITE_LIMIT};
use crate::raft::{Admission, LeaderContact, Member, ProgressTable, Raft};
use crate::state::{Applied, ClusterState, Command, Refusal};

/// The group that a coordinator is active in.
#[derive(Clone)]
pub(crate) struct Group {
    /// The founding.
    pub(crate) id: GroupId,
    /// Its identity in Raft.
    pub(crate) raft_id: u64,
    /// Raft itself.
    pub(crate) raft: Raft,
    /// The state as it is applied here.
    pub(crate) states: watch::Receiver<Arc<ClusterState>>,
    /// What it was founded from; none for one that has joined later.
    pub(crate) founding: Option<Arc<Founding>>,
    /// When it became active here.
    pub(crate) since: Instant,
    /// What its members have shown to have.
    pub(crate) progress: ProgressTable,
    /// Whether this one takes part.
    pub(crate) admission: Admission,
    /// The time since the leader's last message.
    pub(crate) contact: LeaderContact,
    /// Set once the state has everything that was answered from before this process was started.
    pub(super) caught_up: Arc<OnceCell<()>>,
}

impl Group {
    /// The state as it is applied here.
    #[must_use]
    pub(crate) fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.states.borrow())
    }

    /// The leader and the members, for tasks that wait for them to change. Raft tells it before the same in
    /// [`openraft::RaftMetrics`]: a task that is woken here and looks there may see what was before, and wait
    /// for ever. So whatever is asked for after such a change is read here too.
    #[must_use]
    pub(crate) fn metrics(&self) -> watch::Receiver<RaftServerMetrics<u64, Member>> {
        self.raft.server_metrics()
    }

    /// Whether this is the same: the group, under the same identity, and the same run of Raft.
    #[must_use]
    pub(crate) fn is_same_run(&self, other: &Group) -> bool {
        (self.id, self.raft_id, self.since) == (other.id, other.raft_id, other.since)
    }

    /// Raft's membership, as it is in effect here.
    #[must_use]
    pub(crate) fn seats(&self) -> Seats {
        let metrics = self.metrics();
        let metrics = metrics.borrow();
        Seats::of(metrics.membership_config.membership())
    }

    /// Its voting members, in the order of their names; during a change those of before and after it.
    #[must_use]
    pub(crate) fn members(&self) -> Vec<FoundingMember> {
        let seats = self.seats().all_voters().into_iter();
        seats
            .map(|Seat { service, raft_id, address }| FoundingMember { service, raft_id, address })
            .collect()
    }

    /// Returns the Raft leader's id, unless the leader has been silent for [`QUORUM_PATIENCE`]. A follower without a
    /// majority never stands for election, so Raft itself names the last leader indefinitely.
    #[must_use]
    pub(crate) fn leader(&self) -> Option<u64> {
        let leader = self.metrics().borrow().current_leader?;
        (leader == self.raft_id || self.contact.silence() <= QUORUM_PATIENCE).then_some(leader)
    }

    /// Whether it leads, and no majority has answered it for a while. Raft lets such a leader lead on, since
    /// another one may only be elsewhere.
    #[must_use]
    pub(crate) fn has_lost_quorum(&self) -> bool {
        let silent = self.raft.metrics().borrow().millis_since_quorum_ack;
        self.is_leading() && silent.is_some_and(|ms| Duration::from_millis(ms) > QUORUM_PATIENCE)
    }

    /// Whether this coordinator leads.
    #[must_use]
    pub(crate) fn is_leading(&self) -> bool {
        // One that has stopped shows for ever what it was last.
        let is_running = self.raft.metrics().borrow().running_state.is_ok();
        let metrics = self.metrics();
        let metrics = metrics.borrow();
        is_running
            && metrics.state == ServerState::Leader
            && metrics.current_leader == Some(self.raft_id)
    }

    /// The state, read linearizably. The leader only.
    ///
    /// # Errors
    /// `no_quorum`.
    pub(crate) async fn read(&self) -> Result<Arc<ClusterState>, Failure> {
        let confirm = async {
            // openraft has a leader that was started again go on in its term. What it knows to be
            // committed may then be less than what it has answered from, and it enters nothing that
            // would tell, as a leader that was elected does.
            let mark = async || self.raft.client_write(Command::mark()).await.map(drop);
            self.caught_up.get_or_try_init(mark).await.map_err(|error| error.to_string())?;
            self.raft.ensure_linearizable().await.map_err(|error| error.to_string())
        };
        match timeout(READ_LIMIT, confirm).await {
            Ok(Ok(_)) => Ok(self.state()),
            Ok(Err(error)) => {
                // openraft's message contains a debug dump of the membership.
                tracing::debug!(error, "leadership could not be confirmed");
                Err(no_quorum("this coordinator could not confirm its leadership with a majority"))
            }
            Err(_) => Err(no_quorum("no majority of the coordinators answers the leader")),
        }
    }

    /// Has a command committed and applied. The leader only.
    ///
    /// # Errors
    /// A refusal of the state, or that its fate is not known.
    pub(crate) async fn write(&self, command: Command) -> Result<Applied, Failure> {
        match self.submit(command).await? {
            Applied::Refused(refusal) => Err(refused(&refusal)),
            applied => Ok(applied),
        }
    }

    /// The same; what the state refuses is an answer.
    ///
    /// # Errors
    /// Its fate is not known.
    pub(crate) async fn submit(&self, command: Command) -> Result<Applied, Failure> {
        let unknown = |detail: String| Failure::new(ErrorCode::DeadlineExceeded, detail);
        match timeout(WRITE_LIMIT, self.raft.client_write(command)).await {
            Ok(Ok(response)) => Ok(response.data),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                Err(unknown("the leadership was lost before the majority answered".into()))
            }
            Ok(Err(error)) => Err(unknown(error.to_string())),
            Err(_) => Err(unknown(format!(
                "no majority of the coordinators answered within {} ms",
                WRITE_LIMIT.as_millis()
            ))),
        }
    }
}

/// A `no_quorum` answer.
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
