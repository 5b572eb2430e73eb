//! What directors read and write.

use axum::extract::State;
use plinth_api::coordinator::{
    COORDINATED_STATE, CoordinatedState, EPOCH_ENDED, EpochEnded, READY, RECORD, ReadyRequest,
    RecordRequest,
};
use plinth_api::node_faults::FaultsReport;
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Failure, Json};

use super::{Forwarded, Served, Shared, served};
use crate::consensus::{Group, Route};
use crate::node::Node;
use crate::state::Command;

/// What the coordinators hold, read linearizably by the leader.
pub(super) async fn read_holding(node: &Node, group: &Group) -> Result<CoordinatedState, Failure> {
    let state = group.read().await?;
    let (Some(cluster), Some(id)) = (state.cluster, state.group) else {
        return Err(Failure::new(ErrorCode::NotReady, "the coordinators' group is being founded"));
    };
    let (coordinators, next_coordinators) = group.seats().coordinators_to_record(&state);
    Ok(CoordinatedState {
        cluster,
        group: id,
        coordinators,
        next_coordinators,
        appointed: state.appointed.clone(),
        recorded: state.recorded.clone(),
        ready: state.ready.clone(),
        version_floor: state.version_floor.max(node.appointer.requested_floor()),
        loss_floor: state.loss_floor,
        unstored_events: state.unstored_events.clone(),
    })
}

/// `GET /v1/holding`.
pub(super) async fn coordinated(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
) -> Served<CoordinatedState> {
    match node.consensus.route(forwarded)? {
        Route::Local(group) => {
            Ok(served(node.env.context.service(), read_holding(&node, &group).await?))
        }
        Route::Remote(leader) => {
            let answer = node.consensus.forward(&leader, &COORDINATED_STATE, &Nothing {}).await?;
            Ok(served(&leader.service, answer))
        }
    }
}

/// `PUT /v1/holding`.
pub(super) async fn record(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    Json(request): Json<RecordRequest>,
) -> Served<Nothing> {
    match node.consensus.route(forwarded)? {
        Route::Local(group) => {
            group.write(group.state().command_for(request)).await?;
            Ok(served(node.env.context.service(), Nothing {}))
        }
        Route::Remote(leader) => {
            let answer = node.consensus.forward(&leader, &RECORD, &request).await?;
            Ok(served(&leader.service, answer))
        }
    }
}

/// `PUT /v1/ready`.
pub(super) async fn ready(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    Json(request): Json<ReadyRequest>,
) -> Served<Nothing> {
    match node.consensus.route(forwarded)? {
        Route::Local(group) => {
            group.write(Command::MarkReady(request)).await?;
            Ok(served(node.env.context.service(), Nothing {}))
        }
        Route::Remote(leader) => {
            let answer = node.consensus.forward(&leader, &READY, &request).await?;
            Ok(served(&leader.service, answer))
        }
    }
}

/// `PUT /v1/farewell`.
pub(super) async fn farewell(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    Json(request): Json<EpochEnded>,
) -> Served<Nothing> {
    if let Some(group) = node.consensus.active() {
        node.appointer.report_exit(&group.state(), &request);
    }

    // The director may be cut off from the leader, so the report is passed on.
    match node.consensus.route(forwarded)? {
        Route::Local(_) => Ok(served(node.env.context.service(), Nothing {})),
        Route::Remote(leader) => {
            let answer = node.consensus.forward(&leader, &EPOCH_ENDED, &request).await?;
            Ok(served(&leader.service, answer))
        }
    }
}

/// `PUT /v1/node_faults`.
pub(super) async fn node_faults(
    State(node): State<Shared>,
    Json(report): Json<FaultsReport>,
) -> Json<Nothing> {
    if node.consensus.active().is_some_and(|group| group.state().epoch == report.epoch) {
        node.appointer.faults().replace(report.epoch, &report.faulty_nodes);
    }
    Json(Nothing {})
}
