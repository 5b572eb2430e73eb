//! Routes for interactive transactions.

use std::pin::pin;

use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use plinth_api::gateway::{
    Begun, CommitTransaction, DeletionInTransaction, KeyAnswer, Page, Steps, StepsAnswer,
    TransactionAnswer,
};
use plinth_api::{ErrorCode, Nothing};
use plinth_data::errors::invalid;
use plinth_service::{Answer, Body, Fails as _, Failure, Json, Routes};
use serde::Serialize;
use utoipa_axum::routes;

use super::admission::{Admitted, Ending};
use super::codes::{COMMIT, ENDED, ONCE, READ};
use super::forward::forward;
use crate::execute::interactive::{Routed, StepResult};
use crate::parse::documented::{DeleteQuery, KeyQuery, ListInQuery};
use crate::parse::{
    Delete, Envelope, Format, IdempotencyHeader, InSession, NoBody, Parsed, SessionRead,
    SessionWrite,
};
use crate::request::{IdempotencyKey, Plan, Step, outcome_unknown, undecided};
use crate::respond;
use crate::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .user(routes!(begin).fails(READ))
        .user(
            routes!(get_in, put_in, delete_in)
                .fails(READ)
                .fails(ENDED)
                .fails(&[ErrorCode::KeyNotFound, ErrorCode::PreconditionFailed]),
        )
        .user(
            routes!(get_keys_in, put_key_b64_in, delete_keys_in)
                .fails(READ)
                .fails(ENDED)
                .fails(&[ErrorCode::KeyNotFound, ErrorCode::PreconditionFailed]),
        )
        .user(routes!(operate).fails(READ).fails(ENDED).fails(&[
            ErrorCode::NotFound,
            ErrorCode::KeyNotFound,
            ErrorCode::Unsatisfiable,
        ]))
        .user(
            routes!(commit)
                .fails(READ)
                .fails(COMMIT)
                .fails(ONCE)
                .fails(ENDED)
                .fails(&[ErrorCode::Unsatisfiable]),
        )
        .user(routes!(abort).fails(READ).fails(ENDED))
}

/// The body of a step, kept in case the step is forwarded.
enum StepBody {
    Empty,
    Value(Bytes),
    Operations(Steps),
}

fn encode(body: &impl Serialize) -> Result<Bytes, Failure> {
    serde_json::to_vec(body)
        .map(Bytes::from)
        .map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))
}

/// Runs a step here or at the transaction's gateway.
async fn run_step(
    admitted: Admitted,
    envelope: Envelope,
    step: Step,
    format: Format,
    body: StepBody,
) -> Result<Response, Failure> {
    let request = async {
        let transactions = admitted.interactive(envelope.id.as_str()).await?;
        let max_bytes = step.max_bytes();
        match transactions.step(&envelope.id, step).await.map_err(respond::unmet)? {
            Routed::Local(StepResult::Value(answer, reservation)) => {
                Ok(respond::until_sent(reservation, respond::value(answer, &format)?))
            }
            Routed::Local(StepResult::Page(page, reservation)) => {
                Ok(respond::until_sent(reservation, respond::json(page.version, page)))
            }
            Routed::Local(StepResult::Preview(preview)) => {
                Ok(respond::json(preview.version, preview))
            }
            Routed::Local(StepResult::Applied(reads, reservation)) => Ok(match body {
                StepBody::Operations(_) => {
                    respond::until_sent(reservation, Json(StepsAnswer { reads }).into_response())
                }
                StepBody::Empty | StepBody::Value(_) => Json(Nothing {}).into_response(),
            }),
            Routed::Remote(remote) => {
                let body = match body {
                    StepBody::Empty => Bytes::new(),
                    StepBody::Value(value) => value,
                    StepBody::Operations(steps) => encode(&steps)?,
                };
                let gateway = admitted.gateway();
                let budget = gateway.forwarding_budget().of(admitted.tenant());
                let reservation = budget.take(max_bytes, gateway.engine.deadline()).await?;
                Ok(respond::until_sent(
                    reservation,
                    forward(gateway, &remote, envelope, body).await?,
                ))
            }
        }
    };
    admitted.observe("transaction step", pin!(request)).await
}

/// Begins an interactive transaction. It sees its own writes and must commit within 5 s.
#[utoipa::path(
    post, path = "/v1/transactions/begin", operation_id = "begin_transaction", tag = "transactions",
    responses((status = 200, body = Begun))
)]
async fn begin(admitted: Admitted, _: Parsed<()>, _: NoBody) -> Answer<Begun> {
    admitted.interactive(&()).await?.begin().map(Json)
}

/// Reads a key as the transaction sees it.
#[utoipa::path(
    get, path = "/v1/transactions/{id}/keys/{*key}", operation_id = "get_key_in_transaction", tag = "transactions",
    params(("id" = String, Path, description = "The transaction's id"),
        ("key" = String, Path, description = "The key, percent-encoded"), KeyQuery),
    responses((status = 200, description = "The key's value",
        content((KeyAnswer = "application/json"), (String = "application/octet-stream"))))
)]
async fn get_in(
    admitted: Admitted,
    Parsed(request): Parsed<InSession<SessionRead>>,
    _: NoBody,
) -> Result<Response, Failure> {
    let InSession(envelope, SessionRead(step, format)) = request;
    run_step(admitted, envelope, step, format, StepBody::Empty).await
}

/// Reads a range of keys as the transaction sees it, a page at a time.
#[utoipa::path(
    get, path = "/v1/transactions/{id}/keys", operation_id = "list_keys_in_transaction", tag = "transactions",
    params(("id" = String, Path, description = "The transaction's id"), ListInQuery),
    responses((status = 200, description = "A page of the range, or the value if `key_b64` names one key",
        content((Page = "application/json"), (String = "application/octet-stream"))))
)]
async fn get_keys_in(
    admitted: Admitted,
    request: Parsed<InSession<SessionRead>>,
    body: NoBody,
) -> Result<Response, Failure> {
    get_in(admitted, request, body).await
}

/// Writes a key in the transaction.
#[utoipa::path(
    put, path = "/v1/transactions/{id}/keys/{*key}", operation_id = "put_key_in_transaction", tag = "transactions",
    params(("id" = String, Path, description = "The transaction's id"),
        ("key" = String, Path, description = "The key, percent-encoded"), KeyQuery),
    request_body(content = String, description = "The value, which may be any bytes", content_type = "application/octet-stream"),
    responses((status = 200, description = "The write is buffered until the commit", body = Nothing))
)]
async fn put_in(
    admitted: Admitted,
    Parsed(request): Parsed<InSession<SessionWrite>>,
    Body(body): Body,
) -> Result<Response, Failure> {
    let InSession(envelope, write) = request;
    let step = write.with_body(body.clone())?;
    run_step(admitted, envelope, step, Format::default(), StepBody::Value(body)).await
}

/// Writes a key given in the query, in the transaction.
#[utoipa::path(
    put, path = "/v1/transactions/{id}/keys", operation_id = "put_key_b64_in_transaction", tag = "transactions",
    params(("id" = String, Path, description = "The transaction's id"), KeyQuery),
    request_body(content = String, description = "The value, which may be any bytes", content_type = "application/octet-stream"),
    responses((status = 200, description = "The write is buffered until the commit", body = Nothing))
)]
async fn put_key_b64_in(
    admitted: Admitted,
    request: Parsed<InSession<SessionWrite>>,
    body: Body,
) -> Result<Response, Failure> {
    put_in(admitted, request, body).await
}

/// Deletes a key in the transaction.
#[utoipa::path(
    delete, path = "/v1/transactions/{id}/keys/{*key}", operation_id = "delete_key_in_transaction", tag = "transactions",
    params(("id" = String, Path, description = "The transaction's id"),
        ("key" = String, Path, description = "The key, percent-encoded"), KeyQuery),
    responses((status = 200, description = "The write is buffered until the commit", body = Nothing))
)]
async fn delete_in(
    admitted: Admitted,
    Parsed(request): Parsed<InSession<Delete>>,
    _: NoBody,
) -> Result<Response, Failure> {
    let InSession(envelope, delete) = request;
    let step = match delete {
        Delete::Apply(plan, _) if plan.returning => {
            return Err(invalid(
                "returning",
                "in an interactive transaction, read the keys instead",
            ));
        }
        // Only the commit takes effect, so only its idempotency key matters.
        Delete::Apply(plan, _) => Step::Apply(plan),
        Delete::DryRun(range) => Step::Preview(range),
    };
    run_step(admitted, envelope, step, Format::default(), StepBody::Empty).await
}

/// Deletes a range of keys, or a key given in the query, in the transaction.
#[utoipa::path(
    delete, path = "/v1/transactions/{id}/keys", operation_id = "delete_keys_in_transaction", tag = "transactions",
    params(("id" = String, Path, description = "The transaction's id"), DeleteQuery),
    responses((status = 200, description = "The buffered deletion, or the result of a dry run", body = DeletionInTransaction))
)]
async fn delete_keys_in(
    admitted: Admitted,
    request: Parsed<InSession<Delete>>,
    body: NoBody,
) -> Result<Response, Failure> {
    delete_in(admitted, request, body).await
}

/// Executes any number of reads and then mutations in the transaction.
#[utoipa::path(
    post, path = "/v1/transactions/{id}/operations", operation_id = "operate_in_transaction", tag = "transactions", request_body = Steps,
    params(("id" = String, Path, description = "The transaction's id")),
    responses((status = 200, body = StepsAnswer))
)]
async fn operate(
    admitted: Admitted,
    Parsed(request): Parsed<InSession<IdempotencyHeader>>,
    Json(steps): Json<Steps>,
) -> Result<Response, Failure> {
    let InSession(envelope, IdempotencyHeader(key)) = request;
    let plan = Plan::new(Vec::new(), steps.reads.clone(), steps.mutations.clone())?;
    if key.is_some() && plan.has_atomics() {
        let detail = "a repeated step applies its atomic operations again, so it takes no Idempotency-Key: send the \
                      key with the commit, and begin again if a step's response is lost";
        return Err(invalid("Idempotency-Key", detail));
    }
    run_step(admitted, envelope, Step::Apply(plan), Format::default(), StepBody::Operations(steps))
        .await
}

/// Commits and ends the transaction. After a conflict, begin a new one. With an idempotency key the commit can be
/// retried until it returns an outcome, even if the transaction's gateway has exited.
#[utoipa::path(
    post, path = "/v1/transactions/{id}/commit", operation_id = "commit_transaction", tag = "transactions",
    params(("id" = String, Path, description = "The transaction's id"),
        ("Idempotency-Key" = Option<String>, Header, description = "The idempotency key, as an alternative to `idempotency_id`")),
    request_body = Option<CommitTransaction>,
    responses((status = 200, description = "The write is committed", body = TransactionAnswer))
)]
async fn commit(
    Ending(admitted): Ending,
    Parsed(request): Parsed<InSession<IdempotencyHeader>>,
    body: Option<Json<CommitTransaction>>,
) -> Result<Response, Failure> {
    let InSession(envelope, IdempotencyHeader(header)) = request;
    let in_body = body.as_ref().and_then(|body| body.0.idempotency_id.as_deref());
    let key = IdempotencyKey::of_commit(&envelope.id, in_body, header.as_deref())?;
    let request = async {
        // Even without a key, an earlier request may have committed the transaction.
        let transactions =
            admitted.interactive(envelope.id.as_str()).await.map_err(outcome_unknown)?;
        let failure = match transactions.commit(&envelope.id, key.as_ref()).await {
            Ok(Routed::Local(answer)) => return Ok(respond::json(answer.version, answer)),
            Ok(Routed::Remote(remote)) => {
                let body = body.map(|body| encode(&body.0)).transpose()?.unwrap_or_default();
                match forward(admitted.gateway(), &remote, envelope, body).await {
                    // The gateway may have committed the transaction before it was lost.
                    Err(failure) if failure.0.code == ErrorCode::TransactionEnded => undecided(),
                    Err(failure) if failure.0.code == ErrorCode::CommitUnknownResult => failure,
                    result => return result.map_err(outcome_unknown),
                }
            }
            Err(failure) => failure,
        };
        match (failure.0.code, key) {
            (ErrorCode::TransactionEnded | ErrorCode::CommitUnknownResult, Some(key)) => {
                transactions.settle(&key).await.map(|answer| respond::json(answer.version, answer))
            }
            _ => Err(failure),
        }
    };
    admitted.observe("commit", pin!(request)).await
}

/// Rolls the transaction back.
#[utoipa::path(
    delete, path = "/v1/transactions/{id}", operation_id = "abort_transaction", tag = "transactions",
    params(("id" = String, Path, description = "The transaction's id")),
    responses((status = 200, description = "The transaction is rolled back", body = Nothing))
)]
async fn abort(
    Ending(admitted): Ending,
    Parsed(request): Parsed<InSession<()>>,
    _: NoBody,
) -> Result<Response, Failure> {
    let envelope = request.0;
    let transactions = admitted.interactive(envelope.id.as_str()).await?;
    match transactions.abort(&envelope.id)? {
        Routed::Local(()) => Ok(Json(Nothing {}).into_response()),
        Routed::Remote(remote) => {
            forward(admitted.gateway(), &remote, envelope, Bytes::new()).await
        }
    }
}
