//! The replica check's routes, which are forwarded to the director.

use std::time::Duration;

use axum::extract::State;
use plinth_api::check::{CheckSpeed, CheckStatus, SET_SPEED, STATUS};
use plinth_api::{Endpoint, ErrorCode, Nothing, Target};
use plinth_service::{Answer, Fails as _, Failure, Json, LED, Query, Routes};
use serde::Serialize;
use utoipa_axum::routes;

use crate::http::parse::NoBody;
use crate::http::state::HttpGateway;

const TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .administrator(routes!(get_check).fails(LED))
        .administrator(routes!(start_check).fails(LED))
        .administrator(routes!(cancel_check).fails(LED))
}

/// Returns the progress and the findings of the replica check.
#[utoipa::path(get, path = "/v1/check", tag = "cluster", responses((status = 200, body = CheckStatus)))]
async fn get_check(State(gateway): State<HttpGateway>) -> Answer<CheckStatus> {
    forward(&gateway, &STATUS, &Nothing {}).await
}

/// Starts comparing all replicas at full speed, unless such a pass is running. Poll `GET /v1/check` for the result.
#[utoipa::path(post, path = "/v1/check", tag = "cluster", responses((status = 200, body = CheckStatus)))]
async fn start_check(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<CheckStatus> {
    forward(&gateway, &SET_SPEED, &CheckSpeed { fast: true }).await
}

/// Slows the running pass down to background speed.
#[utoipa::path(delete, path = "/v1/check", tag = "cluster", responses((status = 200, body = CheckStatus)))]
async fn cancel_check(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<CheckStatus> {
    forward(&gateway, &SET_SPEED, &CheckSpeed { fast: false }).await
}

async fn forward<Req: Serialize>(
    gateway: &HttpGateway,
    endpoint: &Endpoint<Req, CheckStatus>,
    request: &Req,
) -> Answer<CheckStatus> {
    let not_ready = |detail: &str| Failure::new(ErrorCode::NotReady, detail);
    let director = gateway.coordinators().status(gateway.context().epoch()).await?.director;
    let director = director.ok_or_else(|| not_ready("no director is appointed"))?;
    let target = Target::from(&director.pid);
    let status = gateway.context().peers().call(&target, endpoint, request, None, TIMEOUT).await;
    status.map(Json).map_err(|error| match error.code() {
        Some(ErrorCode::NotFound) => {
            not_ready("the director runs a release without the replica check; finish the upgrade")
        }
        _ => not_ready(&format!("the director is not available: {error}")),
    })
}
