//! The foreman's endpoints.

use std::time::Duration;

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use plinth_api::foreman::{
    self, AnnounceResponse, Announcement, CreateWorker, Deleted, Echo, Health, HealthQuery,
    RetireWorker, Worker, WorkerState, Workers, WorkersQuery,
};
use plinth_api::{ErrorCode, Nothing, Problem};
use plinth_service::{
    Answer, Fails as _, Failure, Json, Path, Query, Routes, SharedRoutes, metrics_response,
    operations,
};
use plinth_types::{ServiceKind, ServiceName, parse_duration};
use utoipa_axum::routes;

use crate::config::MAX_WAIT_MS;
use crate::handle::{Handle, Message};
use crate::removal;
use crate::workers::Refusal;

/// A worker that is down again after so many ends will hardly come up.
const FAILS_AFTER: u32 = 2;

/// How an order or an announcement may be refused.
const WORKER: &[ErrorCode] = &[ErrorCode::DuplicateName, ErrorCode::NotReady, ErrorCode::Forbidden];

fn shared_routes() -> &'static Routes<Handle> {
    static ROUTES: SharedRoutes<Handle> = SharedRoutes::new();
    ROUTES.get_or_init(routes_of)
}

fn routes_of() -> Routes<Handle> {
    let derived = operations! {
        tag = "foreman";

        /// The node's health: whether every log and storage that exists here has announced itself.
        observer: query(foreman::HEALTH, health);
        /// Starts a worker, or returns the existing one with this name.
        service: json(foreman::CREATE, create)
            .fails(WORKER)
            .fails(&[ErrorCode::StaleEpoch, ErrorCode::DiskFull]);
        /// Removes a durable worker, after confirming with the coordinators that the recorded layout no longer lists it. Its
        /// directory is renamed, and deleted an hour later.
        service: json(foreman::RETIRE, retire)
            .fails(WORKER)
            .fails(&[ErrorCode::NotFound, ErrorCode::StaleEpoch]);
        /// Deletes the directories of removed and damaged workers now, if other nodes have their data. Succeeds only if no
        /// directory outside the recorded layout is left with data.
        service: json(foreman::PURGE, purge).fails(&[ErrorCode::NotReady, ErrorCode::Forbidden]);
        /// Registers a worker.
        service: json(foreman::ANNOUNCE, announce).fails(WORKER);
        /// Returns the request, so that the caller can test the network with large packets.
        service: custom(foreman::ECHO, echo);
    };
    Routes::new()
        .describe("Plinth foreman", "A node's workers: lists, starts and ends them.")
        .anyone(routes!(node_metrics))
        .observer(routes!(list))
        .observer(routes!(show).fails(&[ErrorCode::NotFound]))
        .service(
            routes!(remove).fails(WORKER).fails(&[ErrorCode::NotFound, ErrorCode::NotImplemented]),
        )
        .merge(derived)
}

pub(crate) fn routes(handle: Handle) -> Routes {
    shared_routes().clone().with_state(handle)
}

/// The foreman's OpenAPI document.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    shared_routes().openapi()
}

async fn echo(Json(request): Json<Echo>) -> Json<Echo> {
    Json(request)
}

/// Returns the metrics of all of the node's services, in Prometheus' text format.
///
/// A service that does not respond within 2 s is left out, and its `plinth_service_up` is 0.
#[utoipa::path(get, path = "/metrics/node", tag = "foreman",
    responses((status = 200, content_type = "text/plain", body = String)))]
async fn node_metrics(State(handle): State<Handle>) -> Result<Response, Failure> {
    let workers = handle.snapshot.borrow().report.workers.clone();
    match handle.metrics.scrape(&handle.context, &workers).await {
        Ok(text) => Ok(metrics_response(text).into_response()),
        Err(error) => Err(Failure::new(ErrorCode::Internal, error.to_string())),
    }
}

/// Lists the node's workers.
#[utoipa::path(get, path = "/v1/workers", tag = "foreman", params(("kind" = inline(Option<ServiceKind>), Query, description = "List only the workers of this kind")),
    responses((status = 200, body = Workers)))]
async fn list(State(handle): State<Handle>, Query(query): Query<WorkersQuery>) -> Answer<Workers> {
    let workers = handle.snapshot.borrow().report.workers.clone();
    let asked = |worker: &Worker| query.kind.is_none_or(|kind| worker.name.kind == kind);
    Ok(Json(Workers { workers: workers.into_iter().filter(asked).collect() }))
}

/// Returns one of the node's workers.
#[utoipa::path(get, path = "/v1/workers/{name}", tag = "foreman",
    params(("name" = String, Path, description = "The worker's name, such as storage-1")),
    responses((status = 200, body = Worker)))]
async fn show(State(handle): State<Handle>, Path(name): Path<String>) -> Answer<Worker> {
    let name = parse_name(&name)?;
    handle.worker(name).map(Json).ok_or_else(|| {
        let node = &handle.snapshot.borrow().report.node;
        Refusal::Unknown { name, node: node.clone() }.into()
    })
}

async fn create(handle: Handle, request: CreateWorker) -> Answer<Worker> {
    let name = request.name;
    let limit = Duration::from_millis(request.wait_ms.min(MAX_WAIT_MS));
    let exits = handle.worker(name).map_or(0, |worker| worker.exits);
    handle.ask(|answer| Message::Create(request, answer)).await?;
    // One that has ended meanwhile, or ends each time it is started, is not waited for: the caller has others.
    let is_settled = |worker: &Worker| match worker.state {
        WorkerState::Up => true,
        WorkerState::Starting => false,
        WorkerState::Down => worker.exits > exits || worker.exits >= FAILS_AFTER,
    };
    handle
        .wait(limit, |snapshot| {
            let mut workers = snapshot.report.workers.iter();
            workers.any(|worker| worker.name == name && is_settled(worker))
        })
        .await;
    handle.worker(name).map(Json).ok_or_else(|| {
        let detail = format!("{name} was started but has already exited");
        Failure::new(ErrorCode::NotReady, detail)
    })
}

/// Stops a stateless worker permanently.
#[utoipa::path(delete, path = "/v1/workers/{name}", tag = "foreman",
    params(("name" = String, Path, description = "The worker's name, such as sequencer-1")),
    responses((status = 200, body = Deleted)))]
async fn remove(State(handle): State<Handle>, Path(name): Path<String>) -> Answer<Deleted> {
    let name = parse_name(&name)?;
    handle.ask(|answer| Message::Remove(name, answer)).await?;
    Ok(Json(Nothing {}))
}

async fn retire(handle: Handle, request: RetireWorker) -> Answer<Nothing> {
    let (context, coordinators) = (handle.context.clone(), handle.coordinators.clone());
    removal::retire(&context, coordinators, handle, request).await?;
    Ok(Json(Nothing {}))
}

async fn purge(handle: Handle, _: Nothing) -> Answer<Nothing> {
    let workers = handle.snapshot.borrow().report.workers.clone();
    handle.cleaner.purge(&workers).await?;
    Ok(Json(Nothing {}))
}

async fn announce(handle: Handle, announcement: Announcement) -> Answer<AnnounceResponse> {
    let name = announcement.name;
    if let Some(other) = handle.other_announced(&announcement)
        && handle.is_alive(&other).await
    {
        tracing::warn!(worker = %name, process = %other, second = %announcement.pid, "a second process claims the worker's name, and is refused");
        return Err(Refusal::OtherProcess { name }.into());
    }

    let known = announcement.known.clone();
    let response = handle.ask(|answer| Message::Announce(announcement, answer)).await?;
    if !response.may_wait || known.as_ref() != Some(&response) {
        return Ok(Json(response));
    }

    handle.wait(Announcement::WAIT, |snapshot| snapshot.news != response).await;
    let news = handle.snapshot.borrow().news.clone();
    Ok(Json(news))
}

async fn health(handle: Handle, query: HealthQuery) -> Answer<Health> {
    let limit = query.wait.as_deref().map_or(Ok(Duration::ZERO), parse_wait)?;
    handle.wait(limit, |snapshot| snapshot.missing.is_empty()).await;
    Ok(Json(handle.snapshot.borrow().health()))
}

fn parse_name(text: &str) -> Result<ServiceName, Failure> {
    text.parse().map_err(|error: plinth_types::ParseError| {
        Problem::new(ErrorCode::InvalidRequest, error.to_string()).with("field", "name").into()
    })
}

/// A time such as `5s` or `500ms`, cut off at the longest wait.
fn parse_wait(text: &str) -> Result<Duration, Failure> {
    let longest = Duration::from_millis(MAX_WAIT_MS);
    parse_duration(text, "s").map(|wait| wait.min(longest)).ok_or_else(|| {
        let detail = format!("wait={text:?} is not a time such as 5s or 500ms");
        Problem::new(ErrorCode::InvalidRequest, detail).with("field", "wait").into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_are_durations_and_bounded() {
        assert_eq!(parse_wait("5s").ok(), Some(Duration::from_secs(5)));
        assert_eq!(parse_wait("500ms").ok(), Some(Duration::from_millis(500)));
        assert_eq!(parse_wait("99999999999999999999s").ok(), None);
        assert_eq!(parse_wait("5").ok(), Some(Duration::from_secs(5)));
        assert_eq!(parse_wait("1.5s").ok(), Some(Duration::from_millis(1_500)));
        assert_eq!(parse_wait("99999s").ok(), Some(Duration::from_millis(MAX_WAIT_MS)));
        for text in ["", "s", "ms", "-1s", "five"] {
            assert!(parse_wait(text).is_err(), "{text}");
        }
    }
}
