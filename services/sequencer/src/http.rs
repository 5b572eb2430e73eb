//! The sequencer's endpoints.

use axum::extract::State;
use plinth_api::sequencer::{
    self, Assignment, BatchReport, CommitVersion, CommitVersionRequest, CommittedVersion,
    LatestCommit, ReadVersionQuery, Status,
};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Answer, FENCED, Json, Routes, SharedRoutes, operations};
use plinth_telemetry::record_version;
use tracing::Span;

use crate::driver::{Event, Handle};

/// The endpoints and who may call them.
pub(crate) fn shared_routes() -> &'static Routes<Handle> {
    static ROUTES: SharedRoutes<Handle> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<Handle> {
    let routes = operations! {
        tag = "sequencer";

        /// Starts an epoch. Refuses a lower epoch, and the same epoch from another director.
        service: json(sequencer::ASSIGN, assign).fails(FENCED);
        /// Hands out the version of a batch. The same (proxy, request) always gets the same answer.
        service: linked_json(sequencer::COMMIT_VERSION, commit_version)
            .fails(FENCED)
            .fails(&[ErrorCode::Overloaded]);
        /// Records a batch that a quorum of the logs has acknowledged, and returns the latest committed version.
        service: linked_json(sequencer::COMMITTED, report).fails(FENCED);
        /// Returns the latest committed version. It is valid as a read version only after a quorum of the logs has confirmed,
        /// since the request began, that it still serves the epoch.
        service: linked_query(sequencer::READ_VERSION, read_version).fails(FENCED);
        /// Returns the sequencer's status.
        observer: custom(sequencer::STATUS, status).fails(&[ErrorCode::NotReady]);
    };
    routes.describe(
        "Plinth sequencer",
        "Hands out commit versions and knows the latest committed one.",
    )
}

async fn assign(handle: Handle, assignment: Assignment) -> Answer<Nothing> {
    handle.ask(|reply| Event::Assign(assignment, reply)).await?;
    Ok(Json(Nothing {}))
}

async fn commit_version(handle: Handle, request: CommitVersionRequest) -> Answer<CommitVersion> {
    let given = handle.ask(|reply| Event::CommitVersion(request, reply)).await?;
    record_version(&Span::current(), given.version.0);
    Ok(Json(given))
}

async fn report(handle: Handle, request: BatchReport) -> Answer<CommittedVersion> {
    record_version(&Span::current(), request.version.0);
    let version = handle.ask(|reply| Event::Report(request, reply)).await?;
    Ok(Json(CommittedVersion { version }))
}

async fn read_version(handle: Handle, query: ReadVersionQuery) -> Answer<LatestCommit> {
    Ok(Json(handle.ask(|reply| Event::Committed(query.epoch, reply)).await?))
}

async fn status(State(handle): State<Handle>) -> Answer<Status> {
    handle.answer(Event::Status).await
}
