//! The log's endpoints.

use axum::extract::State;
use plinth_api::log::{
    self, Assignment, CatchUpPage, CatchUpRequest, ConfirmQuery, Entry, KeepDeltaRequest,
    KeepRequest, Kept, LockAnswer, LockRequest, PopRequest, ProbeAnswer, ProbeRequest, PullAnswer,
    PullQuery, PushAnswer, SharedPop, SharedPopAnswer, SharedPull, SharedPullAnswer, Status,
};
use plinth_api::loss::KnownCommit;
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Answer, FENCED, Fails as _, Json, Mailbox, Query, Routes, SharedRoutes};
use tracing::Span;
use utoipa_axum::routes;

use crate::driver::Command;

/// Asks the driver.
pub(crate) type Handle = Mailbox<Command>;

/// How what must be durable may fail, beside a wrong epoch.
const WRITE: &[ErrorCode] = &[ErrorCode::Damaged, ErrorCode::DiskFull];
/// How a pull may fail, beside a wrong epoch.
const PULL: &[ErrorCode] =
    &[ErrorCode::NotFound, ErrorCode::TransactionTooOld, ErrorCode::Overloaded, ErrorCode::Damaged];

/// The endpoints and who may call them.
pub(crate) fn shared_routes() -> &'static Routes<Handle> {
    static ROUTES: SharedRoutes<Handle> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<Handle> {
    Routes::new()
        .describe("Plinth log", "The ordered, fsynced record of committed batches.")
        .service(routes!(lock).fails(FENCED).fails(WRITE))
        .service(routes!(known_commit).fails(FENCED).fails(WRITE))
        .service(routes!(assign).fails(FENCED).fails(WRITE))
        .service(routes!(push).fails(FENCED).fails(WRITE).fails(&[ErrorCode::Overloaded]))
        .service(routes!(pull).fails(FENCED).fails(PULL))
        .service(
            routes!(shared_pull).fails(FENCED).fails(&[ErrorCode::Overloaded, ErrorCode::Damaged]),
        )
        .service(routes!(catch_up).fails(FENCED).fails(&[ErrorCode::NotFound, ErrorCode::Damaged]))
        .service(routes!(shared_pop).fails(FENCED).fails(&[ErrorCode::Damaged]))
        .service(routes!(pop).fails(FENCED).fails(&[ErrorCode::NotFound, ErrorCode::Damaged]))
        .service(routes!(confirm).fails(FENCED).fails(&[ErrorCode::Damaged]))
        .service(routes!(probe).fails(WRITE).fails(&[ErrorCode::NotReady]))
        .service(routes!(keep).fails(FENCED).fails(WRITE))
        .service(
            routes!(keep_delta).fails(FENCED).fails(WRITE).fails(&[ErrorCode::PreconditionFailed]),
        )
        .service(routes!(kept).fails(&[ErrorCode::NotReady, ErrorCode::Damaged]))
        .observer(routes!(status).fails(&[ErrorCode::NotReady, ErrorCode::Damaged]))
        .linked(&log::PUSH, |handle, entry| push(State(handle), Json(entry)))
        .linked(&log::PULL, |handle, query| pull(State(handle), Query(query)))
        .linked(&log::SHARED_PULL, |handle, request| shared_pull(State(handle), Json(request)))
        .linked(&log::CATCH_UP, |handle, request| catch_up(State(handle), Json(request)))
        .linked(&log::SHARED_POP, |handle, request| shared_pop(State(handle), Json(request)))
        .linked(&log::POP, |handle, request| pop(State(handle), Json(request)))
        .linked(&log::CONFIRM, |handle, query| confirm(State(handle), Query(query)))
}

/// Locks the log for an epoch. Once the log has responded, it accepts nothing from earlier epochs.
#[utoipa::path(post, path = "/v1/locks", tag = "log", request_body = LockRequest,
    responses((status = 200, body = LockAnswer)))]
async fn lock(
    State(handle): State<Handle>,
    Json(request): Json<LockRequest>,
) -> Answer<LockAnswer> {
    handle.answer(|reply| Command::Lock(request, reply)).await
}

/// Stores a version that a storage knows to be committed. The log returns it to every later lock.
#[utoipa::path(put, path = "/v1/known_commit", tag = "log", request_body = KnownCommit,
    responses((status = 200, body = Nothing)))]
async fn known_commit(
    State(handle): State<Handle>,
    Json(request): Json<KnownCommit>,
) -> Answer<Nothing> {
    handle.answer(|reply| Command::LearnCommit(request, reply)).await
}

/// Assigns a log to an epoch. The log truncates above the recovery version, copies the data that it lacks, and then accepts
/// pushes.
#[utoipa::path(put, path = "/v1/assignment", tag = "log", request_body = Assignment,
    responses((status = 200, body = Nothing)))]
async fn assign(
    State(handle): State<Handle>,
    Json(assignment): Json<Assignment>,
) -> Answer<Nothing> {
    handle.answer(|reply| Command::Assign(assignment, reply)).await
}

/// Appends an entry, and responds once it and all earlier ones are fsynced.
#[utoipa::path(post, path = "/v1/entries", tag = "log", request_body = Entry,
    responses((status = 200, body = PushAnswer)))]
async fn push(State(handle): State<Handle>, Json(entry): Json<Entry>) -> Answer<PushAnswer> {
    let span = Span::current();
    plinth_telemetry::record_version(&span, entry.version.0);
    handle.answer(|reply| Command::Push(entry, span, reply)).await
}

/// Returns a tag's entries after a version, and waits if there are none.
#[utoipa::path(get, path = "/v1/entries", tag = "log", params(PullQuery),
    responses((status = 200, body = PullAnswer)))]
async fn pull(State(handle): State<Handle>, Query(query): Query<PullQuery>) -> Answer<PullAnswer> {
    handle.answer(|reply| Command::Pull(query, reply)).await
}

/// Answers the pulls of several shards together, as soon as one of them has something new.
#[utoipa::path(post, path = "/v1/shared_pulls", tag = "log", request_body = SharedPull,
    responses((status = 200, body = SharedPullAnswer)))]
async fn shared_pull(
    State(handle): State<Handle>,
    Json(request): Json<SharedPull>,
) -> Answer<SharedPullAnswer> {
    handle.answer(|reply| Command::SharedPull(request, reply)).await
}

/// Returns the next entries for another log that has fallen behind.
#[utoipa::path(post, path = "/v1/catch_up", tag = "log", request_body = CatchUpRequest,
    responses((status = 200, body = CatchUpPage)))]
async fn catch_up(
    State(handle): State<Handle>,
    Json(request): Json<CatchUpRequest>,
) -> Answer<CatchUpPage> {
    handle.answer(|reply| Command::CatchUp(request, reply)).await
}

/// Applies the pops of several shards together.
#[utoipa::path(post, path = "/v1/shared_pops", tag = "log", request_body = SharedPop,
    responses((status = 200, body = SharedPopAnswer)))]
async fn shared_pop(
    State(handle): State<Handle>,
    Json(request): Json<SharedPop>,
) -> Answer<SharedPopAnswer> {
    handle.answer(|reply| Command::SharedPop(request, reply)).await
}

/// Reports that a member of a team has the tag's data on disk up to a version.
#[utoipa::path(post, path = "/v1/pops", tag = "log", request_body = PopRequest,
    responses((status = 200, body = Nothing)))]
async fn pop(State(handle): State<Handle>, Json(request): Json<PopRequest>) -> Answer<Nothing> {
    handle.answer(|reply| Command::Pop(request, reply)).await
}

/// Confirms that the log serves an epoch and no later one has locked it.
#[utoipa::path(get, path = "/v1/confirmation", tag = "log", params(ConfirmQuery),
    responses((status = 200, body = Nothing)))]
async fn confirm(
    State(handle): State<Handle>,
    Query(query): Query<ConfirmQuery>,
) -> Answer<Nothing> {
    handle.answer(|reply| Command::Confirm(query.epoch, reply)).await
}

/// Syncs a record and calls some processes, to test whether this log's node is fit for an epoch.
#[utoipa::path(post, path = "/v1/probes", tag = "log", request_body = ProbeRequest,
    responses((status = 200, body = ProbeAnswer)))]
async fn probe(
    State(handle): State<Handle>,
    Json(request): Json<ProbeRequest>,
) -> Answer<ProbeAnswer> {
    handle.answer(|reply| Command::Probe(request, reply)).await
}

#[derive(Clone, Copy, Debug, Default, serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct KeepQuery {
    /// True if the log may respond before the sync. The configuration is then durable no later than the next entry.
    #[serde(default)]
    before_next_entry: bool,
}

/// Stores a configuration on disk.
#[utoipa::path(put, path = "/v1/system_config", tag = "log", params(KeepQuery), request_body = KeepRequest,
    responses((status = 200, body = Nothing)))]
async fn keep(
    State(handle): State<Handle>,
    Query(query): Query<KeepQuery>,
    Json(request): Json<KeepRequest>,
) -> Answer<Nothing> {
    let command =
        if query.before_next_entry { Command::KeepBeforeNextEntry } else { Command::Keep };
    handle.answer(|reply| command(Box::new(request), reply)).await
}

/// Applies a change to the stored configuration.
#[utoipa::path(patch, path = "/v1/system_config", tag = "log", request_body = KeepDeltaRequest,
    responses((status = 200, body = Nothing)))]
async fn keep_delta(
    State(handle): State<Handle>,
    Json(request): Json<KeepDeltaRequest>,
) -> Answer<Nothing> {
    let request =
        request.complete(&handle.ask(Command::Kept).await?).map_err(|problem| *problem)?;
    keep(State(handle), Query(KeepQuery::default()), Json(request)).await
}

/// Returns the stored configuration.
#[utoipa::path(get, path = "/v1/system_config", tag = "log",
    responses((status = 200, body = Kept)))]
async fn kept(State(handle): State<Handle>) -> Answer<Kept> {
    handle.answer(Command::Kept).await
}

/// Returns the log's status.
#[utoipa::path(get, path = "/v1/status", tag = "log", responses((status = 200, body = Status)))]
async fn status(State(handle): State<Handle>) -> Answer<Status> {
    handle.answer(Command::Status).await
}
