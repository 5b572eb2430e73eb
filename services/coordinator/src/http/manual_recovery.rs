//! What an operator decides where the cluster can't.

use axum::extract::State;
use plinth_api::coordinator::{
    CARRY_OUT, CarriedOut, CarryOut, PlanQuery, RECOVERY_PLAN_WITHOUT, RecoveryPlan,
};
use plinth_service::{Json, Query};

use super::{PassedOn, Served, Shared, served};
use crate::manual_recovery;
use crate::node::Place;

/// `GET /v1/recovery_plan`.
#[utoipa::path(
    get,
    path = "/v1/recovery_plan",
    tag = "status",
    summary = "A manual recovery plan, if the cluster cannot recover by itself",
    params(PlanQuery),
    responses((status = 200, body = RecoveryPlan))
)]
pub(super) async fn recovery_plan(
    State(node): State<Shared>,
    PassedOn(passed_on): PassedOn,
    Query(query): Query<PlanQuery>,
) -> Served<RecoveryPlan> {
    match node.place(passed_on) {
        Ok(Place::There(leader)) => {
            let answer = node.pass_on(&leader, &RECOVERY_PLAN_WITHOUT, &query).await?;
            Ok(served(&leader.service, answer))
        }
        Ok(Place::Here(_)) | Err(_) => {
            Ok(served(node.context.service(), manual_recovery::plan(&node, &query).await?))
        }
    }
}

/// `POST /v1/recovery_plan`.
#[utoipa::path(
    post,
    path = "/v1/recovery_plan",
    tag = "status",
    summary = "Applies the recovery plan",
    request_body = CarryOut,
    responses((status = 200, body = CarriedOut))
)]
pub(super) async fn carry_out(
    State(node): State<Shared>,
    PassedOn(passed_on): PassedOn,
    Json(request): Json<CarryOut>,
) -> Served<CarriedOut> {
    match node.place(passed_on) {
        Ok(Place::There(leader)) => {
            let answer = node.pass_on(&leader, &CARRY_OUT, &request).await?;
            Ok(served(&leader.service, answer))
        }
        Ok(Place::Here(_)) | Err(_) => {
            let done = manual_recovery::carry_out(&node, &request).await?;
            Ok(served(node.context.service(), done))
        }
    }
}
