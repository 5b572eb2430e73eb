//! The switch that makes the cluster read-only.

use axum::extract::State;
use plinth_api::backup::REFUSALS;
use plinth_api::read_only::ReadOnlyState;
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Answer, Fails as _, Json, LED, Query, Routes};
use utoipa_axum::routes;

use crate::parse::NoBody;
use crate::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .observer(routes!(state).fails(&[ErrorCode::NotReady]))
        .administrator(routes!(refuse_writes, accept_writes).fails(LED).fails(REFUSALS))
}

/// Returns whether the cluster is read-only.
#[utoipa::path(get, path = "/v1/read_only", operation_id = "get_read_only", tag = "cluster", responses((status = 200, body = ReadOnlyState)))]
async fn state(State(gateway): State<HttpGateway>) -> Answer<ReadOnlyState> {
    gateway.observer.read_only().state().await.map(Json)
}

/// Makes the cluster read-only, which takes a recovery. Once the request has succeeded, no key, lease or user changes: writes
/// and renewals fail with `not_ready` and the fact `read_only`, and the time of leases stands still.
#[utoipa::path(put, path = "/v1/read_only", operation_id = "refuse_writes", tag = "cluster", responses((status = 200, body = ReadOnlyState)))]
async fn refuse_writes(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<ReadOnlyState> {
    gateway.observer.read_only().refuse_writes().await.map(Json)
}

/// Makes a read-only cluster writable again.
#[utoipa::path(delete, path = "/v1/read_only", operation_id = "accept_writes", tag = "cluster", responses((status = 200, body = ReadOnlyState)))]
async fn accept_writes(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<ReadOnlyState> {
    gateway.observer.read_only().accept_writes().await.map(Json)
}
