//! The role of the cluster, and the promotion and removal of a standby.

use axum::extract::State;
use plinth_api::backup::REFUSALS;
use plinth_api::standby::{ClusterRole, DemoteQuery, DetachQuery, PromoteRequest, StandbyStatus};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Answer, Fails as _, Failure, Json, LED, Query, Routes};
use plinth_standby::StandbyAgent;
use utoipa_axum::routes;

use super::backup::{answer, within_limit};
use crate::parse::NoBody;
use crate::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    let read = &[ErrorCode::TransactionTooOld];
    Routes::new()
        .anyone(routes!(primary).fails(&[ErrorCode::NotReady]))
        .observer(routes!(role).fails(LED).fails(read))
        .administrator(routes!(promote).fails(LED).fails(REFUSALS).fails(read))
        .administrator(routes!(demote).fails(LED).fails(REFUSALS).fails(read))
        .administrator(routes!(detach).fails(LED).fails(REFUSALS).fails(read))
}

async fn agent(gateway: &HttpGateway) -> Result<&StandbyAgent, Failure> {
    gateway.started().await.map(|_| &*gateway.observer.standby)
}

/// Passes like `/readyz`, but only in a primary. A load balancer in front of a primary and its standby uses it.
#[utoipa::path(get, path = "/primary", operation_id = "is_primary", tag = "process", responses((status = 200, body = Nothing)))]
async fn primary(State(gateway): State<HttpGateway>) -> Answer<Nothing> {
    let readiness = &gateway.observer.readiness;
    let result = readiness.serves_as_primary().await.and_then(|()| readiness.other_checks());
    result.map(|()| Json(Nothing {})).map_err(|it| Failure::new(ErrorCode::NotReady, it))
}

/// Returns whether the cluster is a primary or a standby, and how far a standby is behind.
#[utoipa::path(get, path = "/v1/standby", operation_id = "get_standby", tag = "backup", responses((status = 200, body = ClusterRole)))]
async fn role(State(gateway): State<HttpGateway>) -> Answer<ClusterRole> {
    within_limit(agent(&gateway).await?.role()).await
}

/// Begins to make a standby the primary, and returns its state before that. `GET /v1/standby` shows when it has ended.
///
/// Without `force`, the primary stops accepting writes and hands over, and nothing is lost. That is refused with `unsatisfiable`
/// unless the standby is current. With `cancel`, such a promotion is ended instead.
#[utoipa::path(post, path = "/v1/standby/promote", operation_id = "promote_standby", tag = "backup", request_body = PromoteRequest, responses((status = 200, body = StandbyStatus)))]
async fn promote(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(request): Json<PromoteRequest>,
) -> Answer<StandbyStatus> {
    answer(agent(&gateway).await?.promote(request).await)
}

/// Lets a primary that a forced promotion has replaced discard the commits that its successor lacks, and follow it.
#[utoipa::path(post, path = "/v1/standby/demote", operation_id = "demote_primary", tag = "backup", params(DemoteQuery), responses((status = 200, body = StandbyStatus)))]
async fn demote(
    State(gateway): State<HttpGateway>,
    Query(query): Query<DemoteQuery>,
    _: NoBody,
) -> Answer<StandbyStatus> {
    let agent = agent(&gateway).await?;
    answer(if query.fence { agent.fence().await } else { agent.demote().await })
}

/// Makes a primary forget its standbys within a minute, unless one of them still runs. It then no longer uploads while it is idle.
#[utoipa::path(post, path = "/v1/standby/detach", operation_id = "detach_standbys", tag = "backup", params(DetachQuery), responses((status = 200, body = Nothing)))]
async fn detach(
    State(gateway): State<HttpGateway>,
    Query(query): Query<DetachQuery>,
    _: NoBody,
) -> Answer<Nothing> {
    let agent = agent(&gateway).await?;
    let result =
        if query.old_primary { agent.forget_old_primary().await } else { agent.detach().await };
    answer(result.map(|()| Nothing {}))
}
