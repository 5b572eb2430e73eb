//! The task that owns the streams and the store: everything that a storage does passes through it,
//! in one order. Each tag has at most one write under way.

mod archive;
mod assignment;
mod budget;
mod conversion;
mod copies;
mod disk_reads;
mod followers;
mod log_stream;
mod measurements;
mod persistence;
mod pull_pauses;
mod requests;
mod succession;
mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use plinth_api::check::{Checkpoint, DataSize};
use plinth_api::commit_proxy::LogPeer;
use plinth_api::log::{Generation, KeepRequest, Kept};
use plinth_api::shards::{MeasureRequest, Measurement, SweepRequest};
use plinth_api::storage::{
    Assignment, ChangesRequest, CopyStatus, HistoryLimits, Joining, Page, PageRequest,
    RangeRowsRequest, RowChanges, ShardConfig, ShardConfigQuery, Status, TagAssignment, TagStatus,
    WatchAnswer, WatchRequest,
};
use plinth_api::{EpochFence, Nothing};
use plinth_service::{Context, Exit, Failure, Reply};
use plinth_store::StoreError;
use plinth_system_config::Recorded;
use plinth_types::{ConfigVersion, Epoch, KeyRange, StoreId, Tag, Version};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

use self::conversion::Conversion;
use self::copies::{PageWrite, WaitingPage};
use self::disk_reads::DiskRead;
use self::followers::Follower;
use self::pull_pauses::Pulls;
use self::succession::Succession;
use crate::check::CheckCommand;
use crate::compat::row_store::RowStore;
use crate::config::{Config, Limits};
use crate::copy_client::Fetched;
use crate::log_client::{Next, Pulled, Task};
use crate::meters::Meters;
use crate::prefetch::Fetcher;
use crate::reads::{Found, Query};
use crate::records;
use crate::refusal::{Breach, Refusal};
use crate::sample::Sample;
use crate::shared_calls::SharedCalls;
use crate::stream::Stream;
use crate::version_waiters::Waiting;
use crate::watches::Watches;

/// The check of `/readyz` that says whether the logs' streams arrive.
const CHECK: &str = "streams";
/// The check of `/readyz` that says whether the disk takes what is written.
const DISK: &str = "disk";
/// How long to wait before a full disk is tried again.
const FULL_PAUSE: Duration = Duration::from_millis(200);
/// What is made durable at a time, and how long that takes, where a simulation wants a slow disk.
const SLOW_BYTES: usize = 2 << 10;
const SLOW_FLUSH: Duration = Duration::from_millis(200);
/// The longest that a question for the configuration may wait.
const LONGEST_WAIT: Duration = Duration::from_secs(30);

/// How long a read of a batch waits for its version. After that its client retries it alone.
const BATCH_WAIT: Duration = Duration::from_millis(20);

/// A watch and where its answer goes.
type Watch = (WatchRequest, Reply<WatchAnswer>);

/// What the storage is asked.
pub(crate) enum Command {
    Assign(Assignment, Reply<Nothing>),
    Read(Query, Reply<Found>),
    /// A read that waits for its version only briefly, because others are answered together with it.
    BatchedRead(Query, Reply<Found>),
    /// Reads from the archive.
    Past(RangeRowsRequest, Reply<Found>),
    Watch(WatchRequest, Reply<WatchAnswer>),
    Changes(ChangesRequest, Reply<RowChanges>),
    ShardConfig(ShardConfigQuery, Reply<ShardConfig>),
    Keep(Box<KeepRequest>, Reply<Nothing>),
    Kept(Reply<Kept>),
    Check(CheckCommand),
    SampledSize {
        ranges: Vec<KeyRange>,
        may_scan: bool,
        reply: Reply<Option<DataSize>>,
    },
    Status(Reply<Status>),
    Measure(MeasureRequest, Reply<Measurement>),
    Sweep(SweepRequest, Reply<Nothing>),
    /// A log has answered a pull.
    Pulled(Pulled),
    /// No log of a tag brings anything, or no member gives a page.
    Stuck {
        session: u64,
        tag: Tag,
        detail: String,
    },
    /// Every log of a tag has dropped what is to come next.
    Dropped {
        session: u64,
        tag: Tag,
        detail: String,
        /// Told where there is nothing to do but to ask the logs again; dropped otherwise.
        retry: oneshot::Sender<()>,
    },
    Page(PageRequest, Reply<Page>),
    /// A member has given a page.
    Fetched(Fetched),
}

impl Command {
    /// Answers that there is no storage yet.
    pub(crate) fn refuse(self, reason: &'static str) {
        let failure = || Failure::from(Refusal::Starting(reason));
        match self {
            Command::Assign(_, reply) | Command::Keep(_, reply) | Command::Sweep(_, reply) => {
                drop(reply.send(Err(failure())))
            }
            Command::Measure(_, reply) => drop(reply.send(Err(failure()))),
            Command::Read(_, reply) | Command::BatchedRead(_, reply) => {
                drop(reply.send(Err(failure())))
            }
            Command::Past(_, reply) => drop(reply.send(Err(failure()))),
            Command::Watch(_, reply) => drop(reply.send(Err(failure()))),
            Command::Changes(_, reply) => drop(reply.send(Err(failure()))),
            Command::ShardConfig(_, reply) => drop(reply.send(Err(failure()))),
            Command::Check(command) => command.refuse(failure()),
            Command::SampledSize { reply, .. } => drop(reply.send(Err(failure()))),
            Command::Kept(reply) => drop(reply.send(Err(failure()))),
            Command::Status(reply) => drop(reply.send(Err(failure()))),
            Command::Page(_, reply) => drop(reply.send(Err(failure()))),
            Command::Pulled(_)
            | Command::Stuck { .. }
            | Command::Dropped { .. }
            | Command::Fetched(_) => {}
        }
    }
}

/// A write that has ended.
enum Written {
    /// A flush of these tags, each with whether it left committed changes for the next one.
    Flush(Vec<(Tag, bool)>, Result<(), StoreError>),
    Kept(Box<Recorded>, Reply<Nothing>, Result<(), StoreError>),
    Page(Box<PageWrite>),
    Converted(Result<(), StoreError>),
    Succession(Succession, Result<(), StoreError>),
    Sweep(Vec<Tag>, Reply<Nothing>, Result<(), StoreError>),
    /// The deletion of a former parent's history.
    Ancestor(Tag, Result<(), StoreError>),
}

/// Owns the streams and the store.
pub(crate) struct Driver {
    context: Context,
    service: String,
    limits: Limits,
    id: StoreId,
    directory: PathBuf,
    store: Arc<RowStore>,
    /// Whether the assignment asks for the current row format.
    row_headers: bool,
    conversion: Conversion,
    history: HistoryLimits,
    /// When to look for expired history, while there is any history.
    retention_due: Option<Instant>,
    /// Threads that may read the archive.
    archive_readers: Arc<Semaphore>,
    sender: mpsc::Sender<Command>,
    fence: EpochFence,
    /// The configuration that the assignment came from.
    assigned: ConfigVersion,
    assigned_tags: Vec<TagAssignment>,
    /// The assignment's generation, and the width of its windows in versions.
    term: Option<(Generation, u64)>,
    /// Assigned tags whose parents have not ended here yet.
    waiting_children: Vec<TagAssignment>,
    /// Former parents whose history is still on disk.
    ancestors: BTreeSet<Tag>,
    /// True while a write adds or removes tags. Assignments are refused meanwhile.
    is_reshaping: bool,
    /// When to retry a succession that found the disk full.
    succession_due: Option<Instant>,
    sample: Option<Sample>,
    /// The pause before the sample's next page.
    sample_pause: Duration,
    /// The newest epoch that the disk or a caller spoke of; lower ones are over.
    seen: Epoch,
    kept: Option<Recorded>,
    /// The newest configuration that was ordered to be written; it may not be durable yet.
    keeping: Option<Recorded>,
    /// What is wrong with the configuration on disk, until another one has taken its place.
    damage: Option<String>,
    /// The format level that was on disk at startup.
    initial_level: Option<u32>,
    /// The state of the replica check, held for the next director.
    checkpoint: Checkpoint,
    streams: BTreeMap<Tag, Stream>,
    /// What is durable, for those who pop.
    durable: BTreeMap<Tag, watch::Sender<Version>>,
    /// Pullers and poppers of the assignment.
    tasks: Vec<Task>,
    /// The combined requests to each log, by its index in `logs`.
    shared_calls: BTreeMap<usize, SharedCalls>,
    session: u64,
    /// Tags of users' data that are followed once the epoch's system transaction is here.
    behind: BTreeSet<Tag>,
    /// Pullers that wait until the disk has taken some of what they brought.
    held: BTreeMap<Tag, oneshot::Sender<Next>>,
    pulls: Pulls,
    /// Tags that no log brings, each with the reason.
    stuck: BTreeMap<Tag, String>,
    /// Tags of which it has lost what it had made durable.
    lacks: BTreeSet<Tag>,
    /// What the store has lost, until an epoch's system transaction is durable: its configuration may be an
    /// older one than it has confirmed.
    lost: Option<String>,
    writes: FuturesUnordered<BoxFuture<'static, Written>>,
    fetcher: Fetcher,
    disk_reads: FuturesUnordered<BoxFuture<'static, DiskRead>>,
    /// The tag of each page that is being read for a newcomer. These tags are not flushed meanwhile.
    paging: Vec<Tag>,
    /// When each tag that has something to make durable is to do so.
    due: BTreeMap<Tag, Instant>,
    reads: Waiting<(Query, Reply<Found>)>,
    watches: Watches<Watch>,
    /// Watches from a version on that has not arrived.
    early_watches: Waiting<Watch>,
    followers: Vec<Follower>,
    configs: Waiting<Reply<ShardConfig>>,
    /// Pages that newcomers wait for.
    pages: Vec<WaitingPage>,
    /// Where the tags come from that this storage joins the teams of.
    joining: BTreeMap<Tag, Joining>,
    /// The logs of the assignment.
    logs: Vec<LogPeer>,
    meters: Meters,
}

impl Driver {
    pub(crate) fn new(
        context: Context,
        config: Config,
        id: StoreId,
        store: Arc<RowStore>,
        sender: mpsc::Sender<Command>,
        found: records::Found,
    ) -> Driver {
        let streams = restore_streams(&found);
        let records::Found { tags, ancestors, copies, kept, lost, .. } = found;
        let damage = kept.as_ref().err().cloned().or_else(|| lost.clone());
        let (kept, meters) = (kept.unwrap_or_default(), Meters::new(context.metrics()));
        meters.show_damage(damage.is_some());
        let kept_epoch = kept.as_ref().map_or(Epoch::ZERO, |kept| kept.stamp().epoch);
        let positions = tags.values().copied().chain(copies.values().map(|it| it.record().newest));
        let seen = positions.map(|position| position.epoch).fold(kept_epoch, Epoch::max);
        Driver {
            service: context.service().to_string(),
            fetcher: Fetcher::new(
                context.runtime().clone(),
                store.clone(),
                config.limits.response_bytes,
            ),
            disk_reads: FuturesUnordered::new(),
            paging: Vec::new(),
            meters,
            context,
            limits: config.limits,
            directory: config.directory,
            row_headers: false,
            conversion: Conversion::Idle,
            history: HistoryLimits::default(),
            retention_due: None,
            archive_readers: Arc::new(Semaphore::new(archive::READERS)),
            id,
            store,
            sender,
            fence: EpochFence::default(),
            assigned: ConfigVersion::default(),
            assigned_tags: Vec::new(),
            term: None,
            waiting_children: Vec::new(),
            ancestors,
            is_reshaping: false,
            succession_due: None,
            sample: None,
            sample_pause: Duration::ZERO,
            seen,
            keeping: kept.clone(),
            kept,
            damage,
            initial_level: found.format_level,
            checkpoint: Checkpoint::default(),
            streams,
            durable: BTreeMap::new(),
            tasks: Vec::new(),
            shared_calls: BTreeMap::new(),
            session: 0,
            behind: BTreeSet::new(),
            held: BTreeMap::new(),
            pulls: Pulls::default(),
            stuck: BTreeMap::new(),
            lacks: BTreeSet::new(),
            lost,
            writes: FuturesUnordered::new(),
            due: BTreeMap::new(),
            reads: Waiting::default(),
            watches: Watches::default(),
            early_watches: Waiting::default(),
            followers: Vec::new(),
            configs: Waiting::default(),
            pages: Vec::new(),
            joining: BTreeMap::new(),
            logs: Vec::new(),
        }
    }

    /// Works until the disk fails, or an invariant is found broken.
    pub(crate) async fn run(mut self, commands: &mut mpsc::Receiver<Command>) -> Exit {
        loop {
            self.resume_pulls();
            // Questions for the configuration are not answered while it is being written.
            let writing = self.streams.get(&Tag::SYSTEM).is_some_and(Stream::is_writing);
            let deadlines = [
                self.due.iter().filter(|(tag, _)| self.may_flush(**tag)).map(|(_, due)| *due).min(),
                self.reads.deadline(),
                self.watches.deadline(),
                self.early_watches.deadline(),
                self.followers_due(),
                self.configs.deadline().filter(|_| !writing),
                self.pages_due(),
                self.retention_due,
                self.conversion.deadline(),
                self.pulls.deadline(),
                self.succession_due,
            ];
            let deadline = deadlines.into_iter().flatten().min();
            let step = tokio::select! {
                biased;
                Some(written) = self.writes.next() => self.written(written),
                Some(read) = self.disk_reads.next() => self.resume(read),
                () = tokio::time::sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    self.expire();
                    self.flush()
                }
                command = commands.recv() => match command {
                    Some(command) => self.handle(command),
                    None => return Exit::clean(),
                },
            };
            if let Err(exit) = step {
                return exit;
            }
        }
    }

    fn handle(&mut self, command: Command) -> Result<(), Exit> {
        match command {
            Command::Assign(assignment, reply) => {
                let result = self.assign(assignment)?;
                let _ = reply.send(result.map(|()| Nothing {}).map_err(Failure::from));
            }
            Command::Read(request, reply) => {
                let now = Instant::now();
                self.note_read(&request, now);
                self.read(request, reply, now + self.limits.read_wait);
            }
            Command::BatchedRead(request, reply) => {
                let now = Instant::now();
                self.note_read(&request, now);
                self.read(request, reply, now + BATCH_WAIT.min(self.limits.read_wait));
            }
            Command::Past(request, reply) => self.read_past(request, reply),
            Command::Watch(request, reply) => {
                let wait = Duration::from_millis(request.wait_ms).min(LONGEST_WAIT);
                self.watch((request, reply), Instant::now() + wait);
            }
            Command::Changes(request, reply) => self.follow_changes(request, reply),
            Command::ShardConfig(query, reply) => self.shard_config(query, reply),
            Command::Keep(request, reply) => self.keep(*request, reply),
            Command::Check(command) => {
                command.execute(&mut self.checkpoint, &self.store, self.context.runtime());
            }
            Command::SampledSize { ranges, may_scan, reply } => {
                let _ = reply.send(Ok(self.sampled_size(&ranges, may_scan)));
            }
            Command::Kept(reply) => {
                let _ = reply.send(records::kept(self.kept.as_ref(), self.damage.as_deref()));
            }
            Command::Status(reply) => {
                let _ = reply.send(Ok(self.status()));
            }
            Command::Measure(request, reply) => {
                let _ = reply.send(self.measure(request).map_err(Failure::from));
            }
            Command::Sweep(request, reply) => self.sweep(&request, reply),
            Command::Pulled(pulled) => self.pulled(pulled)?,
            Command::Dropped { session, tag, detail, retry } => {
                self.dropped(session, tag, detail, retry);
                self.follow_users();
            }
            Command::Page(request, reply) => self.page(request, reply),
            Command::Fetched(fetched) => self.fetched(fetched)?,
            Command::Stuck { session, tag, detail } => {
                if session == self.session && self.streams.contains_key(&tag) {
                    self.stuck.insert(tag, detail);
                    self.show_streams();
                    self.follow_users();
                }
            }
        }
        Ok(())
    }

    fn status(&self) -> Status {
        let tags = self.streams.values().map(|stream| self.tag_status(stream)).collect();
        let released = self.streams.values().filter(|it| it.is_released()).map(Stream::tag);
        let queue_bytes: usize = self.streams.values().map(Stream::window_bytes).sum();
        Status {
            store: self.id,
            epoch: self.fence.epoch(),
            config_version: Some(self.assigned),
            tags,
            released: released.collect(),
            queue_bytes: u64::try_from(queue_bytes).unwrap_or(u64::MAX),
            lacks: self.lacks.clone(),
            is_full: self.is_full(),
            format_level: self
                .kept
                .as_ref()
                .map(|it| it.config.format_level)
                .or(self.initial_level),
        }
    }

    fn tag_status(&self, stream: &Stream) -> TagStatus {
        let mut status = TagStatus { is_idle: self.pulls.is_idle(stream.tag()), ..stream.status() };
        // During a rolling upgrade, a director that ignores `released` would take a shard that has left for the new copy
        // when it returns. Only a storage that is still in the layout can get a shard back.
        if stream.is_released() && stream.tag() != Tag::SYSTEM && !self.assigned_tags.is_empty() {
            status.copying = Some(CopyStatus::default());
        }
        status
    }

    fn is_full(&self) -> bool {
        self.context.readiness().checks.iter().any(|check| check.name == DISK && !check.ok)
    }

    fn fence(&self, asked: Epoch) -> Result<(), Refusal> {
        if asked < self.seen { Err(Refusal::Over { asked, seen: self.seen }) } else { Ok(()) }
    }

    fn expire(&mut self) {
        let now = Instant::now();
        for (request, reply) in self.reads.take_expired(now) {
            // Its deadline is over, so it can't wait again.
            self.read(request, reply, now);
        }
        let unchanged = [self.watches.take_expired(now), self.early_watches.take_expired(now)];
        unchanged.into_iter().flatten().for_each(|watch| self.watch(watch, now));
        if self.followers_due().is_some_and(|due| due <= now) {
            self.tell_followers();
        }
        if !self.streams.get(&Tag::SYSTEM).is_some_and(Stream::is_writing) {
            for reply in self.configs.take_expired(now) {
                let _ = reply.send(self.read_config());
            }
        }
        self.give_pages();
        self.check_retention(now);
        self.conversion.wake(now);
        self.succession_due.take_if(|due| *due <= now);
    }
}

fn restore_streams(found: &records::Found) -> BTreeMap<Tag, Stream> {
    let whole = found.tags.iter().map(|(tag, durable)| {
        let archive = found.archives.get(tag).cloned();
        archive.into_iter().fold(Stream::restore(*tag, *durable), Stream::with_archive)
    });
    let copies = found.copies.iter().map(|(tag, copy)| Stream::copied(*tag, copy.clone()));
    let mut streams: BTreeMap<_, _> = whole.chain(copies).map(|it| (it.tag(), it)).collect();
    streams.values_mut().filter(|it| found.released.contains(&it.tag())).for_each(Stream::release);
    streams
}

fn disk_failed(error: &StoreError) -> Exit {
    tracing::error!(%error, "the disk fails");
    Exit::failure(format!("the disk fails: {error}"))
}

fn breached(breach: &Breach) -> Exit {
    tracing::error!(%breach, "an invariant is broken");
    Exit::failure(breach.to_string())
}
