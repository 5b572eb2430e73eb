//! The log's endpoints.

use axum::extract::State;
use plinth_api::log::{
    self, Assignment, CatchUpPage, CatchUpRequest, CommitNotice, ConfirmQuery, Entry,
    KeepDeltaRequest, KeepRequest, Kept, LockAnswer, LockRequest, PopRequest, ProbeAnswer,
    ProbeRequest, PullAnswer, PullQuery, PushAnswer, SharedPop, SharedPopAnswer, SharedPull,
    SharedPullAnswer, Status,
};
use plinth_api::loss::{KNOWN_COMMIT, KnownCommit};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Answer, FENCED, Json, Mailbox, Query, Routes, SharedRoutes, operations};
use tracing::Span;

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
    let routes = operations! {
        tag = "log";

        /// Locks the log for an epoch. Once the log has responded, it accepts nothing from earlier epochs.
        service: json(log::LOCK, lock).fails(FENCED).fails(WRITE);
        /// Stores a version that a storage knows to be committed. The log returns it to every later lock.
        service: json(KNOWN_COMMIT, known_commit).fails(FENCED).fails(WRITE);
        /// Assigns a log to an epoch. The log truncates above the recovery version, copies the data that it lacks, and then accepts
        /// pushes.
        service: json(log::ASSIGN, assign).fails(FENCED).fails(WRITE);
        /// Appends an entry, and responds once it and all earlier ones are fsynced.
        service: linked_json(log::PUSH, push)
            .fails(FENCED)
            .fails(WRITE)
            .fails(&[ErrorCode::Overloaded]);
        /// Tells the log, in memory only, that a version is committed. On a link there is no response.
        service: linked_json(log::COMMIT_NOTICE, commit_notice)
            .fails(FENCED)
            .fails(&[ErrorCode::Damaged]);
        /// Returns a tag's entries after a version, and waits if there are none.
        service: linked_query(log::PULL, pull).fails(FENCED).fails(PULL);
        /// Answers the pulls of several shards together, as soon as one of them has something new.
        service: linked_json(log::SHARED_PULL, shared_pull)
            .fails(FENCED)
            .fails(&[ErrorCode::Overloaded, ErrorCode::Damaged]);
        /// Returns the next entries for another log that has fallen behind.
        service: linked_json(log::CATCH_UP, catch_up)
            .fails(FENCED)
            .fails(&[ErrorCode::NotFound, ErrorCode::Damaged]);
        /// Applies the pops of several shards together.
        service: linked_json(log::SHARED_POP, shared_pop)
            .fails(FENCED)
            .fails(&[ErrorCode::Damaged]);
        /// Reports that a member of a team has the tag's data on disk up to a version.
        service: linked_json(log::POP, pop)
            .fails(FENCED)
            .fails(&[ErrorCode::NotFound, ErrorCode::Damaged]);
        /// Confirms that the log serves an epoch and no later one has locked it.
        service: linked_query(log::CONFIRM, confirm).fails(FENCED).fails(&[ErrorCode::Damaged]);
        /// Syncs a record and calls some processes, to test whether this log's node is fit for an epoch.
        service: json(log::PROBE, probe).fails(WRITE).fails(&[ErrorCode::NotReady]);
        /// Stores a configuration on disk.
        service: custom(log::KEEP, keep).parameters::<KeepQuery>().fails(FENCED).fails(WRITE);
        /// Applies a change to the stored configuration.
        service: json(log::KEEP_DELTA, keep_delta)
            .fails(FENCED)
            .fails(WRITE)
            .fails(&[ErrorCode::PreconditionFailed]);
        /// Returns the stored configuration.
        service: custom(log::KEPT, kept).fails(&[ErrorCode::NotReady, ErrorCode::Damaged]);
        /// Returns the log's status.
        observer: custom(log::STATUS, status).fails(&[ErrorCode::NotReady, ErrorCode::Damaged]);
    };
    routes.describe("Plinth log", "The ordered, fsynced record of committed batches.")
}

async fn lock(handle: Handle, request: LockRequest) -> Answer<LockAnswer> {
    handle.answer(|reply| Command::Lock(request, reply)).await
}

async fn known_commit(handle: Handle, request: KnownCommit) -> Answer<Nothing> {
    handle.answer(|reply| Command::LearnCommit(request, reply)).await
}

async fn assign(handle: Handle, assignment: Assignment) -> Answer<Nothing> {
    handle.answer(|reply| Command::Assign(assignment, reply)).await
}

async fn push(handle: Handle, entry: Entry) -> Answer<PushAnswer> {
    let span = Span::current();
    plinth_telemetry::record_version(&span, entry.version.0);
    handle.answer(|reply| Command::Push(entry, span, reply)).await
}

async fn commit_notice(handle: Handle, notice: CommitNotice) -> Answer<Nothing> {
    handle.answer(|reply| Command::CommitNotice(notice, reply)).await
}

async fn pull(handle: Handle, query: PullQuery) -> Answer<PullAnswer> {
    handle.answer(|reply| Command::Pull(query, reply)).await
}

async fn shared_pull(handle: Handle, request: SharedPull) -> Answer<SharedPullAnswer> {
    handle.answer(|reply| Command::SharedPull(request, reply)).await
}

async fn catch_up(handle: Handle, request: CatchUpRequest) -> Answer<CatchUpPage> {
    handle.answer(|reply| Command::CatchUp(request, reply)).await
}

async fn shared_pop(handle: Handle, request: SharedPop) -> Answer<SharedPopAnswer> {
    handle.answer(|reply| Command::SharedPop(request, reply)).await
}

async fn pop(handle: Handle, request: PopRequest) -> Answer<Nothing> {
    handle.answer(|reply| Command::Pop(request, reply)).await
}

async fn confirm(handle: Handle, query: ConfirmQuery) -> Answer<Nothing> {
    handle.answer(|reply| Command::Confirm(query.epoch, reply)).await
}

async fn probe(handle: Handle, request: ProbeRequest) -> Answer<ProbeAnswer> {
    handle.answer(|reply| Command::Probe(request, reply)).await
}

#[derive(Clone, Copy, Debug, Default, serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct KeepQuery {
    /// True if the log may respond before the sync. The configuration is then durable no later than the next entry.
    #[serde(default)]
    before_next_entry: bool,
}

async fn keep(
    State(handle): State<Handle>,
    Query(query): Query<KeepQuery>,
    Json(request): Json<KeepRequest>,
) -> Answer<Nothing> {
    let command =
        if query.before_next_entry { Command::KeepBeforeNextEntry } else { Command::Keep };
    handle.answer(|reply| command(Box::new(request), reply)).await
}

async fn keep_delta(handle: Handle, request: KeepDeltaRequest) -> Answer<Nothing> {
    let request =
        request.complete(&handle.ask(Command::Kept).await?).map_err(|problem| *problem)?;
    keep(State(handle), Query(KeepQuery::default()), Json(request)).await
}

async fn kept(State(handle): State<Handle>) -> Answer<Kept> {
    handle.answer(Command::Kept).await
}

async fn status(State(handle): State<Handle>) -> Answer<Status> {
    handle.answer(Command::Status).await
}
