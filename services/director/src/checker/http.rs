//! The check's routes, to which gateways forward.

use axum::extract::State;
use plinth_api::ErrorCode;
use plinth_api::check::{self, CheckSpeed, CheckStatus};
use plinth_service::{Answer, Failure, Json, Routes, operations};

use super::passes;
use crate::epoch::handle::DirectorHandle;

pub(crate) fn routes() -> Routes<DirectorHandle> {
    operations! {
        /// Returns the state of the replica check.
        service: custom(check::STATUS, get_check)
            .returns("The state of the check")
            .fails(&[ErrorCode::NotReady]);
        /// Starts or cancels a pass at full speed.
        service: json(check::SET_SPEED, set_check_speed)
            .returns("The new state")
            .fails(&[ErrorCode::NotReady]);
    }
}

async fn get_check(State(handle): State<DirectorHandle>) -> Answer<CheckStatus> {
    let status = handle.check.current();
    status
        .map(Json)
        .ok_or_else(|| Failure::new(ErrorCode::NotReady, "the epoch is still recovering"))
}

async fn set_check_speed(
    handle: DirectorHandle,
    CheckSpeed { fast }: CheckSpeed,
) -> Answer<CheckStatus> {
    let unix_ms = handle.context.runtime().unix_ms();
    handle.check.update(|status| passes::set_speed(status, fast, unix_ms));
    get_check(State(handle)).await
}
