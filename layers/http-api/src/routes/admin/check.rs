//! The replica check's routes, which are forwarded to the director.

use std::time::Duration;

use axum::extract::State;
use plinth_api::check::{CANCEL, CheckSpeed, CheckStatus, SET_SPEED, START, STATUS};
use plinth_api::{Endpoint, ErrorCode, Nothing, Target};
use plinth_service::{Answer, Failure, Json, LED, Query, Routes, operations};
use serde::Serialize;

use crate::parse::NoBody;
use crate::state::HttpGateway;

const TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn routes() -> Routes<HttpGateway> {
    operations! {
        tag = "cluster";

        /// Returns the progress and the findings of the replica check.
        administrator: custom(STATUS, get_check).fails(LED);
        /// Starts comparing all replicas at full speed, unless such a pass is running. Poll `GET /v1/check` for the result.
        administrator: custom(START, start_check).fails(LED);
        /// Slows the running pass down to background speed.
        administrator: custom(CANCEL, cancel_check).fails(LED);
    }
}

async fn get_check(State(gateway): State<HttpGateway>) -> Answer<CheckStatus> {
    forward(&gateway, &STATUS, &Nothing {}).await
}

async fn start_check(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<CheckStatus> {
    forward(&gateway, &SET_SPEED, &CheckSpeed { fast: true }).await
}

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
    let director = gateway.observer.coordinators.status(gateway.context.epoch()).await?.director;
    let director = director.ok_or_else(|| not_ready("no director is appointed"))?;
    let target = Target::from(&director.pid);
    let status = gateway.context.peers().call(&target, endpoint, request, None, TIMEOUT).await;
    status.map(Json).map_err(|error| not_ready(&format!("the director is not available: {error}")))
}
