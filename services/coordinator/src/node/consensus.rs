//! Finds the leader, and reads and writes the replicated state through it.

use std::sync::Arc;

use openraft::error::{ClientWriteError, RaftError};
use plinth_api::{Endpoint, ErrorCode, Target};
use plinth_service::Failure;
use plinth_types::ServiceRef;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::Node;
use crate::config::{FORWARD_LIMIT, READ_LIMIT, WRITE_LIMIT};
use crate::group::Group;
use crate::state::{Applied, ClusterState, Command, Refusal};

/// Where a request is served that needs the leader.
pub(crate) enum Place {
    /// Here.
    Here(Group),
    /// There.
    There(Leader),
}

/// Another coordinator that leads.
#[derive(Clone, Debug)]
pub(crate) struct Leader {
    /// Which service.
    pub(crate) service: ServiceRef,
    /// Where it answers.
    pub(crate) target: Target,
}

impl Node {
    /// Where a request is served that needs the leader. One that a coordinator has passed on is
    /// never passed on again.
    ///
    /// # Errors
    /// `no_quorum`, at once.
    pub(crate) fn place(&self, passed_on: bool) -> Result<Place, Failure> {
        let group = self.active().ok_or_else(|| {
            let waiting = self.bootstrap.borrow().waiting_for.clone();
            let why = waiting.unwrap_or_else(|| "the bootstrap is under way".to_owned());
            no_quorum(format!("the coordinators' group is not founded or joined yet: {why}"))
        })?;
        if group.is_leading() {
            if group.is_deserted() {
                return Err(no_quorum("no majority of the coordinators answers the leader"));
            }
            return Ok(Place::Here(group));
        }
        let leader = group.leader().filter(|leader| *leader != group.raft_id && !passed_on);
        let leader = leader.and_then(|leader| {
            let member = group.members().into_iter().find(|member| member.raft_id == leader)?;
            Some(Leader { target: Target::address(&member.address), service: member.service })
        });
        leader
            .map(Place::There)
            .ok_or_else(|| no_quorum("the coordinators have no leader now: try again"))
    }

    /// Passes a request on.
    ///
    /// # Errors
    /// What the leader answers, or that it does not.
    pub(crate) async fn pass_on<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        leader: &Leader,
        endpoint: &Endpoint<Req, Resp>,
        request: &Req,
    ) -> Result<Resp, Failure> {
        let peers = self.context.peers();
        Ok(peers.call(&leader.target, endpoint, request, None, FORWARD_LIMIT).await?)
    }

    /// The state, read linearizably. The leader only.
    ///
    /// # Errors
    /// `no_quorum`.
    pub(crate) async fn read(&self, group: &Group) -> Result<Arc<ClusterState>, Failure> {
        let confirm = async {
            // openraft has a leader that was started again go on in its term. What it knows to be
            // committed may then be less than what it has answered from, and it enters nothing that
            // would tell, as a leader that was elected does.
            let mark = async || group.raft.client_write(Command::mark()).await.map(drop);
            group.caught_up.get_or_try_init(mark).await.map_err(|error| error.to_string())?;
            group.raft.ensure_linearizable().await.map_err(|error| error.to_string())
        };
        match timeout(READ_LIMIT, confirm).await {
            Ok(Ok(_)) => Ok(group.state()),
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
    pub(crate) async fn write(&self, group: &Group, command: Command) -> Result<Applied, Failure> {
        match self.submit(group, command).await? {
            Applied::Refused(refusal) => Err(refused(&refusal)),
            applied => Ok(applied),
        }
    }

    /// The same; what the state refuses is an answer.
    ///
    /// # Errors
    /// Its fate is not known.
    pub(crate) async fn submit(&self, group: &Group, command: Command) -> Result<Applied, Failure> {
        let unknown = |detail: String| Failure::new(ErrorCode::DeadlineExceeded, detail);
        match timeout(WRITE_LIMIT, group.raft.client_write(command)).await {
            Ok(Ok(answer)) => Ok(answer.data),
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
