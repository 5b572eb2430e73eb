//! Raft's messages.

use plinth_api::ErrorCode;
use plinth_api::foreman::Echo;
use plinth_service::{Answer, Failure, Json};
use plinth_types::GroupId;
use tokio::time::timeout;

use super::Shared;
use crate::config::ADMISSION_PATIENCE;
use crate::consensus::Group;
use crate::founding::find_duplicate;
use crate::handover::hears_other_nodes;
use crate::node::Node;
use crate::raft::{
    self, AppendAnswer, AppendMessage, AppendResponse, CallBackAnswer, CallBackMessage,
    PreVoteAnswer, PreVoteMessage, ProgressAnswer, ProgressMessage, ProgressQuery, SnapshotAnswer,
    SnapshotMessage, SurveyAnswer, SurveyMessage, VoteAnswer, VoteMessage, Voters, grants_pre_vote,
};

/// The group that a message is for, under the identity that it is for. Another one is refused.
fn group_of(node: &Node, id: GroupId, to: u64) -> Result<Group, Failure> {
    node.consensus.active().filter(|group| group.id == id && group.raft_id == to).ok_or_else(|| {
        let detail = format!("this coordinator is not member {to} of the group {id}");
        Failure::new(ErrorCode::WrongGroup, detail)
    })
}

/// The same, once this coordinator takes part. It may have been started a moment ago, and be asking the others.
async fn member_of(node: &Node, id: GroupId, to: u64) -> Result<Group, Failure> {
    let group = group_of(node, id, to)?;
    match timeout(ADMISSION_PATIENCE, group.admission.decided()).await {
        Ok(true) => Ok(group),
        Ok(false) | Err(_) => {
            let detail = "this coordinator does not participate until its peers have confirmed that its disk is current";
            Err(Failure::new(ErrorCode::NotReady, detail))
        }
    }
}

/// `POST /v1/raft/append`.
pub(super) async fn append(node: Shared, request: AppendMessage) -> Answer<AppendAnswer> {
    if let Some(shown) = &request.shown {
        // A leader has everything that was ever agreed upon, and says what it knows of this member.
        group_of(&node, request.group_id, request.to)?.admission.decide([shown]);
    }
    let group = member_of(&node, request.group_id, request.to).await?;
    group.progress.note_leader(&request.message);
    let _receiving = group.contact.receiving();
    let answer = group.raft.append_entries(request.message).await;
    let answer = answer.map(|result| AppendResponse::of(&result)).map_err(Into::into);
    // A deposed leader must not hold off an election.
    if !matches!(answer, Ok(AppendResponse::HigherVote(_))) {
        group.contact.renew();
    }
    Ok(Json(answer))
}

/// `POST /v1/raft/pre_vote`.
pub(super) async fn pre_vote(node: Shared, request: PreVoteMessage) -> Answer<PreVoteAnswer> {
    let group = member_of(&node, request.group_id, request.to).await?;
    let granted = grants_pre_vote(&group.raft, &group.contact, &request.message).await;
    Ok(Json(PreVoteAnswer { granted }))
}

/// `POST /v1/raft/transfer`.
pub(super) async fn transfer(node: Shared, request: PreVoteMessage) -> Answer<PreVoteAnswer> {
    let group = member_of(&node, request.group_id, request.to).await?;

    // A shorter log would lose the election. A longer one shows that the request is late: each new leader appends an entry.
    let has_same_log = group.raft.data_metrics().borrow().last_log == request.message.last_log_id;
    let is_fit = node.startup.is_decided() && hears_other_nodes(&node);
    let granted = has_same_log && is_fit && group.raft.trigger().elect(false).await.is_ok();
    Ok(Json(PreVoteAnswer { granted }))
}

/// `POST /v1/raft/call_back`.
pub(super) async fn call_back(node: Shared, request: CallBackMessage) -> Answer<CallBackAnswer> {
    let group = group_of(&node, request.group_id, request.to)?;
    let voters = Voters::new(&group.raft, &group.network);
    Ok(Json(voters.call_back(request.message.caller).await))
}

/// `POST /v1/raft/echo`.
pub(super) async fn member_echo(Json(request): Json<Echo>) -> Json<Echo> {
    Json(request)
}

/// `POST /v1/raft/survey`.
pub(super) async fn survey(node: Shared, request: SurveyMessage) -> Answer<SurveyAnswer> {
    let group = group_of(&node, request.group_id, request.to)?;
    let connected = Voters::new(&group.raft, &group.network).count_connected().await;
    Ok(Json(SurveyAnswer { connected }))
}

/// `POST /v1/raft/vote`.
pub(super) async fn vote(node: Shared, request: VoteMessage) -> Answer<VoteAnswer> {
    crate::faults::on_vote_request(node.env.context.runtime())?;
    let group = member_of(&node, request.group_id, request.to).await?;
    let candidate = request.message.vote.leader_id;
    group.progress.note_vote(candidate.node_id, candidate);
    let _receiving = group.contact.receiving();
    let answer = raft::vote(&group.raft, request.message).await;
    if answer.as_ref().is_ok_and(|answer| answer.vote_granted) {
        group.contact.renew();
    }
    Ok(Json(answer))
}

/// `POST /v1/raft/snapshot`.
pub(super) async fn snapshot(node: Shared, request: SnapshotMessage) -> Answer<SnapshotAnswer> {
    let group = member_of(&node, request.group_id, request.to).await?;
    let (vote, _receiving) = (request.message.vote, group.contact.receiving());
    let answer = group.incoming_snapshot.receive(&group.raft, request.message).await;
    if answer.as_ref().is_ok_and(|answer| answer.vote == vote) {
        group.contact.renew();
    }
    Ok(Json(answer))
}

/// `POST /v1/raft/progress`.
pub(super) async fn member_progress(
    node: Shared,
    request: ProgressMessage,
) -> Answer<ProgressAnswer> {
    let group = group_of(&node, request.group_id, request.to)?;
    let ProgressQuery { service, raft_id, pid } = request.message;
    let shown = group.progress.of(raft_id);
    Ok(Json(ProgressAnswer {
        shown,
        second: find_duplicate(&node.env, &group, &service, &pid).await,
    }))
}
