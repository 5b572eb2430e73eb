//! Raft's messages over HTTP. Each names the founding of its group and the identity that it is meant
//! for, and others are refused: at the address of a member that has lost its votes a newcomer may
//! answer, which must never vote in its name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::OptionalSend;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteResponse,
};
use parking_lot::{Mutex, MutexGuard};
use plinth_api::foreman::Echo;
use plinth_api::{CallError, Endpoint, ErrorCode, Nothing, Target, TransportError};
use plinth_service::Peers;
use plinth_types::{GroupId, Pid, ServiceRef};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::snapshots::chunks;
use super::wire::{
    AppendAnswer, RemoteError, SnapshotAnswer, SnapshotChunk, VoteAnswer, VoteRequest,
};
use super::{Admission, LogId, Member, Progress, ProgressTable, Snapshot, TypeConfig, Vote};
use crate::config::{RAFT_CALL_LIMIT, RAFT_TRANSFER_LIMIT};
use crate::contacts::Contacts;

/// A message within a group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Grouped<T> {
    /// The founding of the group.
    pub(crate) group_id: GroupId,
    /// The identity that it is meant for.
    pub(crate) to: u64,
    /// What that one has shown to have, as the sender knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) shown: Option<Progress>,
    /// The message.
    pub(crate) message: T,
}

/// Asks to append entries; without any, a heartbeat.
pub(crate) type AppendMessage = Grouped<AppendEntriesRequest<TypeConfig>>;
/// Asks for a vote.
pub(crate) type VoteMessage = Grouped<VoteRequest>;
/// Asks whether the receiver would vote for the sender.
pub(crate) type PreVoteMessage = Grouped<PreVoteRequest>;
/// A piece of a snapshot.
pub(crate) type SnapshotMessage = Grouped<SnapshotChunk>;

/// Describes a member that wants to stand for election.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PreVoteRequest {
    /// The last entry of the sender's log.
    pub(crate) last_log_id: Option<LogId>,
}

/// The response to a pre-vote.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PreVoteAnswer {
    /// True if the receiver would vote for the sender.
    pub(crate) granted: bool,
}

/// Asks the receiver to call the sender.
pub(crate) type CallBackMessage = Grouped<CallBackRequest>;

/// Names the member that wants to be called.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CallBackRequest {
    /// The sender's Raft id.
    pub(crate) caller: u64,
}

/// The result of calling a member back.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub(crate) enum CallBackAnswer {
    /// The caller has responded.
    Reached,
    /// The caller has not responded, but enough other voters have to elect the receiver.
    ReachedOnlyOthers,
    /// Neither the caller nor a majority has responded.
    ReachedNoMajority,
}

/// Asks the receiver with how many voters it is connected.
pub(crate) type SurveyMessage = Grouped<Nothing>;

/// The response to a survey.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SurveyAnswer {
    /// The number of other voters that the receiver can call, and that can call it.
    pub(crate) connected: usize,
}

/// Asks what a member has shown, before that one takes part again.
pub(crate) type ProgressMessage = Grouped<ProgressQuery>;

/// The member that asks what it has shown.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ProgressQuery {
    /// Which service.
    pub(crate) service: ServiceRef,
    /// Its identity.
    pub(crate) raft_id: u64,
    /// Its process.
    pub(crate) pid: Pid,
}

/// What a member knows of another one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ProgressAnswer {
    /// What it has shown.
    #[serde(default)]
    pub(crate) shown: Option<Progress>,
    /// Another living process under its name.
    #[serde(default)]
    pub(crate) second: Option<Pid>,
}

/// `POST /v1/raft/progress`.
pub(crate) const PROGRESS: Endpoint<ProgressMessage, ProgressAnswer> =
    Endpoint::post("/v1/raft/progress");
/// `POST /v1/raft/append`.
pub(crate) const APPEND: Endpoint<AppendMessage, AppendAnswer> = Endpoint::post("/v1/raft/append");
/// `POST /v1/raft/vote`.
pub(crate) const VOTE: Endpoint<VoteMessage, VoteAnswer> = Endpoint::post("/v1/raft/vote");
/// `POST /v1/raft/pre_vote`.
pub(crate) const PRE_VOTE: Endpoint<PreVoteMessage, PreVoteAnswer> =
    Endpoint::post("/v1/raft/pre_vote");
/// `POST /v1/raft/transfer`.
pub(crate) const TRANSFER: Endpoint<PreVoteMessage, PreVoteAnswer> =
    Endpoint::post("/v1/raft/transfer");
/// `POST /v1/raft/call_back`.
pub(crate) const CALL_BACK: Endpoint<CallBackMessage, CallBackAnswer> =
    Endpoint::post("/v1/raft/call_back");
/// `POST /v1/raft/survey`.
pub(crate) const SURVEY: Endpoint<SurveyMessage, SurveyAnswer> = Endpoint::post("/v1/raft/survey");
/// `POST /v1/raft/snapshot`.
pub(crate) const SNAPSHOT: Endpoint<SnapshotMessage, SnapshotAnswer> =
    Endpoint::post("/v1/raft/snapshot");

/// `POST /v1/raft/echo`.
pub(crate) const ECHO: Endpoint<Echo, Echo> = Endpoint::post("/v1/raft/echo");

/// The size of a call back and of its response. A director's calls need more than one packet too.
const ECHO_BYTES: usize = 2 << 10;

/// How long openraft waits before it tries a member again that could not be reached.
const RETRY: Duration = Duration::from_millis(100);

/// Makes connections within a group.
#[derive(Clone)]
pub(crate) struct Network {
    peers: Peers,
    contacts: Contacts,
    group_id: GroupId,
    own: u64,
    /// What the members have shown to have.
    progress: ProgressTable,
    /// Whether this member takes part.
    admission: Admission,
    /// When each member last responded to this one.
    responses: Arc<Mutex<BTreeMap<u64, Instant>>>,
    /// The members that did not respond to their last heartbeat or entries. A connection cannot keep this, because openraft
    /// sends heartbeats and entries over different ones.
    silent: Arc<Mutex<BTreeSet<u64>>>,
}

impl Network {
    /// Connections of the member `own` of a group.
    #[must_use]
    pub(crate) fn new(
        peers: Peers,
        contacts: Contacts,
        (group_id, own): (GroupId, u64),
        progress: ProgressTable,
        admission: Admission,
    ) -> Network {
        let (responses, silent) = (Arc::default(), Arc::default());
        Network { peers, contacts, group_id, own, progress, admission, responses, silent }
    }

    /// Records whether a member is silent. Returns true if that has changed.
    fn set_silent(&self, member: u64, is_silent: bool) -> bool {
        let mut silent = self.silent.lock();
        if is_silent { silent.insert(member) } else { silent.remove(&member) }
    }

    fn responses(&self) -> MutexGuard<'_, BTreeMap<u64, Instant>> {
        self.responses.lock()
    }

    /// Returns true if a member has responded to this one lately. Only a leader calls the others regularly.
    #[must_use]
    pub(crate) fn has_responded(&self, member: u64, within: Duration) -> bool {
        self.responses().get(&member).is_some_and(|at| at.elapsed() <= within)
    }

    /// Returns a handle for calls to one member.
    #[must_use]
    pub(crate) fn connect(&self, target: u64, member: &Member) -> Connection {
        Connection { network: self.clone(), target, member: member.clone() }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, member: &Member) -> Connection {
        self.connect(target, member)
    }
}

/// The way to one member.
pub(crate) struct Connection {
    network: Network,
    target: u64,
    member: Member,
}

impl Connection {
    /// Where it may answer, the likeliest first: where it has answered before, and where Raft's membership
    /// says. A coordinator that has moved tells the group itself, once that has a leader; where all have
    /// moved at once, it would never have one. A message for another identity is refused wherever it
    /// comes to.
    fn addresses(&self) -> Vec<String> {
        let mut all = self.network.contacts.of(self.member.service.as_ref());
        if !all.contains(&self.member.address) {
            all.push(self.member.address.clone());
        }
        all
    }

    /// Notes what has become of a call.
    fn note<T>(&self, address: &str, several: bool, answer: &Result<T, CallError>) {
        let Some(service) = self.member.service.as_ref().filter(|_| several) else { return };
        match answer {
            Ok(_) => self.network.contacts.found(service, address),
            Err(_) => self.network.contacts.lost(service, address),
        }
    }

    /// Makes a call that the member's Raft serves, and records the time of its response.
    async fn call<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        endpoint: &Endpoint<Req, Resp>,
        message: &Req,
        limit: Duration,
    ) -> Result<Resp, CallError> {
        let response = self.call_process(endpoint, message, limit).await?;
        self.network.responses().insert(self.target, Instant::now());
        Ok(response)
    }

    /// Calls it where it answers. What never came to it may be sent elsewhere.
    async fn call_process<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        endpoint: &Endpoint<Req, Resp>,
        message: &Req,
        limit: Duration,
    ) -> Result<Resp, CallError> {
        let addresses = self.addresses();
        let (peers, several) = (&self.network.peers, addresses.len() > 1);
        let mut left = addresses.len();
        for address in &addresses {
            let answer =
                peers.call(&Target::address(address), endpoint, message, None, limit).await;
            self.note(address, several, &answer);
            left -= 1;
            let is_elsewhere = match &answer {
                Err(CallError::Transport(TransportError::Connect { .. })) => true,
                Err(CallError::Problem(problem)) => problem.code == ErrorCode::WrongGroup,
                _ => false,
            };
            if !is_elsewhere || left == 0 {
                return answer;
            }
        }
        Err(CallError::Request("it has no address".to_owned()))
    }

    /// Returns whether the member would vote for this one. Silence counts as a refusal.
    pub(crate) async fn pre_vote(&self, message: PreVoteRequest) -> bool {
        let message =
            Grouped { group_id: self.network.group_id, to: self.target, shown: None, message };
        self.call(&PRE_VOTE, &message, RAFT_CALL_LIMIT).await.is_ok_and(|answer| answer.granted)
    }

    /// Asks the member to succeed this leader, whose log the message describes. Returns true if it stands for election.
    pub(crate) async fn transfer(&self, message: PreVoteRequest) -> bool {
        let message =
            Grouped { group_id: self.network.group_id, to: self.target, shown: None, message };
        self.call(&TRANSFER, &message, RAFT_CALL_LIMIT).await.is_ok_and(|answer| answer.granted)
    }

    /// Asks the member to call this one. Returns `None` if it is silent or refuses.
    pub(super) async fn ask_to_call_back(&self, limit: Duration) -> Option<CallBackAnswer> {
        let message = CallBackRequest { caller: self.network.own };
        let message =
            Grouped { group_id: self.network.group_id, to: self.target, shown: None, message };
        self.call_process(&CALL_BACK, &message, limit).await.ok()
    }

    /// Returns with how many voters the member is connected, or `None` if it is silent or refuses.
    pub(super) async fn survey(&self, limit: Duration) -> Option<usize> {
        let group_id = self.network.group_id;
        let message = Grouped { group_id, to: self.target, shown: None, message: Nothing {} };
        Some(self.call_process(&SURVEY, &message, limit).await.ok()?.connected)
    }

    /// Returns true if the member takes part in elections, however it would vote now.
    pub(super) async fn can_vote(&self) -> bool {
        let message = PreVoteRequest { last_log_id: None };
        let message =
            Grouped { group_id: self.network.group_id, to: self.target, shown: None, message };
        self.call(&PRE_VOTE, &message, RAFT_CALL_LIMIT).await.is_ok()
    }

    /// Returns true if any response comes from the member. Even a refusal shows that the network works.
    pub(super) async fn responds(&self) -> bool {
        let request = Echo { padding: " ".repeat(ECHO_BYTES) };
        let response = self.call_process(&ECHO, &request, RAFT_CALL_LIMIT).await;
        matches!(response, Ok(_) | Err(CallError::Problem(_)))
    }

    /// Makes one of openraft's calls, once this member may take part.
    async fn send<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        endpoint: &Endpoint<Grouped<Req>, Resp>,
        message: Req,
        action: RPCTypes,
        limit: Duration,
    ) -> Result<Resp, RPCError<TypeConfig>> {
        let began = Instant::now();
        let timeout_error = || {
            let (id, target) = (self.network.own, self.target);
            RPCError::Timeout(Timeout { action, id, target, timeout: limit })
        };
        if !timeout(limit, self.network.admission.decided()).await.unwrap_or(false) {
            return Err(timeout_error());
        }
        let limit = limit.saturating_sub(began.elapsed());
        let shown = self.network.progress.of(self.target);
        let (group_id, to) = (self.network.group_id, self.target);
        let message = Grouped { group_id, to, shown, message };
        match self.call(endpoint, &message, limit).await {
            Ok(answer) => Ok(answer),
            Err(CallError::Transport(TransportError::Timeout { .. })) => Err(timeout_error()),
            Err(error @ (CallError::Transport(_) | CallError::Problem(_))) => {
                Err(RPCError::Unreachable(Unreachable::new(&error)))
            }
            Err(error) => Err(RPCError::Network(NetworkError::new(&error))),
        }
    }

    /// Logs when the member falls silent or responds again. openraft retries for as long as the silence lasts.
    fn note_silence(&self, error: Option<&RPCError<TypeConfig>>) {
        if !self.network.set_silent(self.target, error.is_some()) {
            return;
        }
        let (raft_id, address) = (self.target, &self.member.address);
        if let Some(error) = error {
            tracing::warn!(raft_id, address, %error, "a coordinator does not answer its leader");
        } else {
            tracing::info!(raft_id, address, "a coordinator answers again");
        }
    }

    /// Sends a snapshot's chunks in order. After a failure, openraft starts again with the first.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: &Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut response = SnapshotResponse::new(vote);
        for chunk in chunks(vote, snapshot) {
            response = self
                .send(&SNAPSHOT, chunk, RPCTypes::InstallSnapshot, RAFT_TRANSFER_LIMIT)
                .await??;
            if response.vote > vote {
                break;
            }
        }
        Ok(response)
    }
}

/// openraft pauses before it calls an unreachable member again.
impl From<RemoteError> for RPCError<TypeConfig> {
    fn from(error: RemoteError) -> RPCError<TypeConfig> {
        Unreachable::new(&error).into()
    }
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        message: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let (vote, prev, last) = (message.vote, message.prev_log_id, message.last_log_id());
        let limit = if message.entries.is_empty() { RAFT_CALL_LIMIT } else { RAFT_TRANSFER_LIMIT };

        // Calls overlap, so what the member acknowledges after this one has left proves nothing about its response.
        let progress = &self.network.progress;
        let is_conflict_a_loss = progress.has_lost(self.target, &vote, prev);
        let answer = self.send(&APPEND, message, RPCTypes::AppendEntries, limit).await;
        self.note_silence(answer.as_ref().err());

        let Some(result) = answer??.into_result(prev, last) else {
            return Err(Unreachable::from_string("the member refuses the start of the log").into());
        };
        match &result {
            Ok(accepted) => progress.note(self.target, vote.leader_id, *accepted),
            Err(AppendError::Conflict { .. }) if is_conflict_a_loss => {
                // Raft can't go on with such a member. One of this release would have asked before it took part.
                tracing::error!(member = %self.member, "the member has lost entries that it had acknowledged: its disk was put back to an earlier time. Remove its directory, and it joins anew");
                return Err(Unreachable::from_string("the member has lost entries").into());
            }
            Err(_) => {}
        }
        Ok(result)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            response = self.send_snapshot(vote, &snapshot) => Ok(response?),
        }
    }

    async fn vote(
        &mut self,
        request: openraft::raft::VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let message = VoteRequest { vote: request.vote, last_log_id: request.last_log_id };
        let answer = self.send(&VOTE, message, RPCTypes::Vote, RAFT_CALL_LIMIT).await??;
        self.network.progress.note_vote(self.target, answer.vote.leader_id);
        Ok(answer)
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY)))
    }
}
