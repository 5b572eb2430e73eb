//! Routes for leases.

use std::pin::pin;

use axum::response::Response;
use plinth_api::leases::{LeaseAnswer, LeaseId, LeaseList, LeaseRequest, LeaseStatus};
use plinth_api::{ErrorCode, Nothing};
use plinth_data::lease_list;
use plinth_data::lease_query::LeaseQuery;
use plinth_data::lease_requests::{renew_lease, show_lease};
use plinth_data::leases::revoke_lease;
use plinth_service::{Answer, Fails as _, Failure, Json, NoBody, Path, Routes};
use utoipa_axum::routes;

use super::admission::{Admitted, Renewing};
use super::codes::{COMMIT, ONCE, READ};
use crate::execute::leases;
use crate::parse::{GetLease, IdempotencyHeader, Parsed};
use crate::request::IdempotencyKey;
use crate::respond;
use crate::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    let unknown = &[ErrorCode::NotFound, ErrorCode::Unsatisfiable];
    Routes::new()
        .user(routes!(list).fails(READ))
        .user(routes!(grant).fails(READ).fails(ONCE).fails(COMMIT).fails(unknown))
        .user(
            routes!(lease)
                .fails(READ)
                .fails(COMMIT)
                .fails(unknown)
                .fails(&[ErrorCode::DeadlineExceeded, ErrorCode::HistoryGone]),
        )
        .user(
            routes!(renew, revoke)
                .fails(READ)
                .fails(COMMIT)
                .fails(unknown)
                .fails(&[ErrorCode::DeadlineExceeded]),
        )
}

/// Lists the leases of both APIs with their holders. Without `prefix` or `lock`, a user who is not an administrator gets
/// only its own leases. Each page is read at the latest version.
#[utoipa::path(get, path = "/v1/leases", operation_id = "list_leases", tag = "leases",
    params(
        ("lock" = Option<String>, Query, description = "Lists the holder and the waiters of the lock or election with this name. Cannot be combined with other parameters."),
        ("prefix" = Option<String>, Query, description = "Lists the leases of the keys with this prefix. A lease with several such keys can appear on several pages."),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 1000, description = "The maximum number of leases on the page. By default, 100."),
        ("cursor" = Option<String>, Query, description = "The `cursor` of the previous page."),
    ),
    responses((status = 200, description = "A page of leases.", body = LeaseList)))]
async fn list(
    admitted: Admitted,
    Parsed(query): Parsed<LeaseQuery>,
    _: NoBody,
) -> Result<Response, Failure> {
    let scoped = admitted.authenticate(&()).await?;
    let (page, reservation) = Box::pin(lease_list::list(&scoped, &query)).await?;
    Ok(respond::until_sent(reservation, respond::json(page.version, page)))
}

/// Grants a lease. Its keys are deleted when it expires, which is shortly after its TTL and never earlier.
#[utoipa::path(post, path = "/v1/leases", operation_id = "grant_lease", tag = "leases",
    params(("Idempotency-Key" = Option<String>, Header, description = "A retry with this idempotency key returns the same lease")),
    request_body = LeaseRequest, responses((status = 200, body = LeaseAnswer)))]
async fn grant(
    admitted: Admitted,
    Parsed(header): Parsed<IdempotencyHeader>,
    Json(LeaseRequest { ttl }): Json<LeaseRequest>,
) -> Answer<LeaseAnswer> {
    let key = IdempotencyKey::new(header.0.as_deref(), &("lease", ttl))?;
    let request = async {
        let scoped = admitted.authenticate(&()).await?;
        leases::grant_lease(&scoped, ttl, key.as_ref(), admitted.client()).await.map(Json)
    };
    admitted.observe("lease grant", pin!(request)).await
}

/// Renews a lease, restarting its TTL.
#[utoipa::path(put, path = "/v1/leases/{lease}", operation_id = "renew_lease", tag = "leases",
    params(("lease" = LeaseId, Path, description = "The lease's id")),
    responses((status = 200, body = LeaseAnswer)))]
async fn renew(
    Renewing(admitted): Renewing,
    Path(id): Path<String>,
    _: Parsed<()>,
    _: NoBody,
) -> Answer<LeaseAnswer> {
    let id = parsed(&id)?;
    let request = async { renew_lease(&admitted.authenticate(&()).await?, id).await.map(Json) };
    admitted.observe("lease renew", pin!(request)).await
}

/// Returns a lease and a page of its keys.
#[utoipa::path(get, path = "/v1/leases/{lease}", operation_id = "get_lease", tag = "leases",
    params(("lease" = LeaseId, Path, description = "The lease's id"),
        ("after" = Option<String>, Query, description = "List the keys after this one"),
        ("at" = Option<String>, Query, description = "Read at this version from `/v1/read_version`, so that all pages show one state. Leases have no history, so after about 5 s this fails with `history_gone`. By default, each page is read at the latest version.")),
    responses((status = 200, body = LeaseStatus)))]
async fn lease(
    admitted: Admitted,
    Path(id): Path<String>,
    Parsed(GetLease { after, at }): Parsed<GetLease>,
    _: NoBody,
) -> Answer<LeaseStatus> {
    let id = parsed(&id)?;
    let request =
        async { show_lease(&admitted.authenticate(&()).await?, id, after, at).await.map(Json) };
    admitted.observe("lease get", pin!(request)).await
}

/// Ends a lease at once, and responds when its keys are removed. After `deadline_exceeded` the lease has ended, and
/// repeating the request waits for the remaining keys.
#[utoipa::path(delete, path = "/v1/leases/{lease}", operation_id = "revoke_lease", tag = "leases",
    params(("lease" = LeaseId, Path, description = "The lease's id")),
    responses((status = 200, description = "The lease has ended", body = Nothing)))]
async fn revoke(
    admitted: Admitted,
    Path(id): Path<String>,
    _: Parsed<()>,
    _: NoBody,
) -> Answer<Nothing> {
    let id = parsed(&id)?;
    let request = async {
        revoke_lease(&admitted.authenticate(&()).await?, id).await?;
        Ok(Json(Nothing {}))
    };
    admitted.observe("lease revoke", pin!(request)).await
}

fn parsed(id: &str) -> Result<LeaseId, Failure> {
    id.parse().map_err(|_| {
        Failure::new(
            ErrorCode::NotFound,
            format!("{id:?} is not a lease id; expected 32 hexadecimal digits, which /v1/leases lists beside each etcd_id"),
        )
    })
}
