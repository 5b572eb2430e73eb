//! The storage's endpoints.

mod check;
mod checksum;
mod copies;
mod feed;
mod key_watch;
mod plain_reads;
mod rows;

use axum::extract::State;
use plinth_api::check::{CHECKPOINT, CHECKSUM, ESTIMATE, REPAIR, SCRUB};
use plinth_api::log::{KEEP, KEEP_DELTA, KEPT, KeepDeltaRequest, KeepRequest, Kept};
use plinth_api::loss::{LOSS_REPORT, LossReport};
use plinth_api::shards::{MEASURE, MeasureRequest, Measurement, SWEEP, SweepRequest};
use plinth_api::space::{
    ESTIMATE_FOLDERS, FolderEstimateRequest, RangeUsage, STORAGE_SPACE, StorageSpace,
};
use plinth_api::storage::{
    self, Assignment, ChangesRequest, HoldRequest, HoldUsage, KeyRowsAnswer, KeyRowsRequest,
    RangeRows, RangeRowsRequest, ReadAnswer, ReadRequest, RowChanges, RowWatchAnswer,
    RowWatchRequest, ShardConfig, ShardConfigQuery, Size, SizeRequest, Status, SummaryRequest,
    SummaryResponse,
};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Answer, FENCED, Json, Routes, STORED, SharedRoutes, operations};

use crate::support::command::{Command, Handle};

/// How a read may fail, beside a wrong epoch.
const READ: &[ErrorCode] = &[
    ErrorCode::FutureVersion,
    ErrorCode::TransactionTooOld,
    ErrorCode::WrongShard,
    ErrorCode::LimitExceeded,
    ErrorCode::Overloaded,
    ErrorCode::DiskFull,
    ErrorCode::Damaged,
];

/// The endpoints and who may call them.
pub(crate) fn shared_routes() -> &'static Routes<Handle> {
    static ROUTES: SharedRoutes<Handle> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<Handle> {
    let routes = operations! {
        tag = "storage";

        /// Assigns a storage to an epoch. The storage discards versions above the recovery version, and then pulls from the epoch's
        /// logs. A lower epoch, or another director of the same epoch, is refused. Fails with `precondition_failed` if a recovery has
        /// discarded a version that the storage knows to be committed.
        service: json(storage::ASSIGN, assign)
            .fails(FENCED)
            .fails(STORED)
            .fails(&[ErrorCode::PreconditionFailed]);
        /// Returns the discarded commits for which the storage has refused its latest assignment, if any.
        service: custom(LOSS_REPORT, loss_report).fails(&[ErrorCode::NotReady]);
        /// Reads keys and ranges at one version. It waits shortly for a version that has not arrived.
        service: linked_json(storage::READ, read).fails(FENCED).fails(READ);
        /// Counts keys and bytes of a range as it is now, from its beginning on, a few megabytes at a time.
        service: json(storage::SIZE, size).fails(FENCED).fails(READ);
        /// Waits until a key has a committed row that differs from the caller's. A watch ends with its epoch; after
        /// `stale_epoch`, begin it again.
        service: json(storage::WATCH_ROW, watch_row).fails(FENCED).fails(READ);
        /// Reads the rows of keys for several readers at once. Each read succeeds or fails on its own.
        service: linked_json(storage::READ_KEY_ROWS, key_rows)
            .fails(&[ErrorCode::NotReady, ErrorCode::LimitExceeded]);
        /// Reads or counts the first rows of a range, at a recent version or at one that the history still covers.
        service: linked_json(storage::READ_RANGE_ROWS, range_rows).fails(FENCED).fails(READ);
        /// Returns the committed changes of ranges after a version, in order, and waits for the
        /// first one. Fails with `history_gone` if some of them have expired.
        service: linked_json(storage::ROW_CHANGES, row_changes)
            .fails(FENCED)
            .fails(READ)
            .fails(&[ErrorCode::HistoryGone]);
        /// As `/v1/row_changes` with `is_prompt`. Gateways of release 0.5.0 use this path during a rolling upgrade.
        service: json(storage::APPLIED_CHANGES, feed::applied_changes)
            .fails(FENCED)
            .fails(READ)
            .fails(&[ErrorCode::HistoryGone]);
        /// As `/v1/row_changes`, but expired changes that the filter omits are skipped. Expired changes at the first requested version
        /// are rebuilt if possible, without their previous rows.
        service: json(storage::FILTERED_CHANGES, feed::filtered_changes)
            .fails(FENCED)
            .fails(READ)
            .fails(&[ErrorCode::HistoryGone]);
        /// Returns a page of the rows on disk in their stored form, for a storage that copies the tag.
        service: linked_json(storage::PACKED_PAGE, copies::packed_page).fails(FENCED).fails(READ);
        /// Returns a part of a tag's history, for a new copy of it.
        service: linked_json(storage::HISTORY_PAGE, copies::history_page)
            .fails(FENCED)
            .fails(READ)
            .fails(&[ErrorCode::HistoryGone]);
        /// Summarizes which keys of a tag have changed, so that quiet watches can resume at a new copy.
        service: json(storage::SUMMARY, summary).fails(FENCED).fails(READ);
        /// Sets the oldest version whose history outlasts the usual limits, and returns the space that this takes.
        service: json(storage::HOLD, hold).fails(&[ErrorCode::NotReady]);
        /// Returns the configuration that the system shard has on disk, even before an assignment. Can wait until a version is
        /// durable.
        service: query(storage::SHARD_CONFIG, shard_config)
            .fails(STORED)
            .fails(&[ErrorCode::NotReady, ErrorCode::FutureVersion, ErrorCode::Overloaded]);
        /// Returns the checksum of the first rows of a range at a version.
        service: json(CHECKSUM, check::checksum).fails(FENCED).fails(READ);
        /// Counts users' keys if they are few, and otherwise estimates their number and size from a sample. Fails with
        /// `not_ready` until the scan that fills the sample has finished.
        service: json(ESTIMATE, check::estimate_size).fails(FENCED).fails(READ);
        /// Verifies the next part of the data that checksums do not cover, such as the history. Fails with `damaged` if that part
        /// is damaged, or if the storage already knows of damage.
        service: json(SCRUB, check::scrub).fails(FENCED).fails(READ);
        /// Replaces a key's damaged value with the same row from another member. The value is the current one, or the one in the
        /// history at which the scrub has stopped.
        service: json(REPAIR, check::repair).fails(FENCED).fails(READ);
        /// Keeps the newer of this checkpoint and the saved one in memory, and returns it.
        service: json(CHECKPOINT, check::checkpoint).fails(&[ErrorCode::NotReady]);
        /// Returns the size and load of each shard. The first request starts a scan, and shards appear as it passes them.
        service: json(MEASURE, measure).fails(FENCED).fails(&[ErrorCode::NotReady]);
        /// Estimates the size of a range and of its largest folders from the sample of keys. Fails with `not_ready` until the
        /// scan that fills the sample has passed the range.
        service: json(ESTIMATE_FOLDERS, estimate_folders)
            .fails(FENCED)
            .fails(&[ErrorCode::NotReady, ErrorCode::WrongShard]);
        /// Deletes the tags that have moved away.
        service: json(SWEEP, sweep).fails(FENCED).fails(STORED).fails(&[ErrorCode::NotReady]);
        /// Rewrites every value file that has garbage, and responds once all are removed that the
        /// history does not need. The work continues if the caller leaves.
        service: json(storage::DEFRAGMENT, defragment)
            .fails(&[ErrorCode::NotReady, ErrorCode::Damaged]);
        /// Estimates the storage's live data, history and garbage.
        service: custom(STORAGE_SPACE, space).fails(&[ErrorCode::NotReady]);
        /// Stores a configuration on disk. One that is older than the stored one is refused.
        service: json(KEEP, keep).fails(FENCED).fails(STORED);
        /// Applies a change to the stored configuration.
        service: json(KEEP_DELTA, keep_delta)
            .fails(FENCED)
            .fails(STORED)
            .fails(&[ErrorCode::PreconditionFailed]);
        /// Returns the stored configuration.
        service: custom(KEPT, kept).fails(STORED).fails(&[ErrorCode::NotReady]);
        /// Returns the storage's status.
        observer: custom(storage::STATUS, status).fails(&[ErrorCode::NotReady, ErrorCode::Damaged]);
    };
    routes.describe("Plinth storage", "Applies the logs, and serves reads at a version.")
}

async fn assign(handle: Handle, assignment: Assignment) -> Answer<Nothing> {
    handle.answer(|reply| Command::Assign(assignment, reply)).await
}

async fn loss_report(State(handle): State<Handle>) -> Answer<LossReport> {
    handle.answer(Command::LossReport).await
}

async fn read(handle: Handle, request: ReadRequest) -> Answer<ReadAnswer> {
    plain_reads::read(&handle, request).await.map(Json)
}

async fn size(handle: Handle, request: SizeRequest) -> Answer<Size> {
    rows::size(&handle, request).await.map(Json)
}

async fn watch_row(handle: Handle, request: RowWatchRequest) -> Answer<RowWatchAnswer> {
    key_watch::watch(&handle, request).await.map(Json)
}

async fn row_changes(handle: Handle, request: ChangesRequest) -> Answer<RowChanges> {
    handle.answer(|reply| Command::Changes(request, reply)).await
}

async fn key_rows(handle: Handle, request: KeyRowsRequest) -> Answer<KeyRowsAnswer> {
    rows::key_rows(&handle, request).await.map(Json)
}

async fn range_rows(handle: Handle, request: RangeRowsRequest) -> Answer<RangeRows> {
    rows::range_rows(&handle, request).await.map(Json)
}

async fn summary(handle: Handle, request: SummaryRequest) -> Answer<SummaryResponse> {
    handle.answer(|reply| Command::Summary(request, reply)).await
}

async fn hold(handle: Handle, request: HoldRequest) -> Answer<HoldUsage> {
    handle.answer(|reply| Command::Hold(request, reply)).await
}

async fn shard_config(handle: Handle, query: ShardConfigQuery) -> Answer<ShardConfig> {
    handle.answer(|reply| Command::ShardConfig(query, reply)).await
}

async fn measure(handle: Handle, request: MeasureRequest) -> Answer<Measurement> {
    handle.answer(|reply| Command::Measure(request, reply)).await
}

async fn sweep(handle: Handle, request: SweepRequest) -> Answer<Nothing> {
    handle.answer(|reply| Command::Sweep(request, reply)).await
}

async fn space(State(handle): State<Handle>) -> Answer<StorageSpace> {
    handle.answer(Command::Space).await
}

async fn defragment(handle: Handle, _: Nothing) -> Answer<Nothing> {
    handle.answer(Command::Defragment).await
}

async fn keep(handle: Handle, request: KeepRequest) -> Answer<Nothing> {
    handle.answer(|reply| Command::Keep(Box::new(request), reply)).await
}

async fn keep_delta(handle: Handle, request: KeepDeltaRequest) -> Answer<Nothing> {
    let request =
        request.complete(&handle.ask(Command::Kept).await?).map_err(|problem| *problem)?;
    keep(handle, request).await
}

async fn kept(State(handle): State<Handle>) -> Answer<Kept> {
    handle.answer(Command::Kept).await
}

async fn status(State(handle): State<Handle>) -> Answer<Status> {
    handle.answer(Command::Status).await
}

async fn estimate_folders(handle: Handle, request: FolderEstimateRequest) -> Answer<RangeUsage> {
    handle.answer(|reply| Command::EstimateFolders(Box::new(request), reply)).await
}
