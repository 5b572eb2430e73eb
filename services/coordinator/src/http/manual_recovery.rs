//! What an operator decides where the cluster can't.

use axum::extract::State;
use plinth_api::Nothing;
use plinth_api::coordinator::{
    CARRY_OUT, CarriedOut, CarryOut, PlanQuery, RECOVERY_PLAN_WITHOUT, RecoveryPlan,
};
use plinth_service::{Caller, Json, Query};

use super::{Forwarded, Served, Shared, served};
use crate::consensus::Route;
use crate::manual_recovery;

/// `GET /v1/recovery_plan`.
pub(super) async fn recovery_plan(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    caller: Caller,
    Query(query): Query<PlanQuery>,
) -> Served<RecoveryPlan> {
    match node.consensus.route(forwarded) {
        Ok(Route::Remote(leader)) => {
            let answer = node.consensus.forward(&leader, &RECOVERY_PLAN_WITHOUT, &query).await?;
            Ok(served(&leader.service, caller.view(answer)))
        }
        Ok(Route::Local(_)) | Err(_) => {
            let plan = manual_recovery::plan(&node, &query).await?;
            Ok(served(node.env.context.service(), caller.view(plan)))
        }
    }
}

/// `POST /v1/recovery_plan`.
pub(super) async fn carry_out(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    _: Query<Nothing>,
    Json(request): Json<CarryOut>,
) -> Served<CarriedOut> {
    match node.consensus.route(forwarded) {
        Ok(Route::Remote(leader)) => {
            let answer = node.consensus.forward(&leader, &CARRY_OUT, &request).await?;
            Ok(served(&leader.service, answer))
        }
        Ok(Route::Local(_)) | Err(_) => {
            let done = manual_recovery::carry_out(&node, &request).await?;
            Ok(served(node.env.context.service(), done))
        }
    }
}
