//! The task that owns the machine and the store: everything that a log does passes through it, in
//! one order. One write is under way at a time; whatever comes meanwhile goes into the next one.

mod assignment;
mod catch_up;
mod compaction;
mod pulls;
mod shared_pulls;

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use plinth_api::log::{
    Assignment, CatchUpPage, CatchUpRequest, CommitNotice, Entry, KeepRequest, Kept, LockAnswer,
    LockRequest, PopRequest, ProbeAnswer, ProbeRequest, PullAnswer, PullQuery, PushAnswer,
    SharedPop, SharedPopAnswer, SharedPull, SharedPullAnswer, Status, SyncTimes,
};
use plinth_api::loss::KnownCommit;
use plinth_api::{ErrorCode, Nothing, Problem};
use plinth_runtime::allow_blocking;
use plinth_service::{Context, Exit};
use plinth_store::{Durability, Store, StoreError};
use plinth_telemetry::{Histogram, LATENCY_SECONDS, record_epoch, record_version, step_span};
use plinth_types::{Epoch, Version};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tracing::Span;

use self::assignment::Copying;
use self::catch_up::{CatchingUp, PageRead};
use self::compaction::Compacting;
use self::pulls::{DiskRead, WaitingPull};
use self::shared_pulls::WaitingSharedPull;
use crate::config::Limits;
use crate::faults;
use crate::machine::{Machine, Mark};
use crate::probe::probe;
use crate::records::{self, Row};
use crate::refusal::Refusal;

/// How long to wait before a full disk is tried again.
const FULL_PAUSE: Duration = Duration::from_millis(200);
/// Commands that are handled before the next write is begun.
const ROUND: usize = 1024;

/// Where the answer goes.
type Reply<T> = plinth_service::Reply<T, Problem>;

/// What the log is asked.
pub(crate) enum Command {
    Lock(LockRequest, Reply<LockAnswer>),
    Assign(Assignment, Reply<Nothing>),
    Push(Entry, Span, Reply<PushAnswer>),
    CommitNotice(CommitNotice, Reply<Nothing>),
    Pull(PullQuery, Reply<PullAnswer>),
    SharedPull(SharedPull, Reply<SharedPullAnswer>),
    SharedPop(SharedPop, Reply<SharedPopAnswer>),
    CatchUp(CatchUpRequest, Reply<CatchUpPage>),
    Pop(PopRequest, Reply<Nothing>),
    Confirm(Epoch, Reply<Nothing>),
    Keep(Box<KeepRequest>, Reply<Nothing>),
    KeepBeforeNextEntry(Box<KeepRequest>, Reply<Nothing>),
    Kept(Reply<Kept>),
    LearnCommit(KnownCommit, Reply<Nothing>),
    Probe(ProbeRequest, Reply<ProbeAnswer>),
    Status(Reply<Status>),
}

impl Command {
    /// Answers a command that there is no machine for: what is kept, if that is known, and a
    /// refusal to everything else.
    pub(crate) fn answer_without_machine(self, refusal: &Refusal, kept: Option<Kept>) {
        match self {
            Command::Kept(reply) => answer(reply, kept.ok_or_else(|| refusal.clone())),
            Command::Lock(_, reply) => answer(reply, Err(refusal.clone())),
            Command::Assign(_, reply)
            | Command::CommitNotice(_, reply)
            | Command::Pop(_, reply)
            | Command::Confirm(_, reply)
            | Command::LearnCommit(_, reply)
            | Command::Keep(_, reply)
            | Command::KeepBeforeNextEntry(_, reply) => {
                answer(reply, Err(refusal.clone()));
            }
            Command::Push(_, _, reply) => answer(reply, Err(refusal.clone())),
            Command::Pull(_, reply) => answer(reply, Err(refusal.clone())),
            Command::SharedPull(_, reply) => answer(reply, Err(refusal.clone())),
            Command::SharedPop(_, reply) => answer(reply, Err(refusal.clone())),
            Command::CatchUp(_, reply) => answer(reply, Err(refusal.clone())),
            Command::Probe(_, reply) => answer(reply, Err(refusal.clone())),
            Command::Status(reply) => answer(reply, Err(refusal.clone())),
        }
    }
}

/// A caller that has gone needs no answer.
fn answer<T>(reply: Reply<T>, result: Result<T, Refusal>) {
    let _ = reply.send(result.map_err(Problem::from));
}

/// What is answered once everything queued before it is durable.
enum Promise {
    Lock(LockRequest, Reply<LockAnswer>),
    Done(Reply<Nothing>),
}

struct WaitingPush {
    reply: Reply<PushAnswer>,
    epoch: Epoch,
    span: Span,
}

/// A write under way.
struct Write {
    rows: Vec<Row>,
    mark: Mark,
    began: Instant,
    /// Open until the write is durable: an `fsync` below each push that it serves.
    spans: Vec<Span>,
    done: BoxFuture<'static, Result<(), StoreError>>,
}

/// Owns the machine and the store.
pub(crate) struct Driver {
    context: Context,
    limits: Limits,
    service: String,
    store: Arc<dyn Store>,
    machine: Machine,
    pushes: BTreeMap<Version, Vec<WaitingPush>>,
    pulls: Vec<WaitingPull>,
    shared_pulls: Vec<WaitingSharedPull>,
    disk_reads: FuturesUnordered<BoxFuture<'static, DiskRead>>,
    /// The readable and the known committed version that the waiting pulls were last offered.
    offered: (Version, Version),
    catching_up: CatchingUp,
    page_reads: FuturesUnordered<BoxFuture<'static, PageRead>>,
    /// By the sequence of the rows that must be written before.
    promises: VecDeque<(u64, Promise)>,
    written: u64,
    write: Option<Write>,
    copying: Option<Copying>,
    compacting: Option<Compacting>,
    full: bool,
    /// The durations of the latest syncs, oldest first.
    recent_sync_ms: VecDeque<u64>,
    /// What of the store can't be read back.
    damage: Option<String>,
    /// Why the store takes nothing more.
    refused: Option<StoreError>,
    fsync_seconds: Option<Histogram>,
}

impl Driver {
    pub(crate) fn new(
        context: Context,
        limits: Limits,
        store: Arc<dyn Store>,
        machine: Machine,
    ) -> Driver {
        let fsync_seconds = context
            .metrics()
            .histogram(
                "log_fsync_seconds",
                "How long a group of writes took until it was durable",
                &LATENCY_SECONDS,
            )
            .ok();
        Driver {
            service: context.service().to_string(),
            context,
            limits,
            store,
            machine,
            pushes: BTreeMap::new(),
            pulls: Vec::new(),
            shared_pulls: Vec::new(),
            promises: VecDeque::new(),
            written: 0,
            write: None,
            copying: None,
            compacting: None,
            full: false,
            recent_sync_ms: VecDeque::new(),
            disk_reads: FuturesUnordered::new(),
            offered: (Version::ZERO, Version::ZERO),
            catching_up: CatchingUp::default(),
            page_reads: FuturesUnordered::new(),
            damage: None,
            refused: None,
            fsync_seconds,
        }
    }

    /// Works until the disk fails, or does not give back what was written. The next log to open the store
    /// finds it damaged, and says so when it is to be locked: it counts as missing, and nobody is left to
    /// recruit it again and again for what it can't give.
    ///
    /// # Errors
    /// What is damaged, where the store takes nothing more for it. To open it again may well find nothing: it
    /// may be in what nobody reads any more.
    pub(crate) async fn run(
        mut self,
        commands: &mut mpsc::Receiver<Command>,
    ) -> Result<Exit, StoreError> {
        loop {
            if let Some(damage) = self.damage.take() {
                let reason = format!("what was written can't be read back: {damage}");
                return Ok(Exit::failure(reason));
            }
            if let Some(error) = self.refused.take() {
                return Err(error);
            }
            if let Err(exit) = self.begin_write() {
                return Ok(exit);
            }
            if self.offered != self.offer() {
                self.wake_pulls();
            }
            self.begin_catch_up_if_needed();
            self.begin_compaction_if_needed();
            let compacting = self.compacting.as_mut().filter(|it| it.sequence <= self.written);
            let shared = self.shared_pulls.iter().map(|pull| pull.deadline);
            let deadline = self.pulls.iter().map(|pull| pull.deadline).chain(shared).min();
            tokio::select! {
                biased;
                result = wait_for(self.write.as_mut().map(|write| &mut write.done)) => {
                    if let Err(exit) = self.finish_write(result) {
                        return Ok(exit);
                    }
                }
                copied = wait_for(self.copying.as_mut().map(|copying| &mut copying.step)) => {
                    // A merge reads this log's older entries from the disk.
                    let _blocking = allow_blocking().await;
                    self.copied(copied);
                }
                Some(read) = self.disk_reads.next() => self.resume_pull(read),
                step = wait_for(self.catching_up.step.as_mut()) => self.continue_catch_up(step),
                Some(read) = self.page_reads.next() => self.finish_page(read),
                read = wait_for(compacting.map(|it| &mut it.read)) => self.continue_compaction(read),
                command = commands.recv() => {
                    let Some(command) = command else {
                        return Ok(Exit::clean());
                    };
                    self.handle(command);
                    for _ in 1..ROUND {
                        let Ok(command) = commands.try_recv() else { break };
                        self.handle(command);
                    }
                }
                () = tokio::time::sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    self.end_pulls();
                }
            }
        }
    }

    fn handle(&mut self, command: Command) {
        match command {
            Command::Lock(request, reply) => self.lock(request, reply),
            Command::Assign(assignment, reply) => self.assign(assignment, reply),
            Command::Push(entry, span, reply) => self.push(entry, span, reply),
            Command::CommitNotice(notice, reply) => {
                answer(reply, self.machine.take_notice(notice).map(|()| Nothing {}));
            }
            Command::Pull(query, reply) => self.pull(query, reply),
            Command::SharedPull(request, reply) => self.shared_pull(request, reply),
            Command::SharedPop(request, reply) => {
                let accepted = self.machine.pop_all(&request.pops);
                answer(reply, Ok(SharedPopAnswer { accepted }));
            }
            Command::CatchUp(request, reply) => self.serve_page(request, reply),
            Command::Pop(request, reply) => {
                let result = self.machine.pop(&request);
                answer(reply, result.map(|()| Nothing {}));
            }
            Command::Confirm(epoch, reply) => {
                let mut result = self.machine.confirm(epoch);
                faults::on_confirmation(self.context.runtime(), &mut result);
                answer(reply, result.map(|()| Nothing {}));
            }
            Command::Keep(request, reply) => {
                let result = self.machine.keep(*request);
                if result.is_ok() {
                    self.machine.take_members();
                }
                self.promise_kept(result, reply);
            }
            Command::KeepBeforeNextEntry(request, reply) => {
                let result = self.machine.keep_before_next_entry(*request);
                self.promise_kept(result, reply);
            }
            Command::Kept(reply) => {
                let kept = self.machine.config().map(Option::<&_>::cloned);
                answer(reply, kept.map(|recorded| Kept { recorded }));
            }
            Command::LearnCommit(KnownCommit { epoch, director, version }, reply) => {
                let result = self.machine.learn_commit(&LockRequest { epoch, director }, version);
                self.promise(result, Promise::Done, reply);
            }
            Command::Probe(request, reply) => {
                if !self.full {
                    self.machine.rewrite_state();
                }
                let probing = probe(self.context.clone(), request, self.when_durable(Ok(())));
                drop(
                    self.context
                        .scope()
                        .spawn("probing", async move { drop(reply.send(probing.await)) }),
                );
            }
            Command::Status(reply) => {
                // A write that waits for free space says nothing about the disk's speed.
                let pending = self.write.as_ref().filter(|_| !self.full);
                let syncs = SyncTimes {
                    recent_ms: self.recent_sync_ms.iter().copied().collect(),
                    pending_ms: pending.map_or(0, |write| millis(write.began.elapsed())),
                };
                answer(reply, Ok(Status { disk_full: self.full, syncs, ..self.machine.status() }));
            }
        }
    }

    /// Returns a future that fails with `result`, or succeeds once everything queued so far is durable.
    #[expect(clippy::result_large_err, reason = "cheap beside the wait for a peer or a disk")]
    fn when_durable(
        &mut self,
        result: Result<(), Refusal>,
    ) -> impl Future<Output = Result<(), Problem>> + use<> {
        let (reply, durable) = oneshot::channel();
        self.promise(result, Promise::Done, reply);
        let stopping = |_| Problem::new(ErrorCode::NotReady, "the log is stopping");
        async move { durable.await.map_err(stopping)?.map(drop) }
    }

    /// Answers a refusal at once, and a success when everything queued so far is written, and synced unless it was queued lazily.
    fn promise<T>(
        &mut self,
        result: Result<(), Refusal>,
        promise: impl FnOnce(Reply<T>) -> Promise,
        reply: Reply<T>,
    ) {
        match result {
            Err(refusal) => answer(reply, Err(refusal)),
            Ok(()) if self.full => {
                let _ = reply.send(Err(disk_full()));
            }
            Ok(()) => {
                self.promises.push_back((self.machine.sequence(), promise(reply)));
                self.keep_promises();
            }
        }
    }

    /// Responds once a configuration is written. A full disk is thus reported even if no sync was requested.
    fn promise_kept(&mut self, result: Result<(), Refusal>, reply: Reply<Nothing>) {
        faults::after_keeping(self.context.runtime(), &mut self.machine);
        self.promise(result, Promise::Done, reply);
    }

    fn lock(&mut self, request: LockRequest, reply: Reply<LockAnswer>) {
        let before = self.machine.locked();
        let result = self.machine.lock(&request);
        self.after_fence(before);
        self.promise(result, |reply| Promise::Lock(request, reply), reply);
    }

    /// Refuses the waiting requests of an epoch that has ended.
    fn after_fence(&mut self, before: Epoch) {
        let locked = self.machine.locked();
        if locked == before {
            return;
        }
        self.catching_up = CatchingUp::default();
        self.context.set_epoch(locked);
        self.context.set_state("locked");
        tracing::info!(epoch = locked.0, end = self.machine.end().0, "locked");
        for push in self.pushes.split_off(&self.machine.end().plus(1)).into_values().flatten() {
            answer(push.reply, Err(Refusal::Stale { asked: push.epoch, locked }));
        }
        if let Some(copying) = self.copying.take_if(|copying| copying.assignment.epoch < locked) {
            for reply in copying.replies {
                answer(reply, Err(Refusal::Stale { asked: copying.assignment.epoch, locked }));
            }
        }
    }

    fn push(&mut self, entry: Entry, span: Span, reply: Reply<PushAnswer>) {
        if self.full {
            let _ = reply.send(Err(disk_full()));
            return;
        }
        let (epoch, version) = (entry.epoch, entry.version);
        match self.machine.push(entry) {
            Err(refusal) => {
                answer(reply, faults::on_refused_push(self.context.runtime(), version, refusal));
            }
            Ok(_) if version <= self.machine.durable() => {
                answer(reply, Ok(PushAnswer { durable: self.machine.durable() }));
            }
            Ok(_) => {
                // A proxy repeats its newest push for as long as this log is behind.
                let waiting = self.pushes.entry(version).or_default();
                waiting.retain(|push| !push.reply.is_closed());
                waiting.push(WaitingPush { reply, epoch, span });
            }
        }
    }

    fn note_damage<T>(&mut self, read: &Result<T, Refusal>) {
        if let Err(Refusal::Damaged(damage)) = read {
            self.damage = Some(damage.clone());
        }
    }

    fn begin_write(&mut self) -> Result<(), Exit> {
        if self.write.is_some() {
            return Ok(());
        }
        let Some((mut rows, mark)) = self.machine.take_rows() else {
            return Ok(());
        };
        faults::on_rows(self.context.runtime(), &mut rows);
        let spans = self.fsync_spans(&rows);
        let began = Instant::now();
        let done = self.store_write(&rows, mark)?;
        self.write = Some(Write { rows, mark, began, spans, done });
        Ok(())
    }

    fn store_write(
        &self,
        rows: &[Row],
        mark: Mark,
    ) -> Result<BoxFuture<'static, Result<(), StoreError>>, Exit> {
        let batch = records::batch(rows)
            .map_err(|error| Exit::failure(format!("a record can't be written: {error}")))?;
        let mut durability = if mark.urgent() { Durability::Synced } else { Durability::Buffered };
        faults::on_durability(self.context.runtime(), &mut durability);
        Ok(self.store.write(batch, durability))
    }

    fn fsync_spans(&self, rows: &[Row]) -> Vec<Span> {
        let versions = rows.iter().filter_map(|row| match row {
            Row::Entry(entry) => Some(entry.version),
            _ => None,
        });
        versions
            .filter_map(|version| self.pushes.get(&version).map(|pushes| (version, pushes)))
            .flat_map(|(version, pushes)| pushes.iter().map(move |push| (version, push)))
            .filter(|(_, push)| !push.span.is_none())
            .map(|(version, push)| {
                let span = push.span.in_scope(|| step_span("fsync", &self.service));
                record_epoch(&span, push.epoch.0);
                record_version(&span, version.0);
                span
            })
            .collect()
    }

    fn finish_write(&mut self, result: Result<(), StoreError>) -> Result<(), Exit> {
        let Some(write) = self.write.take() else {
            return Ok(());
        };
        match result {
            Ok(()) => {}
            Err(error @ StoreError::Full { .. }) => return self.try_again(write, &error),
            Err(error @ StoreError::Corrupt { .. }) => {
                self.refused = Some(error);
                return Ok(());
            }
            Err(error) => return Err(Exit::failure(format!("the disk failed: {error}"))),
        }
        if std::mem::take(&mut self.full) {
            self.context.set_check("disk", Ok(()));
        } else if write.mark.urgent() {
            let took = write.began.elapsed();
            if self.recent_sync_ms.len() == SyncTimes::KEPT {
                self.recent_sync_ms.pop_front();
            }
            self.recent_sync_ms.push_back(millis(took));
            self.fsync_seconds.iter().for_each(|seconds| seconds.observe(took.as_secs_f64()));
        }
        drop(write.spans);
        self.machine.synced(write.mark);
        let durable = self.machine.durable();
        self.context.set_version(durable);
        let waiting = self.pushes.split_off(&durable.plus(1));
        for push in std::mem::replace(&mut self.pushes, waiting).into_values().flatten() {
            answer(push.reply, Ok(PushAnswer { durable }));
        }
        self.written = write.mark.sequence();
        self.keep_promises();
        self.wake_pulls();
        Ok(())
    }

    /// A full disk changes nothing and may have room again: the same rows are written then.
    fn try_again(&mut self, write: Write, error: &StoreError) -> Result<(), Exit> {
        if !std::mem::replace(&mut self.full, true) {
            tracing::error!(%error, "the disk is full: pushes wait until there is room");
            self.context.set_check("disk", Err(error.to_string()));
        }

        // A recovery would take a silent log for one that is still copying, and wait for a minute.
        for (_, promise) in self.promises.drain(..) {
            match promise {
                Promise::Lock(_, reply) => drop(reply.send(Err(disk_full()))),
                Promise::Done(reply) => drop(reply.send(Err(disk_full()))),
            }
        }

        let batch = records::batch(&write.rows)
            .map_err(|error| Exit::failure(format!("a record can't be written: {error}")))?;
        let store = Arc::clone(&self.store);
        let durability =
            if write.mark.urgent() { Durability::Synced } else { Durability::Buffered };
        let done = async move {
            tokio::time::sleep(FULL_PAUSE).await;
            store.write(batch, durability).await
        }
        .boxed();
        self.write = Some(Write { done, ..write });
        Ok(())
    }

    /// Answers whatever waited for what is written by now.
    fn keep_promises(&mut self) {
        while let Some((_, promise)) =
            self.promises.pop_front_if(|(sequence, _)| *sequence <= self.written)
        {
            match promise {
                Promise::Lock(request, reply) => answer(reply, self.machine.lock_answer(&request)),
                Promise::Done(reply) => answer(reply, Ok(Nothing {})),
            }
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn disk_full() -> Problem {
    Problem::new(
        ErrorCode::DiskFull,
        "the log's disk is full: free some space, it goes on by itself then",
    )
}

/// Waits for what there is, or for ever.
async fn wait_for<F: Future + Unpin>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
