//! The messages that routes and background tasks send to the driver, and its responses to the tasks.

use futures::future::BoxFuture;
use plinth_api::Nothing;
use plinth_api::check::{
    Checkpoint, DataSize, RepairRequest, RepairResponse, ScrubProgress, ScrubRequest,
};
use plinth_api::log::{Generation, KeepRequest, Kept, PullAnswer};
use plinth_api::loss::LossReport;
use plinth_api::shards::{MeasureRequest, Measurement, SweepRequest};
use plinth_api::space::{FolderEstimateRequest, RangeUsage, StorageSpace};
use plinth_api::storage::{
    Assignment, ChangesRequest, FilteredChangesRequest, HistoryRequest, HoldRequest, HoldUsage,
    PackedResponse, PageRequest, RangeRowsRequest, RowChanges, RowWatchAnswer, RowWatchRequest,
    ShardConfig, ShardConfigQuery, Status, SummaryRequest, SummaryResponse,
};
use plinth_service::{Mailbox, Reply};
use plinth_store::{Batch, StoreError};
use plinth_types::{Epoch, Key, KeyRange, Tag, Version};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::format::history::archive::Retention;
use crate::format::history::archive::backfill::CopiedPeriod;
use crate::format::history::summary::Summary;
use crate::refusal::Refusal;
use crate::shard::copy::{StoredPage, Want};
use crate::shard::query::Query;
use crate::support::delivery::Delivery;

/// The driver's mailbox.
pub(crate) type Handle = Mailbox<Command>;

pub(crate) enum Command {
    Assign(Assignment, Reply<Nothing>),
    /// An assignment after missed epochs, with the one among them that has discarded commits of this storage, if any.
    AssignChecked(Assignment, Option<Generation>, Reply<Nothing>),
    LossReport(Reply<LossReport>),
    Read(Query, Reply<Delivery>),
    /// Compares a key's committed value with the one that a watcher has seen. Does not wait.
    Compare(RowWatchRequest, Reply<RowWatchAnswer>),
    /// Responds when the key is worth comparing again.
    AwaitKey(KeyWait, Reply<()>),
    Past(RangeRowsRequest, Reply<Delivery>),
    Changes(ChangesRequest, Reply<RowChanges>),
    FilteredChanges(FilteredChangesRequest, Reply<RowChanges>),
    ShardConfig(ShardConfigQuery, Reply<ShardConfig>),
    Keep(Box<KeepRequest>, Reply<Nothing>),
    Kept(Reply<Kept>),
    Status(Reply<Status>),
    Checkpoint(Box<Checkpoint>, Reply<Checkpoint>),
    Scrub(ScrubRequest, Reply<ScrubProgress>),
    Repair(RepairRequest, Reply<RepairResponse>),
    /// Returns the size of the ranges, or `None` while the sample does not cover them.
    Estimate(Vec<KeyRange>, Reply<Option<DataSize>>),
    EstimateFolders(Box<FolderEstimateRequest>, Reply<RangeUsage>),
    Measure(MeasureRequest, Reply<Measurement>),
    Sweep(SweepRequest, Reply<Nothing>),
    Defragment(Reply<Nothing>),
    Space(Reply<StorageSpace>),
    Page(PageRequest, Reply<PackedResponse>),
    History(HistoryRequest, Reply<PackedResponse>),
    Backfill(BackfillStep),
    Hold(HoldRequest, Reply<HoldUsage>),
    Summary(SummaryRequest, Reply<SummaryResponse>),
    /// A log has responded to a pull. The puller exits if the sender is dropped.
    Pulled(TaskId, PullAnswer, oneshot::Sender<NextPull>),
    /// A member has sent a page of a copy. The fetcher exits if the sender is dropped.
    Fetched(TaskId, Box<FetchedPages>, oneshot::Sender<NextPage>),
    /// Every log of a tag, or every source of its copy, has failed. The task keeps retrying.
    Stalled(TaskId, String),
    /// Every log has dropped the tag's next mutations. The puller retries if signalled, and exits if the sender is dropped.
    Dropped(TaskId, String, oneshot::Sender<()>),
}

impl Command {
    /// Responds that the storage has not started yet.
    pub(crate) fn refuse(self, reason: &'static str) {
        let refusal = Refusal::Starting(reason);
        match self {
            Command::Assign(_, reply)
            | Command::AssignChecked(_, _, reply)
            | Command::Keep(_, reply)
            | Command::Defragment(reply)
            | Command::Sweep(_, reply) => refuse(reply, refusal),
            Command::Read(_, reply) | Command::Past(_, reply) => refuse(reply, refusal),
            Command::Compare(_, reply) => refuse(reply, refusal),
            Command::AwaitKey(_, reply) => refuse(reply, refusal),
            Command::Changes(_, reply) | Command::FilteredChanges(_, reply) => {
                refuse(reply, refusal)
            }
            Command::ShardConfig(_, reply) => refuse(reply, refusal),
            Command::Kept(reply) => refuse(reply, refusal),
            Command::LossReport(reply) => refuse(reply, refusal),
            Command::Status(reply) => refuse(reply, refusal),
            Command::Checkpoint(_, reply) => refuse(reply, refusal),
            Command::Scrub(_, reply) => refuse(reply, refusal),
            Command::Repair(_, reply) => refuse(reply, refusal),
            Command::Estimate(_, reply) => refuse(reply, refusal),
            Command::EstimateFolders(_, reply) => refuse(reply, refusal),
            Command::Measure(_, reply) => refuse(reply, refusal),
            Command::Space(reply) => refuse(reply, refusal),
            Command::Page(_, reply) | Command::History(_, reply) => refuse(reply, refusal),
            Command::Hold(_, reply) => refuse(reply, refusal),
            Command::Summary(_, reply) => refuse(reply, refusal),
            Command::Pulled(..)
            | Command::Fetched(..)
            | Command::Backfill(_)
            | Command::Stalled(..)
            | Command::Dropped(..) => {}
        }
    }
}

/// Sends a response. The caller may have left, which is not an error.
pub(crate) fn respond<T>(reply: Reply<T>, result: Result<T, Refusal>) {
    let _ = reply.send(result.map_err(Into::into));
}

pub(crate) fn refuse<T>(reply: Reply<T>, refusal: Refusal) {
    respond(reply, Err(refusal));
}

/// A watch whose key was unchanged when it was last compared.
pub(crate) struct KeyWait {
    pub(crate) epoch: Epoch,
    pub(crate) key: Key,
    /// The committed version at the last comparison.
    pub(crate) compared: Version,
    /// The version at which the watcher read the key. Earlier values are not compared.
    pub(crate) from: Version,
    pub(crate) deadline: Instant,
}

/// Identifies a puller or a fetcher. Its messages can outlive its assignment in the mailbox, and are then ignored.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TaskId {
    /// The number of the assignment that started the task.
    pub(crate) session: u64,
    pub(crate) tag: Tag,
}

/// The position from which a tag is pulled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PullPosition {
    pub(crate) after: Version,
    pub(crate) known_committed: Version,
}

/// A puller's next step.
pub(crate) enum NextPull {
    Continue(PullPosition),
    /// The pull may wait for the tag's next mutation until this channel closes.
    Idle(PullPosition, oneshot::Receiver<()>),
    /// The response was invalid.
    SwitchLog(PullPosition),
}

/// Consecutive pages of a copy. The copy's last comes with the summary of the tag's earlier changes, if a member had one.
pub(crate) struct FetchedPages {
    pub(crate) pages: Vec<StoredPage>,
    /// True if the copy's previous write was for the same fetcher, and has succeeded.
    pub(crate) is_continuation: bool,
    pub(crate) summary: Option<Summary>,
}

/// A fetcher's next step.
pub(crate) enum NextPage {
    /// The page is durable.
    Continue(Want),
    /// The page cannot be written now.
    Retry(Want),
    /// The page was invalid.
    SwitchSource(Want),
}

/// A step that the driver takes for the task that fetches earlier history, so that it is ordered
/// with flushes and with the deletion of the tag.
pub(crate) struct BackfillStep {
    pub(crate) tag: Tag,
    pub(crate) task: u64,
    pub(crate) action: BackfillAction,
    /// `None` tells the task to wait. It exits if this is dropped.
    pub(crate) reply: oneshot::Sender<Option<(BackfillTerms, BackfillWrite)>>,
}

/// The write of a [`BackfillStep`], which its task awaits.
pub(crate) type BackfillWrite = BoxFuture<'static, Result<(), StoreError>>;

/// The work of a [`BackfillStep`].
pub(crate) enum BackfillAction {
    /// Deletes the rows of an unfinished period.
    Discard,
    Write(Batch),
    Add(Box<CopiedPeriod>),
    Stop,
    /// Stops for good, because the history is full or the disk fails.
    End,
}

/// The terms for the next request of the task that fetches earlier history.
#[derive(Clone, Copy)]
pub(crate) struct BackfillTerms {
    pub(crate) epoch: Epoch,
    /// The end of the next period.
    pub(crate) through: Version,
    pub(crate) retention: Retention,
    /// The size up to which that period fits into the history.
    pub(crate) free_bytes: u64,
}
