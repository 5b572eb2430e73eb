//! The route for transactions in one request.

use std::pin::pin;

use axum::response::Response;
use plinth_api::ErrorCode;
use plinth_api::gateway::{TransactionAnswer, TransactionRequest};
use plinth_service::{Fails as _, Failure, Json, Routes};
use utoipa_axum::routes;

use super::admission::Admitted;
use super::codes::{COMMIT, ONCE, READ};
use crate::execute::writes;
use crate::parse::{IdempotencyHeader, Parsed};
use crate::request::{IdempotencyKey, Plan, outcome_unknown};
use crate::respond;
use crate::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new().user(routes!(transact).fails(READ).fails(COMMIT).fails(ONCE).fails(&[
        ErrorCode::CheckFailed,
        ErrorCode::NotFound,
        ErrorCode::KeyNotFound,
        ErrorCode::Unsatisfiable,
    ]))
}

/// Commits a transaction at one version, or not at all. The gateway retries it after a conflict.
#[utoipa::path(
    post, path = "/v1/transactions", tag = "transactions", request_body = TransactionRequest,
    params(("Idempotency-Key" = Option<String>, Header, description = "The idempotency key, as an alternative to `idempotency_id`")),
    responses((status = 200, description = "The write is committed", body = TransactionAnswer))
)]
async fn transact(
    admitted: Admitted,
    Parsed(header): Parsed<IdempotencyHeader>,
    Json(mut request): Json<TransactionRequest>,
) -> Result<Response, Failure> {
    let key = IdempotencyKey::of_transaction(&mut request, header.0.as_deref())?;
    let plan = Plan::new(request.checks, request.reads, request.mutations)?;
    let plan = Plan { returning: request.returning, ..plan };
    let request = async {
        // Admission does not see an idempotency key in the body.
        let mut scoped =
            admitted.authenticate(&plan).await.map_err(|failure| match failure.0.code {
                ErrorCode::NotReady if key.is_some() => outcome_unknown(failure),
                _ => failure,
            })?;
        admitted.queue_write(&mut scoped, &plan, key.as_ref()).await?;
        let result = writes::transact(&scoped, &plan, key.as_ref()).await;
        scoped.finish_write();

        let (result, reservation) = result?;
        respond::transacted(result, reservation)
    };
    admitted.observe("transaction", pin!(request)).await
}
