//! The sequencer's endpoints.

use axum::extract::State;
use plinth_api::sequencer::{
    Assignment, BatchReport, COMMIT_VERSION, COMMITTED, CommitVersion, CommitVersionRequest,
    CommittedVersion, LatestCommit, READ_VERSION, ReadVersionQuery, Status,
};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Answer, FENCED, Fails as _, Json, Query, Routes, SharedRoutes};
use plinth_telemetry::record_version;
use tracing::Span;
use utoipa_axum::routes;

use crate::driver::{Event, Handle};

/// The endpoints and who may call them.
pub(crate) fn shared_routes() -> &'static Routes<Handle> {
    static ROUTES: SharedRoutes<Handle> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<Handle> {
    Routes::new()
        .describe(
            "Plinth sequencer",
            "Hands out commit versions and knows the latest committed one.",
        )
        .service(routes!(assign).fails(FENCED))
        .service(routes!(commit_version).fails(FENCED).fails(&[ErrorCode::Overloaded]))
        .service(routes!(report).fails(FENCED))
        .service(routes!(read_version).fails(FENCED))
        .observer(routes!(status).fails(&[ErrorCode::NotReady]))
        .linked(&COMMIT_VERSION, |handle, request| commit_version(State(handle), Json(request)))
        .linked(&COMMITTED, |handle, request| report(State(handle), Json(request)))
        .linked(&READ_VERSION, |handle, query| read_version(State(handle), Query(query)))
}

/// Starts an epoch. Refuses a lower epoch, and the same epoch from another director.
#[utoipa::path(put, path = "/v1/assignment", tag = "sequencer", request_body = Assignment,
    responses((status = 200, body = Nothing)))]
async fn assign(
    State(handle): State<Handle>,
    Json(assignment): Json<Assignment>,
) -> Answer<Nothing> {
    handle.ask(|reply| Event::Assign(assignment, reply)).await?;
    Ok(Json(Nothing {}))
}

/// Hands out the version of a batch. The same (proxy, request) always gets the same answer.
#[utoipa::path(post, path = "/v1/commit_versions", tag = "sequencer", request_body = CommitVersionRequest,
    responses((status = 200, body = CommitVersion)))]
async fn commit_version(
    State(handle): State<Handle>,
    Json(request): Json<CommitVersionRequest>,
) -> Answer<CommitVersion> {
    let given = handle.ask(|reply| Event::CommitVersion(request, reply)).await?;
    record_version(&Span::current(), given.version.0);
    Ok(Json(given))
}

/// Records a batch that a quorum of the logs has acknowledged, and returns the latest committed version.
#[utoipa::path(post, path = "/v1/committed_versions", tag = "sequencer", request_body = BatchReport,
    responses((status = 200, body = CommittedVersion)))]
async fn report(
    State(handle): State<Handle>,
    Json(request): Json<BatchReport>,
) -> Answer<CommittedVersion> {
    record_version(&Span::current(), request.version.0);
    let version = handle.ask(|reply| Event::Report(request, reply)).await?;
    Ok(Json(CommittedVersion { version }))
}

/// Returns the latest committed version. It is valid as a read version only after a quorum of the logs has confirmed,
/// since the request began, that it still serves the epoch.
#[utoipa::path(get, path = "/v1/read_version", tag = "sequencer", params(ReadVersionQuery),
    responses((status = 200, body = LatestCommit)))]
async fn read_version(
    State(handle): State<Handle>,
    Query(query): Query<ReadVersionQuery>,
) -> Answer<LatestCommit> {
    Ok(Json(handle.ask(|reply| Event::Committed(query.epoch, reply)).await?))
}

/// Returns the sequencer's status.
#[utoipa::path(get, path = "/v1/status", tag = "sequencer", responses((status = 200, body = Status)))]
async fn status(State(handle): State<Handle>) -> Answer<Status> {
    handle.answer(Event::Status).await
}
