//! Routes: decode, find the leader, call, encode.

mod backup;
mod config;
mod config_change;
mod coordinated_state;
mod founding;
mod health;
mod leader;
mod level;
mod manual_recovery;
mod members;
mod node_state;
mod nodes;
mod raft;
mod status;
mod tunnel;
mod users;
mod voter;

use std::convert::Infallible;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::request::Parts;
use http::{HeaderMap, HeaderValue};
use plinth_api::{ErrorCode, HEADER_FROM, HEADER_SERVED_BY};
use plinth_service::{Fails as _, Failure, Json, LED, Routes, STORED, SharedRoutes};
use plinth_types::{ServiceKind, ServiceRef};
use utoipa_axum::routes;

use crate::node::Node;

/// The refusals of what an operator may have to decide.
const PLANNED: &[ErrorCode] = &[
    ErrorCode::NotFound,
    ErrorCode::NoQuorum,
    ErrorCode::NotReady,
    ErrorCode::PeerUnavailable,
    ErrorCode::DiskFull,
    ErrorCode::Damaged,
];

/// What the handlers share.
pub(crate) type Shared = Arc<Node>;

/// An answer with who served it.
pub(crate) type Served<T> = Result<(HeaderMap, Json<T>), Failure>;

/// Every route, still without its state.
pub(crate) fn shared_routes() -> &'static Routes<Shared> {
    static ROUTES: SharedRoutes<Shared> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<Shared> {
    Routes::new()
        .describe(
            "Plinth coordinator",
            "The epoch and the recorded layout, in Raft; the appointment of directors.",
        )
        .browsable()
        .service(routes!(tunnel::tunnel).fails(&[ErrorCode::NotFound, ErrorCode::PeerUnavailable]))
        .observer(routes!(status::status))
        .observer(routes!(status::config).fails(LED))
        .administrator(routes!(config::patch).fails(LED).fails(config::REFUSALS))
        .administrator(routes!(level::raise).fails(LED).fails(level::REFUSALS))
        .observer(routes!(status::layout).fails(LED))
        .observer(routes!(nodes::nodes))
        .service(routes!(nodes::report).fails(LED).fails(&[ErrorCode::DuplicateName]))
        .administrator(routes!(node_state::drain).fails(LED).fails(node_state::REFUSALS))
        .administrator(routes!(node_state::use_again).fails(LED).fails(node_state::REFUSALS))
        .administrator(routes!(node_state::remove).fails(LED).fails(node_state::REFUSALS))
        .administrator(routes!(node_state::order).fails(LED).fails(node_state::REFUSALS))
        .administrator(routes!(users::change).fails(LED).fails(plinth_api::users::REFUSALS))
        .administrator(routes!(users::change_issuer).fails(LED).fails(plinth_api::users::REFUSALS))
        .service(routes!(users::change_client_trust).fails(LED).fails(plinth_api::users::REFUSALS))
        .service(
            routes!(users::change_accounts)
                .fails(LED)
                .fails(plinth_api::users::REFUSALS)
                .fails(&[ErrorCode::PreconditionFailed]),
        )
        .service(routes!(backup::change).fails(LED).fails(plinth_api::backup::REFUSALS))
        .observer(routes!(nodes::processes))
        .observer(routes!(status::recoveries).fails(LED))
        .administrator(routes!(status::begin_recovery).fails(LED).fails(&[ErrorCode::Overloaded]))
        .service(routes!(status::skip_versions).fails(LED).fails(&[ErrorCode::Overloaded]))
        .observer(routes!(manual_recovery::recovery_plan).fails(PLANNED))
        .administrator(
            routes!(manual_recovery::carry_out).fails(PLANNED).fails(&[ErrorCode::Superseded]),
        )
        .observer(routes!(members::members).fails(LED))
        .administrator(routes!(members::add).fails(LED).fails(members::REFUSALS))
        .administrator(routes!(members::remove).fails(LED).fails(members::REFUSALS))
        .administrator(routes!(members::order).fails(LED).fails(members::REFUSALS))
        .service(routes!(leader::move_leader).fails(LED))
        .observer(routes!(health::health))
        .service(routes!(voter::voter).fails(&[ErrorCode::NotReady]))
        .service(
            routes!(members::join)
                .fails(LED)
                .fails(&[ErrorCode::WrongGroup, ErrorCode::DuplicateName]),
        )
        .service(routes!(coordinated_state::coordinated).fails(LED))
        .service(routes!(coordinated_state::record).fails(LED).fails(&[ErrorCode::Superseded]))
        .service(routes!(coordinated_state::ready).fails(LED).fails(&[ErrorCode::Superseded]))
        .service(routes!(coordinated_state::farewell).fails(LED))
        .service(routes!(coordinated_state::node_faults))
        .service(routes!(founding::report).fails(STORED))
        .service(routes!(founding::promise).fails(STORED))
        .service(routes!(founding::accept).fails(STORED))
        .service(routes!(founding::chosen).fails(STORED))
        .service(routes!(raft::append).fails(&[ErrorCode::WrongGroup, ErrorCode::NotReady]))
        .service(routes!(raft::pre_vote).fails(&[ErrorCode::WrongGroup, ErrorCode::NotReady]))
        .service(routes!(raft::transfer).fails(&[ErrorCode::WrongGroup, ErrorCode::NotReady]))
        .service(routes!(raft::call_back).fails(&[ErrorCode::WrongGroup]))
        .service(routes!(raft::echo))
        .service(routes!(raft::survey).fails(&[ErrorCode::WrongGroup]))
        .service(routes!(raft::vote).fails(&[ErrorCode::WrongGroup, ErrorCode::NotReady]))
        .service(routes!(raft::snapshot).fails(&[ErrorCode::WrongGroup, ErrorCode::NotReady]))
        .service(routes!(raft::progress).fails(&[ErrorCode::WrongGroup]))
}

/// True if another coordinator has forwarded the request, which is then not forwarded again.
pub(crate) struct Forwarded(pub bool);

impl<S: Sync> FromRequestParts<S> for Forwarded {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let from = parts.headers.get(HEADER_FROM).and_then(|value| value.to_str().ok());
        let from = from.and_then(|text| text.parse::<ServiceRef>().ok());
        Ok(Forwarded(from.is_some_and(|from| from.kind() == ServiceKind::Coordinator)))
    }
}

/// Says who has served it.
fn served<T>(by: &ServiceRef, answer: T) -> (HeaderMap, Json<T>) {
    let mut headers = HeaderMap::new();
    if let Ok(value) = HeaderValue::try_from(by.to_string()) {
        headers.insert(HEADER_SERVED_BY, value);
    }
    (headers, Json(answer))
}
