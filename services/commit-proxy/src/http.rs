//! The commit proxy's endpoints.

use std::sync::Arc;

use axum::extract::State;
use plinth_api::commit_proxy::{
    self, Assignment, CommitRequest, Committed, EmptyBatchRequest, GroupCommitRequest, Opening,
    Rate, RateAnswer, ReadVersion, ReadVersionRequest, Status,
};
use plinth_api::contention::{RELEASE, RESERVE, ReleaseRequest, ReserveRequest};
use plinth_api::{ErrorCode, Nothing, Problem};
use plinth_service::{Answer, FENCED, Failure, Json, Routes, SharedRoutes, operations};
use plinth_types::Epoch;
use tracing::Span;

use crate::driver::{Event, Handle, Reply};
use crate::refusal::Refusal;
use crate::reservations::Reservations;
use crate::transaction::Transaction;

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

/// The endpoints and who may call them. Commits come through gateways, which know their users; so
/// only services may call here, and only they can mark a transaction as the system's.
pub(crate) fn shared_routes() -> &'static Routes<Shared> {
    static ROUTES: SharedRoutes<Shared> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<Shared> {
    let routes = operations! {
        tag = "commit-proxy";

        /// Assigns the proxy to an epoch, still closed to clients. A lower epoch, or another director of the same epoch, is
        /// refused.
        service: json(commit_proxy::ASSIGN, assign).fails(FENCED);
        /// Opens the proxy to clients.
        service: json(commit_proxy::OPEN, open).fails(FENCED);
        /// Reports the storages' progress, by which the proxy admits commits. Responds once a newer report is needed.
        service: json(commit_proxy::RATE, rate).fails(FENCED).fails(&[ErrorCode::PeerUnavailable]);
        /// Commits a transaction. Responds once a quorum of every tag's logs has it on disk, or once it is certain never to commit.
        /// Otherwise the error is `commit_unknown_result`.
        service: linked_json(commit_proxy::COMMIT, commit).fails(FENCED).fails(COMMIT_REFUSALS);
        /// Commits several writes at consecutive versions, all or none, and returns the last version. Responds like `/v1/commits`.
        /// After the error `unsatisfiable`, commit the members one by one.
        service: linked_json(commit_proxy::GROUP_COMMIT, group_commit)
            .fails(FENCED)
            .fails(COMMIT_REFUSALS)
            .fails(&[ErrorCode::Unsatisfiable]);
        /// Returns a read version that includes every commit acknowledged before the request.
        service: linked_json(commit_proxy::READ_VERSION, read_version)
            .fails(FENCED)
            .fails(&[ErrorCode::Overloaded, ErrorCode::PeerUnavailable]);
        /// Begins the empty batch that follows the last change now, if it is still due. On a link there is no response.
        service: linked_json(commit_proxy::EMPTY_BATCH, empty_batch)
            .fails(FENCED)
            .fails(&[ErrorCode::PeerUnavailable]);
        /// Delays other commits that write some keys, for at most a second. Responds once the earlier ones are decided.
        service: json(RESERVE, reserve).fails(&[ErrorCode::Overloaded]);
        /// Ends a reservation, if it still exists.
        service: json(RELEASE, release);
        /// Returns the commit proxy's status.
        observer: custom(commit_proxy::STATUS, status).fails(&[ErrorCode::NotReady]);
    };
    routes.describe(
        "Plinth commit proxy",
        "Takes commits in batches through the pipeline, and serves read versions.",
    )
}

async fn assign(shared: Shared, assignment: Assignment) -> Answer<Nothing> {
    shared.handle.ask(|reply| Event::Assign(Box::new(assignment), reply)).await?;
    Ok(Json(Nothing {}))
}

async fn open(shared: Shared, opening: Opening) -> Answer<Nothing> {
    shared.handle.ask(|reply| Event::Open(opening, reply)).await?;
    Ok(Json(Nothing {}))
}

async fn commit(shared: Shared, request: CommitRequest) -> Answer<Committed> {
    let epoch = request.epoch;
    let transaction =
        Transaction::validate(request).map_err(|error| Failure::from(Problem::from(error)))?;
    submit(&shared, epoch, transaction).await
}

async fn group_commit(shared: Shared, request: GroupCommitRequest) -> Answer<Committed> {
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

async fn reserve(shared: Shared, request: ReserveRequest) -> Answer<Nothing> {
    shared.reservations.reserve(&request).await?;
    Ok(Json(Nothing {}))
}

async fn release(shared: Shared, request: ReleaseRequest) -> Answer<Nothing> {
    shared.reservations.release(request.id);
    Ok(Json(Nothing {}))
}

async fn read_version(shared: Shared, request: ReadVersionRequest) -> Answer<ReadVersion> {
    shared.handle.answer(|reply: Reply<_>| Event::ReadVersion(request, reply.into())).await
}

async fn empty_batch(shared: Shared, request: EmptyBatchRequest) -> Answer<Nothing> {
    shared.handle.ask(|reply| Event::EmptyBatch(request.epoch, reply)).await?;
    Ok(Json(Nothing {}))
}

async fn rate(shared: Shared, rate: Rate) -> Answer<RateAnswer> {
    shared.handle.answer(|reply| Event::Rate(rate, reply)).await
}

async fn status(State(shared): State<Shared>) -> Answer<Status> {
    shared.handle.answer(Event::Status).await
}
