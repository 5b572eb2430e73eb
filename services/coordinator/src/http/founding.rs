//! What coordinators ask each other before there is a group.

use axum::extract::State;
use plinth_api::coordinator::{AcceptRequest, Accepted, BootstrapReport, Promise, PromiseRequest};
use plinth_service::{Answer, Json};

use super::Shared;

/// `GET /v1/bootstrap`.
pub(super) async fn bootstrap(State(node): State<Shared>) -> Answer<BootstrapReport> {
    Ok(Json(node.founder.report().await?))
}

/// `POST /v1/ballots/promise`.
pub(super) async fn promise(node: Shared, request: PromiseRequest) -> Answer<Promise> {
    Ok(Json(node.founder.promise(request).await?))
}

/// `POST /v1/ballots/accept`.
pub(super) async fn accept(node: Shared, request: AcceptRequest) -> Answer<Accepted> {
    Ok(Json(Accepted { accepted: node.founder.accept(request).await? }))
}

/// `POST /v1/ballots/chosen`.
pub(super) async fn chosen(node: Shared, request: AcceptRequest) -> Answer<Accepted> {
    Ok(Json(Accepted { accepted: node.founder.choose(request).await? }))
}
