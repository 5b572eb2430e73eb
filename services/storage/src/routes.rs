//! The storage's endpoints.

mod check;
mod checksum;
mod compat;
mod copies;
mod feed;
mod key_watch;
mod rows;

use axum::extract::State;
use plinth_api::log::{KeepDeltaRequest, KeepRequest, Kept};
use plinth_api::loss::LossReport;
use plinth_api::shards::{MeasureRequest, Measurement, SweepRequest};
use plinth_api::space::{FolderEstimateRequest, RangeUsage};
use plinth_api::storage::{
    self, Assignment, ChangesAnswer, ChangesRequest, KeyRowsAnswer, KeyRowsRequest, Page,
    PageRequest, PastRead, PastRows, RangeRows, RangeRowsRequest, ReadAnswer, ReadBatch,
    ReadBatchAnswer, ReadRequest, RowChanges, RowWatchAnswer, RowWatchRequest, ShardConfig,
    ShardConfigQuery, Size, SizeRequest, Status, SummaryRequest, SummaryResponse, WatchAnswer,
    WatchRequest,
};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Answer, FENCED, Fails, Json, Query, Routes, STORED, SharedRoutes};
use utoipa_axum::routes;

use crate::command::{Command, Handle};

/// How a read may fail, beside a wrong epoch and the disk.
const READ: &[ErrorCode] = &[
    ErrorCode::FutureVersion,
    ErrorCode::TransactionTooOld,
    ErrorCode::WrongShard,
    ErrorCode::LimitExceeded,
    ErrorCode::Overloaded,
];

/// Declares the failures of a read.
fn reading<T: Fails>(routes: T) -> T {
    routes.fails(FENCED).fails(STORED).fails(READ)
}

/// The endpoints and who may call them.
pub(crate) fn shared_routes() -> &'static Routes<Handle> {
    static ROUTES: SharedRoutes<Handle> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<Handle> {
    Routes::new()
        .describe("Plinth storage", "Applies the logs, and serves reads at a version.")
        .service(
            routes!(assign).fails(FENCED).fails(STORED).fails(&[ErrorCode::PreconditionFailed]),
        )
        .service(routes!(loss_report).fails(&[ErrorCode::NotReady]))
        .service(reading(routes!(read)))
        .service(routes!(read_batch).fails(&[ErrorCode::NotReady]))
        .service(reading(routes!(past_read)))
        .service(reading(routes!(size)))
        .service(reading(routes!(watch)))
        .service(reading(routes!(watch_row)))
        .service(reading(routes!(changes)).fails(&[ErrorCode::HistoryGone]))
        .service(routes!(key_rows).fails(&[ErrorCode::NotReady, ErrorCode::LimitExceeded]))
        .service(reading(routes!(range_rows)))
        .service(reading(routes!(row_changes)).fails(&[ErrorCode::HistoryGone]))
        .service(reading(routes!(feed::applied_changes)).fails(&[ErrorCode::HistoryGone]))
        .service(reading(routes!(feed::filtered_changes)).fails(&[ErrorCode::HistoryGone]))
        .service(reading(routes!(page)))
        .service(reading(routes!(copies::packed_page)))
        .service(reading(routes!(copies::history_page)).fails(&[ErrorCode::HistoryGone]))
        .service(reading(routes!(summary)))
        .service(routes!(shard_config).fails(STORED).fails(&[
            ErrorCode::NotReady,
            ErrorCode::FutureVersion,
            ErrorCode::Overloaded,
        ]))
        .service(reading(routes!(check::checksum)))
        .service(reading(routes!(check::estimate_size)))
        .service(reading(routes!(check::scrub)))
        .service(routes!(check::checkpoint).fails(&[ErrorCode::NotReady]))
        .service(routes!(measure).fails(FENCED).fails(&[ErrorCode::NotReady]))
        .service(
            routes!(estimate_folders)
                .fails(FENCED)
                .fails(&[ErrorCode::NotReady, ErrorCode::WrongShard]),
        )
        .service(routes!(sweep).fails(FENCED).fails(STORED).fails(&[ErrorCode::NotReady]))
        .service(routes!(keep).fails(FENCED).fails(STORED))
        .service(
            routes!(keep_delta).fails(FENCED).fails(STORED).fails(&[ErrorCode::PreconditionFailed]),
        )
        .service(routes!(kept).fails(STORED).fails(&[ErrorCode::NotReady]))
        .observer(routes!(status).fails(&[ErrorCode::NotReady, ErrorCode::Damaged]))
        .linked(&storage::READ_KEY_ROWS, |handle, request| key_rows(State(handle), Json(request)))
        .linked(&storage::READ_RANGE_ROWS, |handle, it| range_rows(State(handle), Json(it)))
        .linked(&storage::APPLIED_CHANGES, |handle, request| {
            feed::applied_changes(State(handle), Json(request))
        })
        .linked(&storage::ROW_CHANGES, |handle, request| row_changes(State(handle), Json(request)))
        .linked(&storage::PACKED_PAGE, |handle, it| copies::packed_page(State(handle), Json(it)))
        .linked(&storage::HISTORY_PAGE, |handle, it| copies::history_page(State(handle), Json(it)))
        .linked(&storage::READ, |handle, request| read(State(handle), Json(request)))
        .linked(&storage::PAST_READ, |handle, request| past_read(State(handle), Json(request)))
        .linked(&storage::READ_BATCH, |handle, batch| read_batch(State(handle), Json(batch)))
}

/// Assigns a storage to an epoch. The storage discards versions above the recovery version, and then pulls from the epoch's
/// logs. A lower epoch, or another director of the same epoch, is refused. Fails with `precondition_failed` if a recovery has
/// discarded a version that the storage knows to be committed.
#[utoipa::path(put, path = "/v1/assignment", tag = "storage", request_body = Assignment,
    responses((status = 200, body = Nothing)))]
async fn assign(
    State(handle): State<Handle>,
    Json(assignment): Json<Assignment>,
) -> Answer<Nothing> {
    handle.answer(|reply| Command::Assign(assignment, reply)).await
}

/// Returns the discarded commits for which the storage has refused its latest assignment, if any.
#[utoipa::path(get, path = "/v1/loss_report", tag = "storage",
    responses((status = 200, body = LossReport)))]
async fn loss_report(State(handle): State<Handle>) -> Answer<LossReport> {
    handle.answer(Command::LossReport).await
}

/// Reads keys and ranges at one version. It waits shortly for a version that has not arrived.
#[utoipa::path(post, path = "/v1/reads", tag = "storage", request_body = ReadRequest,
    responses((status = 200, body = ReadAnswer)))]
async fn read(
    State(handle): State<Handle>,
    Json(request): Json<ReadRequest>,
) -> Answer<ReadAnswer> {
    compat::read(&handle, request).await.map(Json)
}

/// Reads keys for several readers at once. Each read succeeds or fails on its own, and waits only briefly for a version
/// that has not arrived.
#[utoipa::path(post, path = "/v1/read_batches", tag = "storage", request_body = ReadBatch,
    responses((status = 200, body = ReadBatchAnswer)))]
async fn read_batch(
    State(handle): State<Handle>,
    Json(batch): Json<ReadBatch>,
) -> Answer<ReadBatchAnswer> {
    compat::read_batch(&handle, batch).await.map(Json)
}

/// Reads users' keys at any version that the history still covers.
#[utoipa::path(post, path = "/v1/past_reads", tag = "storage", request_body = PastRead,
    responses((status = 200, body = PastRows)))]
async fn past_read(
    State(handle): State<Handle>,
    Json(request): Json<PastRead>,
) -> Answer<PastRows> {
    compat::past_read(&handle, request).await.map(Json)
}

/// Counts keys and bytes of a range as it is now, from its beginning on, a few megabytes at a time.
#[utoipa::path(post, path = "/v1/sizes", tag = "storage", request_body = SizeRequest,
    responses((status = 200, body = Size)))]
async fn size(State(handle): State<Handle>, Json(request): Json<SizeRequest>) -> Answer<Size> {
    rows::size(&handle, request).await.map(Json)
}

/// Waits until a key has a committed value that differs from the caller's. A watch ends with its epoch; after
/// `stale_epoch`, begin it again.
#[utoipa::path(post, path = "/v1/watches", tag = "storage", request_body = WatchRequest,
    responses((status = 200, body = WatchAnswer)))]
async fn watch(
    State(handle): State<Handle>,
    Json(request): Json<WatchRequest>,
) -> Answer<WatchAnswer> {
    key_watch::watch(&handle, request.into()).await.map(|answer| Json(answer.into()))
}

/// As `/v1/watches`, but with the key's header, and without a long value.
#[utoipa::path(post, path = "/v1/row_watches", tag = "storage", request_body = RowWatchRequest,
    responses((status = 200, body = RowWatchAnswer)))]
async fn watch_row(
    State(handle): State<Handle>,
    Json(request): Json<RowWatchRequest>,
) -> Answer<RowWatchAnswer> {
    key_watch::watch(&handle, request).await.map(Json)
}

/// Returns the committed changes of ranges after a version, in order, and waits for the first one. Fails with
/// `history_gone` if some of them have expired.
#[utoipa::path(post, path = "/v1/changes", tag = "storage", request_body = ChangesRequest,
    responses((status = 200, body = ChangesAnswer)))]
async fn changes(
    State(handle): State<Handle>,
    Json(request): Json<ChangesRequest>,
) -> Answer<ChangesAnswer> {
    handle.ask(|reply| Command::Changes(request, reply)).await.map(|changes| Json(changes.into()))
}

/// Returns changes as `/v1/changes` does, with whole rows.
#[utoipa::path(post, path = "/v1/row_changes", tag = "storage", request_body = ChangesRequest,
    responses((status = 200, body = RowChanges)))]
async fn row_changes(
    State(handle): State<Handle>,
    Json(request): Json<ChangesRequest>,
) -> Answer<RowChanges> {
    handle.answer(|reply| Command::Changes(request, reply)).await
}

/// Reads the rows of keys for several readers at once. Each read succeeds or fails on its own.
#[utoipa::path(post, path = "/v1/key_rows", tag = "storage", request_body = KeyRowsRequest,
    responses((status = 200, body = KeyRowsAnswer)))]
async fn key_rows(
    State(handle): State<Handle>,
    Json(request): Json<KeyRowsRequest>,
) -> Answer<KeyRowsAnswer> {
    rows::key_rows(&handle, request).await.map(Json)
}

/// Reads or counts the first rows of a range, at a recent version or at one that the history still covers.
#[utoipa::path(post, path = "/v1/range_rows", tag = "storage", request_body = RangeRowsRequest,
    responses((status = 200, body = RangeRows)))]
async fn range_rows(
    State(handle): State<Handle>,
    Json(request): Json<RangeRowsRequest>,
) -> Answer<RangeRows> {
    rows::range_rows(&handle, request).await.map(Json)
}

/// Returns a page of the data on disk, for a storage that copies the tag.
#[utoipa::path(post, path = "/v1/pages", tag = "storage", request_body = PageRequest,
    responses((status = 200, body = Page)))]
async fn page(State(handle): State<Handle>, Json(request): Json<PageRequest>) -> Answer<Page> {
    copies::json_page(&handle, request).await.map(Json)
}

/// Summarizes which keys of a tag have changed, so that quiet watches can resume at a new copy.
#[utoipa::path(post, path = "/v1/summaries", tag = "storage", request_body = SummaryRequest,
    responses((status = 200, body = SummaryResponse)))]
async fn summary(
    State(handle): State<Handle>,
    Json(request): Json<SummaryRequest>,
) -> Answer<SummaryResponse> {
    handle.answer(|reply| Command::Summary(request, reply)).await
}

/// Returns the configuration that the system shard has on disk, even before an assignment. Can wait until a version is
/// durable.
#[utoipa::path(get, path = "/v1/shard_config", tag = "storage", params(ShardConfigQuery),
    responses((status = 200, body = ShardConfig)))]
async fn shard_config(
    State(handle): State<Handle>,
    Query(query): Query<ShardConfigQuery>,
) -> Answer<ShardConfig> {
    handle.answer(|reply| Command::ShardConfig(query, reply)).await
}

/// Returns the size and load of each shard. The first request starts a scan, and shards appear as it passes them.
#[utoipa::path(post, path = "/v1/measurements", tag = "storage", request_body = MeasureRequest,
    responses((status = 200, body = Measurement)))]
async fn measure(
    State(handle): State<Handle>,
    Json(request): Json<MeasureRequest>,
) -> Answer<Measurement> {
    handle.answer(|reply| Command::Measure(request, reply)).await
}

/// Deletes the tags that have moved away.
#[utoipa::path(post, path = "/v1/sweeps", tag = "storage", request_body = SweepRequest,
    responses((status = 200, body = Nothing)))]
async fn sweep(State(handle): State<Handle>, Json(request): Json<SweepRequest>) -> Answer<Nothing> {
    handle.answer(|reply| Command::Sweep(request, reply)).await
}

/// Stores a configuration on disk. One that is older than the stored one is refused.
#[utoipa::path(put, path = "/v1/system_config", tag = "storage", request_body = KeepRequest,
    responses((status = 200, body = Nothing)))]
async fn keep(State(handle): State<Handle>, Json(request): Json<KeepRequest>) -> Answer<Nothing> {
    handle.answer(|reply| Command::Keep(Box::new(request), reply)).await
}

/// Applies a change to the stored configuration.
#[utoipa::path(patch, path = "/v1/system_config", tag = "storage", request_body = KeepDeltaRequest,
    responses((status = 200, body = Nothing)))]
async fn keep_delta(
    State(handle): State<Handle>,
    Json(request): Json<KeepDeltaRequest>,
) -> Answer<Nothing> {
    let request =
        request.complete(&handle.ask(Command::Kept).await?).map_err(|problem| *problem)?;
    keep(State(handle), Json(request)).await
}

/// Returns the stored configuration.
#[utoipa::path(get, path = "/v1/system_config", tag = "storage", responses((status = 200, body = Kept)))]
async fn kept(State(handle): State<Handle>) -> Answer<Kept> {
    handle.answer(Command::Kept).await
}

/// Returns the storage's status.
#[utoipa::path(get, path = "/v1/status", tag = "storage", responses((status = 200, body = Status)))]
async fn status(State(handle): State<Handle>) -> Answer<Status> {
    handle.answer(Command::Status).await
}

/// Estimates the size of a range and of its largest folders from the sample of keys. Fails with `not_ready` until the
/// scan that fills the sample has passed the range.
#[utoipa::path(post, path = "/v1/folder_estimates", tag = "storage", request_body = FolderEstimateRequest,
    responses((status = 200, body = RangeUsage)))]
async fn estimate_folders(
    State(handle): State<Handle>,
    Json(request): Json<FolderEstimateRequest>,
) -> Answer<RangeUsage> {
    handle.answer(|reply| Command::EstimateFolders(Box::new(request), reply)).await
}
