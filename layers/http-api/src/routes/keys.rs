//! Routes for single keys and ranges.

use std::pin::pin;

use axum::response::{IntoResponse as _, Response};
use http::header;
use plinth_api::ErrorCode;
use plinth_api::gateway::{AtomicRequest, Deletion, KeyAnswer, ReadVersionAnswer, Written};
use plinth_data::view::Moment;
use plinth_service::{Answer, Body, Fails as _, Failure, Json, Routes};
use utoipa_axum::routes;

use super::admission::{Admitted, KeysRequest};
use super::codes::{COMMIT, ONCE, READ};
use super::document::Listed;
use super::watches;
use crate::execute::{leased_keys, reads, writes};
use crate::parse::documented::{
    DeleteQuery, GetQuery, KeyQuery, ListQuery, PutQuery, ReturningQuery,
};
use crate::parse::{Atomic, Delete, GetKey, GetKeys, KeyRead, NoBody, Parsed, Put};
use crate::request::{IdempotencyKey, Plan};
use crate::respond;
use crate::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    let absent = &[
        ErrorCode::PreconditionFailed,
        ErrorCode::NotFound,
        ErrorCode::KeyNotFound,
        ErrorCode::Unsatisfiable,
    ];
    Routes::new()
        .user(routes!(get_key).fails(READ).fails(&[
            ErrorCode::PreconditionFailed,
            ErrorCode::KeyNotFound,
            ErrorCode::HistoryGone,
        ]))
        .user(routes!(put_key, delete_key).fails(READ).fails(COMMIT).fails(ONCE).fails(absent))
        .user(
            routes!(atomic)
                .fails(READ)
                .fails(COMMIT)
                .fails(ONCE)
                .fails(&[ErrorCode::PreconditionFailed, ErrorCode::MethodNotAllowed])
                .fails(&[ErrorCode::Unsatisfiable]),
        )
        .user(routes!(get_keys).fails(READ).fails(&[
            ErrorCode::PreconditionFailed,
            ErrorCode::KeyNotFound,
            ErrorCode::HistoryGone,
        ]))
        .user(routes!(put_key_b64, delete_keys).fails(READ).fails(COMMIT).fails(ONCE).fails(absent))
        .user(routes!(read_version).fails(READ))
}

/// Reads a key.
///
/// The body is the raw value, and the header `Plinth-Version` has the read version. With `Accept:
/// application/json`, both are returned as JSON. If the key ends in `/watch`, write that as `%2Fwatch`.
#[utoipa::path(
    get, path = "/v1/keys/{*key}", tag = "keys",
    params(("key" = String, Path, description = "The key, percent-encoded"), GetQuery),
    responses(
        (status = 200, description = "The key's value", content((KeyAnswer = "application/json"), (String = "application/octet-stream"))),
    )
)]
async fn get_key(
    admitted: Admitted,
    Parsed(request): Parsed<GetKey>,
    _: NoBody,
) -> Result<Response, Failure> {
    match request {
        GetKey::Read(KeyRead { key, freshness, at, format }) => {
            let request = async {
                let scoped = admitted.authenticate(&key).await?;
                let (answer, reservation) =
                    reads::get(&scoped, key, Moment { at, freshness }).await?;
                Ok(respond::until_sent(reservation, respond::value(answer, &format)?))
            };
            admitted.observe("get", pin!(request)).await
        }
        // Boxed, or every read would move a future large enough for a watch.
        GetKey::Watch(watch) => Box::pin(watches::key(&admitted, watch)).await,
    }
}

/// Reads a range of keys, a page at a time.
///
/// Pass `cursor` to read the next page at the same version. With `watch`, returns
/// the committed changes of one or more ranges in order.
#[utoipa::path(
    get, path = "/v1/keys", operation_id = "list_keys", tag = "keys", params(ListQuery),
    responses((status = 200, description = "A page of the range, or the value if `key_b64` names one key",
        content((Listed = "application/json"), (String = "application/octet-stream"),
            (String = "text/event-stream"))))
)]
async fn get_keys(
    admitted: Admitted,
    KeysRequest(request, readmission): KeysRequest,
    body: NoBody,
) -> Result<Response, Failure> {
    match request {
        GetKeys::Read(read) => get_key(admitted, Parsed(GetKey::Read(read)), body).await,
        GetKeys::List(listing, moment) => {
            let request = async {
                let scoped = admitted.authenticate(&listing.range).await?;
                let (page, reservation) = reads::list(&scoped, listing, moment).await?;
                Ok(respond::until_sent(reservation, respond::json(page.version, page)))
            };
            admitted.observe("list", pin!(request)).await
        }
        GetKeys::KeysOnly(listing, moment) => {
            let request = async {
                let scoped = admitted.authenticate(&listing.range).await?;
                let (page, reservation) =
                    Box::pin(reads::list_keys(&scoped, listing, moment)).await?;
                Ok(respond::until_sent(reservation, respond::json(page.version, page)))
            };
            admitted.observe("list", pin!(request)).await
        }
        GetKeys::Count(range, moment) => {
            let request = async {
                let scoped = admitted.authenticate(&range).await?;
                let count = Box::pin(reads::count(&scoped, &range, moment)).await?;
                Ok(respond::json(count.version, count))
            };
            admitted.observe("count", pin!(request)).await
        }
        GetKeys::Leases(listing) => {
            let request = async {
                let scoped = admitted.authenticate(&listing.range).await?;
                let (page, reservation) =
                    Box::pin(leased_keys::list_leases(&scoped, listing)).await?;
                Ok(respond::until_sent(reservation, respond::json(page.version, page)))
            };
            admitted.observe("list", pin!(request)).await
        }
        GetKeys::Watch(watch) => Box::pin(watches::range(&admitted, readmission, watch)).await,
    }
}

/// Writes a key, subject to `If-Match` and `If-None-Match`.
#[utoipa::path(
    put, path = "/v1/keys/{*key}", tag = "keys",
    params(
        ("key" = String, Path, description = "The key, percent-encoded"), PutQuery, ReturningQuery,
        ("If-Match" = Option<String>, Header, description = "Apply the request only if the key has one of these ETags, or with `*` if it exists"),
        ("If-None-Match" = Option<String>, Header, description = "Apply the request only if the key has none of these ETags, or with `*` if it does not exist"),
        ("Idempotency-Key" = Option<String>, Header, description = "Requests with the same idempotency key take effect only once"),
    ),
    request_body(content = String, description = "The value, which may be any bytes", content_type = "application/octet-stream"),
    responses((status = 200, description = "The write is committed", body = Written))
)]
async fn put_key(
    admitted: Admitted,
    Parsed(put): Parsed<Put>,
    Body(body): Body,
) -> Result<Response, Failure> {
    let (plan, key) = put.with_body(body)?;
    write(&admitted, "put", &plan, key.as_ref()).await
}

async fn write(
    admitted: &Admitted,
    operation: &'static str,
    plan: &Plan,
    key: Option<&IdempotencyKey>,
) -> Result<Response, Failure> {
    let request = async {
        let mut scoped = admitted.authenticate(plan).await?;
        admitted.queue_write(&mut scoped, plan, key).await?;
        let result = writes::write(&scoped, plan, key).await;
        scoped.finish_write();
        respond::written(result)
    };
    admitted.observe(operation, pin!(request)).await
}

/// Writes a key given in the query.
#[utoipa::path(
    put, path = "/v1/keys", tag = "keys",
    params(
        PutQuery, ReturningQuery,
        ("If-Match" = Option<String>, Header, description = "Apply the request only if the key has one of these ETags, or with `*` if it exists"),
        ("If-None-Match" = Option<String>, Header, description = "Apply the request only if the key has none of these ETags, or with `*` if it does not exist"),
        ("Idempotency-Key" = Option<String>, Header, description = "Requests with the same idempotency key take effect only once"),
    ),
    request_body(content = String, description = "The value, which may be any bytes", content_type = "application/octet-stream"),
    responses((status = 200, description = "The write is committed", body = Written))
)]
async fn put_key_b64(
    admitted: Admitted,
    put: Parsed<Put>,
    body: Body,
) -> Result<Response, Failure> {
    put_key(admitted, put, body).await
}

/// Deletes a key. Also succeeds if the key does not exist.
#[utoipa::path(
    delete, path = "/v1/keys/{*key}", tag = "keys",
    params(
        ("key" = String, Path, description = "The key, percent-encoded"), KeyQuery, ReturningQuery,
        ("If-Match" = Option<String>, Header, description = "Apply the request only if the key has one of these ETags, or with `*` if it exists"),
        ("Idempotency-Key" = Option<String>, Header, description = "Requests with the same idempotency key take effect only once"),
    ),
    responses((status = 200, description = "The write is committed", body = Written))
)]
async fn delete_key(
    admitted: Admitted,
    delete: Parsed<Delete>,
    body: NoBody,
) -> Result<Response, Failure> {
    delete_keys(admitted, delete, body).await
}

/// Removes a range of keys, or a key given in the query.
#[utoipa::path(
    delete, path = "/v1/keys", tag = "keys",
    params(
        DeleteQuery, ReturningQuery,
        ("Idempotency-Key" = Option<String>, Header, description = "Requests with the same idempotency key take effect only once"),
    ),
    responses((status = 200, description = "The committed deletion, or the result of a dry run", body = Deletion))
)]
async fn delete_keys(
    admitted: Admitted,
    Parsed(delete): Parsed<Delete>,
    _: NoBody,
) -> Result<Response, Failure> {
    match delete {
        Delete::Apply(plan, key) => write(&admitted, "delete", &plan, key.as_ref()).await,
        Delete::DryRun(range) => {
            let request = async {
                let preview = reads::preview(&admitted.authenticate(&range).await?, &range).await?;
                Ok(respond::json(preview.version, preview))
            };
            admitted.observe("count", pin!(request)).await
        }
    }
}

/// Applies an atomic operation to a key's value at commit time.
#[utoipa::path(
    post, path = "/v1/keys/{*key}", operation_id = "atomic_operation", tag = "keys",
    params(
        ("key" = String, Path, description = "The key, percent-encoded"), KeyQuery, ReturningQuery,
        ("If-Match" = Option<String>, Header, description = "Apply the request only if the key has one of these ETags, or with `*` if it exists"),
        ("If-None-Match" = Option<String>, Header, description = "Apply the request only if the key has none of these ETags, or with `*` if it does not exist"),
        ("Idempotency-Key" = Option<String>, Header, description = "Requests with the same idempotency key take effect only once"),
    ),
    request_body = AtomicRequest,
    responses((status = 200, description = "The write is committed", body = Written))
)]
async fn atomic(
    admitted: Admitted,
    Parsed(head): Parsed<Option<Atomic>>,
    body: Result<Json<AtomicRequest>, Failure>,
) -> Result<Response, Failure> {
    let Some(head) = head else {
        let detail = "a key does not take POST: send atomic operations to /v1/keys/{key}/atomic";
        let failure = Failure::new(ErrorCode::MethodNotAllowed, detail);
        return Ok(([(header::ALLOW, "GET, HEAD, PUT, DELETE")], failure).into_response());
    };
    let (plan, key) = head.with_body(body?.0)?;
    write(&admitted, "atomic", &plan, key.as_ref()).await
}

/// Returns a read version that includes every commit acknowledged before the request.
#[utoipa::path(
    get, path = "/v1/read_version", tag = "keys",
    responses((status = 200, body = ReadVersionAnswer))
)]
async fn read_version(admitted: Admitted, _: Parsed<()>, _: NoBody) -> Answer<ReadVersionAnswer> {
    let request = async {
        let version = admitted.authenticate(&()).await?.read_version().await?;
        Ok(Json(ReadVersionAnswer { version }))
    };
    admitted.observe("read version", pin!(request)).await
}
