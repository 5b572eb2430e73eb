//! An operator's choice of the leader.

use axum::extract::State;
use plinth_api::coordinator::{LeaderMove, MOVE_LEADER, MoveLeader};
use plinth_service::Json;

use super::{Forwarded, Served, Shared, served};
use crate::consensus::Route;
use crate::handover::move_leadership;

/// `PUT /v1/leader`.
pub(super) async fn move_leader(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    Json(request): Json<MoveLeader>,
) -> Served<LeaderMove> {
    match node.consensus.route(forwarded)? {
        Route::Local(group) => {
            let progress = move_leadership(&node, &group, &request.node).await?;
            Ok(served(node.env.context.service(), progress))
        }
        Route::Remote(leader) => {
            let progress = node.consensus.forward(&leader, &MOVE_LEADER, &request).await?;
            Ok(served(&leader.service, progress))
        }
    }
}
