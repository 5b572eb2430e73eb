//! The coordinators' membership, and orders about it: asked of the coordinators, and passed on.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use plinth_api::config::PatchQuery;
use plinth_api::coordinator::{self, Members};
use plinth_api::members::{AddMember, MemberOrdered, ORDER_MEMBER, OrderMember};
use plinth_api::{ErrorCode, Target};
use plinth_service::{Fails as _, Failure, Json, LED, Path, Query, Routes};
use plinth_types::ServiceRef;
use utoipa_axum::routes;

use crate::http::parse::NoBody;
use crate::http::respond::served;
use crate::http::state::HttpGateway;

/// How long the coordinators may take: a newcomer is given the log, and the director records twice.
const LIMIT: Duration = Duration::from_secs(45);

/// Why a coordinator may not join or leave.
const REFUSALS: &[ErrorCode] =
    &[ErrorCode::NotFound, ErrorCode::Unsatisfiable, ErrorCode::CommitUnknownResult];

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .observer(routes!(members).fails(LED))
        .administrator(routes!(add).fails(LED).fails(REFUSALS))
        .administrator(routes!(remove).fails(LED).fails(REFUSALS))
}

/// Returns the coordinators, and the new membership if a change is in progress.
#[utoipa::path(get, path = "/v1/members", operation_id = "list_members", tag = "cluster", responses((status = 200, body = Members)))]
async fn members(State(gateway): State<HttpGateway>) -> Result<Response, Failure> {
    gateway.coordinators().ask(&coordinator::MEMBERS).await.map(served)
}

/// Adds a running coordinator to the group, and returns when the change is durable.
#[utoipa::path(
    post, path = "/v1/members", operation_id = "add_member", tag = "cluster",
    params(PatchQuery),
    request_body = AddMember,
    responses((status = 200, description = "The change is durable, was not needed, or passed a dry run", body = MemberOrdered))
)]
async fn add(
    State(gateway): State<HttpGateway>,
    Query(query): Query<PatchQuery>,
    Json(AddMember { service, address }): Json<AddMember>,
) -> Result<Response, Failure> {
    let address = Target::address(&address).address;
    let port = address.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    if !matches!(port, Some(Ok(1..))) {
        let detail = format!("address: {address:?} is not of the form host:port");
        return Err(Failure::new(ErrorCode::InvalidRequest, detail).with("field", "address"));
    }
    let order = OrderMember { service, address: Some(address), dry_run: query.dry_run };
    gateway.coordinators().order(&ORDER_MEMBER, &order, LIMIT).await.map(served)
}

/// Removes a coordinator from the group, and returns when the change is durable.
#[utoipa::path(
    delete, path = "/v1/members/{service}", operation_id = "remove_member", tag = "cluster",
    params(("service" = ServiceRef, Path, description = "The coordinator, such as coordinator-1@node-1"), PatchQuery),
    responses((status = 200, description = "The change is durable, was not needed, or passed a dry run", body = MemberOrdered))
)]
async fn remove(
    State(gateway): State<HttpGateway>,
    Path(service): Path<ServiceRef>,
    Query(query): Query<PatchQuery>,
    _: NoBody,
) -> Result<Response, Failure> {
    let order = OrderMember { service, address: None, dry_run: query.dry_run };
    gateway.coordinators().order(&ORDER_MEMBER, &order, LIMIT).await.map(served)
}
