//! The probe that an orchestrator waits for before it stops the next node.

use axum::extract::State;
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Answer, Fails as _, Failure, Json, Routes};
use utoipa_axum::routes;

use crate::state::HttpGateway;

pub(super) fn routes() -> Routes<HttpGateway> {
    Routes::new().anyone(routes!(rejoined).fails(&[ErrorCode::NotReady]))
}

/// Passes once this node has its vote, copies and logs back, so that the next may be stopped. Then follows `/readyz`.
#[utoipa::path(get, path = "/rejoined", operation_id = "rejoined", tag = "process",
    responses((status = 200, body = Nothing)))]
async fn rejoined(State(gateway): State<HttpGateway>) -> Answer<Nothing> {
    let result = gateway.rejoin.probe().await;
    result.map(|()| Json(Nothing {})).map_err(|it| Failure::new(ErrorCode::NotReady, it))
}
