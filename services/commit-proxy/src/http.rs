//! The commit proxy's endpoints.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRef, State};
use plinth_api::commit_proxy::{
    AWAIT_COMMIT, Assignment, COMMIT, CommitRequest, Committed, GROUP_COMMIT, GroupCommitRequest,
    Opening, READ_VERSION, Rate, RateAnswer, ReadVersion, ReadVersionRequest, Status,
};
use plinth_api::contention::{ReleaseRequest, ReserveRequest};
use plinth_api::sequencer::{CommittedRequest, CommittedVersion};
use plinth_api::{ErrorCode, Nothing, Problem};
use plinth_service::{Answer, FENCED, Fails as _, Failure, Json, Routes, SharedRoutes};
use plinth_types::Epoch;
use tokio::time::timeout;
use tracing::Span;
use utoipa_axum::routes;

use crate::driver::{Event, Handle, Reply};
use crate::refusal::Refusal;
use crate::reservations::Reservations;
use crate::transaction::Transaction;

/// The longest wait for a version to be committed.
const COMMIT_WAIT: Duration = Duration::from_secs(1);

/// How a commit may fail.
const COMMIT_REFUSALS: &[ErrorCode] = &[
    ErrorCode::Conflict,
    ErrorCode::TransactionTooOld,
    ErrorCode::CommitUnknownResult,
    ErrorCode::LimitExceeded,
    ErrorCode::Overloaded,
    ErrorCode::PeerUnavailable,
    ErrorCode::DiskFull,
];

/// The state of the handlers.
#[derive(Clone)]
pub(crate) struct Shared {
    handle: Handle,
    reservations: Arc<Reservations>,
}

impl Shared {
    pub(crate) fn new(handle: Handle) -> Shared {
        Shared { handle, reservations: Arc::default() }
    }
}

impl FromRef<Shared> for Handle {
    fn from_ref(shared: &Shared) -> Handle {
        shared.handle.clone()
    }
}

/// The endpoints and who may call them. Commits come through gateways, which know their users; so
/// only services may call here, and only they can mark a transaction as the system's.
pub(crate) fn shared_routes() -> &'static Routes<Shared> {
    static ROUTES: SharedRoutes<Shared> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<Shared> {
    Routes::new()
        .describe(
            "Plinth commit proxy",
            "Takes commits in batches through the pipeline, and serves read versions.",
        )
        .service(routes!(assign).fails(FENCED))
        .service(routes!(open).fails(FENCED))
        .service(routes!(rate).fails(FENCED).fails(&[ErrorCode::PeerUnavailable]))
        .service(routes!(commit).fails(FENCED).fails(COMMIT_REFUSALS))
        .service(
            routes!(group_commit)
                .fails(FENCED)
                .fails(COMMIT_REFUSALS)
                .fails(&[ErrorCode::Unsatisfiable]),
        )
        .service(
            routes!(read_version)
                .fails(FENCED)
                .fails(&[ErrorCode::Overloaded, ErrorCode::PeerUnavailable]),
        )
        .service(
            routes!(await_commit)
                .fails(FENCED)
                .fails(&[ErrorCode::Overloaded, ErrorCode::PeerUnavailable]),
        )
        .service(routes!(reserve).fails(&[ErrorCode::Overloaded]))
        .service(routes!(release))
        .observer(routes!(status).fails(&[ErrorCode::NotReady]))
        .linked(&COMMIT, |shared, request| commit(State(shared), Json(request)))
        .linked(&GROUP_COMMIT, |shared, request| group_commit(State(shared), Json(request)))
        .linked(&AWAIT_COMMIT, |shared: Shared, request| {
            await_commit(State(shared.handle), Json(request))
        })
        .linked(&READ_VERSION, |shared: Shared, request| {
            read_version(State(shared.handle), Json(request))
        })
}

/// Assigns the proxy to an epoch, still closed to clients. A lower epoch, or another director of the same epoch, is
/// refused.
#[utoipa::path(put, path = "/v1/assignment", tag = "commit-proxy", request_body = Assignment,
    responses((status = 200, body = Nothing)))]
async fn assign(
    State(handle): State<Handle>,
    Json(assignment): Json<Assignment>,
) -> Answer<Nothing> {
    handle.ask(|reply| Event::Assign(Box::new(assignment), reply)).await?;
    Ok(Json(Nothing {}))
}

/// Opens the proxy to clients.
#[utoipa::path(put, path = "/v1/opening", tag = "commit-proxy", request_body = Opening,
    responses((status = 200, body = Nothing)))]
async fn open(State(handle): State<Handle>, Json(opening): Json<Opening>) -> Answer<Nothing> {
    handle.ask(|reply| Event::Open(opening, reply)).await?;
    Ok(Json(Nothing {}))
}

/// Commits a transaction. Responds once a quorum of every tag's logs has it on disk, or once it is certain never to commit.
/// Otherwise the error is `commit_unknown_result`.
#[utoipa::path(post, path = "/v1/commits", tag = "commit-proxy", request_body = CommitRequest,
    responses((status = 200, body = Committed)))]
async fn commit(
    State(shared): State<Shared>,
    Json(request): Json<CommitRequest>,
) -> Answer<Committed> {
    let epoch = request.epoch;
    let transaction =
        Transaction::validate(request).map_err(|error| Failure::from(Problem::from(error)))?;
    submit(&shared, epoch, transaction).await
}

/// Commits several writes at consecutive versions, all or none, and returns the last version. Responds like `/v1/commits`.
/// After the error `unsatisfiable`, commit the members one by one.
#[utoipa::path(post, path = "/v1/group_commits", tag = "commit-proxy", request_body = GroupCommitRequest,
    responses((status = 200, body = Committed)))]
async fn group_commit(
    State(shared): State<Shared>,
    Json(request): Json<GroupCommitRequest>,
) -> Answer<Committed> {
    let epoch = request.commit.epoch;
    let group = Transaction::validate_group(request)
        .map_err(|error| Failure::from(Problem::from(error)))?;

    // A reservation must delay only the writers of its keys.
    if group.is_divisible && shared.reservations.covers(&group) {
        let refusal = Refusal::Group { why: "one of its keys is reserved" };
        return Err(Failure::from(Problem::from(refusal)));
    }
    submit(&shared, epoch, group).await
}

async fn submit(shared: &Shared, epoch: Epoch, transaction: Transaction) -> Answer<Committed> {
    let Shared { handle, reservations } = shared;
    let _in_flight = reservations.admit(&transaction).await;

    // Where the proxy ends with the commit in hand, nobody can tell what became of it.
    let event = |reply: Reply<_>| Event::Commit(epoch, transaction, reply.into());
    let committed = handle.ask_or(ErrorCode::CommitUnknownResult, event).await?;
    plinth_telemetry::record_version(&Span::current(), committed.version.0);
    Ok(Json(committed))
}

/// Delays other commits that write some keys, for at most a second. Responds once the earlier ones are decided.
#[utoipa::path(post, path = "/v1/reservations", tag = "commit-proxy", request_body = ReserveRequest,
    responses((status = 200, body = Nothing)))]
async fn reserve(
    State(shared): State<Shared>,
    Json(request): Json<ReserveRequest>,
) -> Answer<Nothing> {
    shared.reservations.reserve(&request).await?;
    Ok(Json(Nothing {}))
}

/// Ends a reservation, if it still exists.
#[utoipa::path(post, path = "/v1/releases", tag = "commit-proxy", request_body = ReleaseRequest,
    responses((status = 200, body = Nothing)))]
async fn release(
    State(shared): State<Shared>,
    Json(request): Json<ReleaseRequest>,
) -> Answer<Nothing> {
    shared.reservations.release(request.id);
    Ok(Json(Nothing {}))
}

/// Returns a read version that includes every commit acknowledged before the request.
#[utoipa::path(post, path = "/v1/read_versions", tag = "commit-proxy", request_body = ReadVersionRequest,
    responses((status = 200, body = ReadVersion)))]
async fn read_version(
    State(handle): State<Handle>,
    Json(request): Json<ReadVersionRequest>,
) -> Answer<ReadVersion> {
    handle.answer(|reply: Reply<_>| Event::ReadVersion(request, reply.into())).await
}

/// Waits up to a second until this proxy knows a version to be committed, and returns the newest such version.
#[utoipa::path(post, path = "/v1/commit_waits", tag = "commit-proxy", request_body = CommittedRequest,
    responses((status = 200, body = CommittedVersion)))]
async fn await_commit(
    State(handle): State<Handle>,
    Json(request): Json<CommittedRequest>,
) -> Answer<CommittedVersion> {
    let version = request.version;
    let committed = handle.answer(|reply| Event::AwaitCommit(request, reply));
    timeout(COMMIT_WAIT, committed).await.map_err(|_| {
        let detail = format!("version {version} is not known to be committed");
        Failure::new(ErrorCode::NotReady, detail)
    })?
}

/// Reports the storages' progress, by which the proxy admits commits. Responds once a newer report is needed.
#[utoipa::path(put, path = "/v1/rate", tag = "commit-proxy", request_body = Rate,
    responses((status = 200, body = RateAnswer)))]
async fn rate(State(handle): State<Handle>, Json(rate): Json<Rate>) -> Answer<RateAnswer> {
    handle.answer(|reply| Event::Rate(rate, reply)).await
}

/// Returns the commit proxy's status.
#[utoipa::path(get, path = "/v1/status", tag = "commit-proxy", responses((status = 200, body = Status)))]
async fn status(State(handle): State<Handle>) -> Answer<Status> {
    handle.answer(Event::Status).await
}
