//! The cluster's history of events.

use axum::extract::State;
use plinth_access::errors::failed;
use plinth_api::ErrorCode;
use plinth_api::events::{ClusterEvent, ClusterEvents, EventsQuery, KINDS};
use plinth_service::{Answer, Fails as _, Failure, Json, Query, Routes};
use plinth_status::events::read_events;
use utoipa_axum::routes;

use crate::routes::codes::READ;
use crate::state::HttpGateway;

const DEFAULT_LIMIT: u32 = 100;
const MAX_LIMIT: u32 = 1_000;

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new().administrator(routes!(list_events).fails(READ))
}

/// Returns the history of recoveries, configuration changes, shard changes and findings, newest first.
#[utoipa::path(get, path = "/v1/events", tag = "cluster", params(EventsQuery), responses((status = 200, description = "A page of events", body = ClusterEvents)))]
async fn list_events(
    State(gateway): State<HttpGateway>,
    Query(query): Query<EventsQuery>,
) -> Answer<ClusterEvents> {
    let limit = query.limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_LIMIT).contains(&limit) {
        return Err(invalid("limit", &format!("{limit} is not from 1 to {MAX_LIMIT}")));
    }
    let kinds: Vec<&str> = query.kind.iter().flat_map(|kinds| kinds.split(',')).collect();
    if let Some(kind) = kinds.iter().find(|kind| !KINDS.contains(kind)) {
        return Err(invalid("kind", &format!("{kind:?} is not one of {}", KINDS.join(", "))));
    }
    let before = query.before.as_deref();
    if before.is_some_and(|id| !ClusterEvent::is_id(id)) {
        return Err(invalid("before", "not an event's id; use `until` to select by time"));
    }

    let period = query.since.unwrap_or(0)..query.until.unwrap_or(u64::MAX);
    let matches = |event: &ClusterEvent| {
        period.contains(&event.unix_ms) && (kinds.is_empty() || kinds.contains(&&*event.kind))
    };
    if query.cached == Some(true) {
        return Ok(Json(gateway.observer.events.select(before, limit as usize, matches)));
    }

    let deadline = gateway.engine.deadline();
    let events =
        read_events(&gateway.observer.readiness, before, limit as usize, matches, deadline).await;
    events.map(Json).map_err(failed)
}

fn invalid(field: &str, problem: &str) -> Failure {
    Failure::new(ErrorCode::InvalidRequest, format!("{field}: {problem}")).with("field", field)
}
