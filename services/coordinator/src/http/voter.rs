//! Whether the group can count on this coordinator when another one stops. The request is never forwarded.

use axum::extract::State;
use plinth_api::ErrorCode;
use plinth_api::coordinator::Voter;
use plinth_service::{Answer, Failure, Json};
use plinth_system_config::Recorded;

use super::Shared;
use crate::config::QUORUM_PATIENCE;

/// `GET /v1/voter`.
pub(super) async fn voter(State(node): State<Shared>) -> Answer<Voter> {
    let refuse = |reason: &str| Err(Failure::new(ErrorCode::NotReady, reason));
    let is_joining = node.founder.is_joining().await;
    let group = node.consensus.active().filter(|_| node.startup.is_decided() && !is_joining);
    let Some(group) = group else { return refuse("it has not joined the group yet") };

    // In a joint phase, the group still depends on the identity that this coordinator had before it lost its disk.
    let seats = group.seats();
    let voters = seats.stable_voters().unwrap_or_default();
    if !voters.iter().any(|seat| seat.raft_id == group.raft_id) {
        return refuse("the membership is changing");
    }

    // For its first moments, a restarted Raft names the leader on its disk without having heard from it.
    if group.since.elapsed() <= QUORUM_PATIENCE || node.consensus.route(false).is_err() {
        return refuse("it has no steady contact with a leader");
    }

    let stamp = group.state().recorded.as_ref().map(Recorded::stamp).unwrap_or_default();
    Ok(Json(Voter { group: group.id, stamp }))
}
