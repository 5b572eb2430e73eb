//! The coordinators' membership, and orders about it: asked of the coordinators, and passed on.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use plinth_api::config::PatchQuery;
use plinth_api::members::{ADD_MEMBER, AddMember, ORDER_MEMBER, OrderMember, REMOVE_MEMBER};
use plinth_api::{ErrorCode, Target, coordinator};
use plinth_service::{CHANGE_MADE, Failure, Json, LED, Path, Query, Routes, operations};
use plinth_types::ServiceRef;

use crate::parse::NoBody;
use crate::respond::served;
use crate::state::HttpGateway;

/// How long the coordinators may take: a newcomer is given the log, and the director records twice.
const LIMIT: Duration = Duration::from_secs(45);

/// Why a coordinator may not join or leave.
const REFUSALS: &[ErrorCode] =
    &[ErrorCode::NotFound, ErrorCode::Unsatisfiable, ErrorCode::CommitUnknownResult];

pub(crate) fn routes() -> Routes<HttpGateway> {
    operations! {
        tag = "cluster";

        /// Returns the coordinators, and the new membership if a change is in progress.
        observer: custom(coordinator::MEMBERS, list_members).fails(LED);
        /// Adds a running coordinator to the group, and returns when the change is durable.
        administrator: custom(ADD_MEMBER, add_member)
            .parameters::<PatchQuery>()
            .returns(CHANGE_MADE)
            .fails(LED)
            .fails(REFUSALS);
        /// Removes a coordinator from the group, and returns when the change is durable.
        administrator: custom(REMOVE_MEMBER, remove_member)
            .path_parameter::<ServiceRef>("service", "The coordinator, such as coordinator-1@node-1")
            .parameters::<PatchQuery>()
            .returns(CHANGE_MADE)
            .fails(LED)
            .fails(REFUSALS);
    }
}

async fn list_members(State(gateway): State<HttpGateway>) -> Result<Response, Failure> {
    gateway.observer.coordinators.ask(&coordinator::MEMBERS).await.map(served)
}

async fn add_member(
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
    gateway.observer.coordinators.order(&ORDER_MEMBER, &order, LIMIT).await.map(served)
}

async fn remove_member(
    State(gateway): State<HttpGateway>,
    Path(service): Path<ServiceRef>,
    Query(query): Query<PatchQuery>,
    _: NoBody,
) -> Result<Response, Failure> {
    let order = OrderMember { service, address: None, dry_run: query.dry_run };
    gateway.observer.coordinators.order(&ORDER_MEMBER, &order, LIMIT).await.map(served)
}
