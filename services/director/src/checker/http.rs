//! The check's routes, to which gateways forward.

use axum::extract::State;
use plinth_api::ErrorCode;
use plinth_api::check::{CheckSpeed, CheckStatus};
use plinth_service::{Answer, Fails as _, Failure, Json, Routes};
use utoipa_axum::routes;

use super::passes;
use crate::epoch::handle::DirectorHandle;

pub(crate) fn routes() -> Routes<DirectorHandle> {
    Routes::new()
        .service(routes!(get_check).fails(&[ErrorCode::NotReady]))
        .service(routes!(set_check_speed).fails(&[ErrorCode::NotReady]))
}

/// Returns the state of the replica check.
#[utoipa::path(get, path = "/v1/check", responses((status = 200, description = "The state of the check", body = CheckStatus)))]
async fn get_check(State(handle): State<DirectorHandle>) -> Answer<CheckStatus> {
    let status = handle.check.current();
    status
        .map(Json)
        .ok_or_else(|| Failure::new(ErrorCode::NotReady, "the epoch is still recovering"))
}

/// Starts or cancels a pass at full speed.
#[utoipa::path(put, path = "/v1/check", request_body = CheckSpeed,
    responses((status = 200, description = "The new state", body = CheckStatus)))]
async fn set_check_speed(
    State(handle): State<DirectorHandle>,
    Json(CheckSpeed { fast }): Json<CheckSpeed>,
) -> Answer<CheckStatus> {
    let unix_ms = handle.context.runtime().unix_ms();
    handle.check.update(|status| passes::set_speed(status, fast, unix_ms));
    get_check(State(handle)).await
}
