//! Ingestion: pulls each tag from the logs, and applies the entries to its window.
//!
//! A tag has one puller, and one popper for each log that holds it. The puller waits while its entries are applied, so
//! a tag has at most one pull in memory. An entry that needs a row from the disk suspends only its own tag.
//!
//! Every transaction keeps the rows that it replaces, within a fixed budget. If memory is short, ingestion waits for a flush
//! before the next transaction. The storage then falls behind. If most of its team do, the ratekeeper slows the writers.
//!
//! A transaction that needs a damaged row cannot be applied, since its result would differ from that of the other replicas.
//! Its tag stops there and is reported as lost, so that the director rebuilds the storage. The other tags continue.
//! A tag also stops if the slices of a large deletion need a damaged row.

mod budgets;
mod log_choice;
mod log_client;
mod shared_calls;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::Target;
use plinth_api::commit_proxy::LogPeer;
use plinth_api::log::{Entry, PullAnswer};
use plinth_service::Exit;
use plinth_store::{StoreError, Table};
use plinth_telemetry::{deferred_span, record_epoch, record_version, set_parent_from_traceparent};
use plinth_types::{Epoch, Tag, Version};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tracing::span::EnteredSpan;

use self::budgets::Budgets;
use self::log_choice::{LogChoice, LogRoute, preferred_order};
use self::shared_calls::SharedCalls;
use crate::config::Limits;
use crate::faults;
use crate::format::tables;
use crate::shard::prefetch::Prefetched;
use crate::shard::stream::{Accepted, Stream, Unusable};
use crate::shard::window::Lookup;
use crate::support::background::{InFlight, Task};
use crate::support::command::{NextPull, TaskId};
use crate::support::env::{Env, disk_failed};
use crate::support::shards::{Pull, Puller, Shard, Shards};

/// A transaction is *large* if it has fetched this many bytes and still misses rows.
const LARGE_BYTES: usize = 2 << 20;
/// The bytes of a cleared range that one fetch for a large transaction reads.
const LARGE_SCAN_BYTES: usize = 32 << 20;
/// The interval at which a tag tests whether the others have freed memory.
const MEMORY_PAUSE: Duration = Duration::from_millis(200);
/// The pause before a damaged row is read again.
pub(crate) const DAMAGE_PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct Ingest {
    env: Arc<Env>,
    /// The tasks of the current assignment. They do not belong to their shard, because the last pop of a parent must
    /// reach the logs after its children have replaced it.
    tasks: Vec<Task>,
    /// The combined requests to each log, by its index in the assignment.
    shared_calls: BTreeMap<usize, SharedCalls>,
    /// Tags that are followed once the epoch's system transaction is durable.
    deferred: Vec<Tag>,
    suspended: InFlight<PendingPull>,
    budgets: Budgets,
    /// The tags whose next transaction needs a damaged row.
    damaged: BTreeMap<Tag, StoreError>,
}

/// The reason why a pass over a pull's entries has ended.
enum Stop {
    Finished,
    /// The transactions up to this version need a row from the disk.
    Miss(Version, (Table, Lookup)),
    /// Memory must be freed before the next transaction.
    NoMemory,
    /// A large transaction has been applied. Its rows must be dropped before the next pass.
    AfterLarge,
    /// The next transaction, or an unfinished deletion, needs a row that is damaged.
    Damage(StoreError),
}

/// The limits of one pass.
struct Pass {
    /// The bytes of this tag's window above which committed changes must be flushed first.
    window_limit: usize,
    /// The bytes of the other tags' windows that await a flush.
    other_backlog: usize,
    /// The number of transactions that are applied together, with one budget.
    step: usize,
}

impl Pass {
    /// Returns true if memory must be freed before the stream's next transaction.
    fn lacks_memory(&self, limits: &Limits, stream: &Stream, known_committed: Version) -> bool {
        // A window may exceed its limit while its changes are not known to be committed, but not by much.
        let ceiling = limits.window_bytes.saturating_add(limits.window_bytes / 4).max(LARGE_BYTES);
        let exceeds = |own: usize| own + self.other_backlog > ceiling;
        stream.is_full(self.window_limit, known_committed)
            || (exceeds(stream.window_bytes()) && exceeds(stream.backlog_bytes()))
    }
}

/// The entries of a pull that are still to be applied.
pub(crate) struct PendingPull {
    task: TaskId,
    entries: VecDeque<Entry>,
    /// The log has no other entry up to this version.
    end: Version,
    known_committed: Version,
    /// The stream's committed version when the pull arrived.
    committed_before: Version,
    puller: Puller,
    prefetched: Prefetched,
}

/// The progress of one tag, for the requests that wait for it.
#[derive(Clone, Copy)]
pub(crate) struct Advance {
    pub(crate) tag: Tag,
    pub(crate) applied: Version,
    /// The changes after this version have just become known to be committed.
    pub(crate) committed_before: Version,
}

/// The kinds of requests that wait for the logs now. They end the pullers' pauses.
#[derive(Clone, Copy)]
pub(crate) struct Demand {
    pub(crate) reads: bool,
    pub(crate) watches: bool,
    pub(crate) pages: bool,
    pub(crate) shard_config: bool,
}

impl Ingest {
    pub(crate) fn new(env: Arc<Env>) -> Ingest {
        let (tasks, shared_calls, deferred) = Default::default();
        Ingest {
            budgets: Budgets::new(&env.limits),
            env,
            tasks,
            shared_calls,
            deferred,
            suspended: InFlight::new(),
            damaged: BTreeMap::new(),
        }
    }

    /// Stops the tasks of the previous assignment.
    pub(crate) fn end_assignment(&mut self) {
        self.tasks.clear();
        self.shared_calls.clear();
        self.deferred.clear();
        self.damaged.clear();
    }

    /// Returns the damage that keeps a tag from advancing, if there is any.
    pub(crate) fn damage(&self) -> Option<StoreError> {
        self.damaged.values().next().cloned()
    }

    /// Follows a tag now, or after the system transaction if a recovery is waiting for that.
    pub(crate) fn follow_in_turn(&mut self, shards: &mut Shards, tag: Tag) {
        if tag != Tag::SYSTEM && shards.awaits_system_transaction() {
            self.deferred.push(tag);
        } else {
            self.follow(shards, tag);
        }
    }

    /// Follows the deferred tags once the system transaction is durable, or cannot be had.
    pub(crate) fn follow_deferred(&mut self, shards: &mut Shards) {
        if !self.deferred.is_empty() && !shards.awaits_system_transaction() {
            std::mem::take(&mut self.deferred).into_iter().for_each(|it| self.follow(shards, it));
        }
    }

    /// Starts to pull a tag, and to pop it from every log that holds it.
    pub(crate) fn follow(&mut self, shards: &mut Shards, tag: Tag) {
        let logs_may_lag = shards.orders().logs_may_lag();
        let Some(Shard { stream, pull, .. }) = shards.get_mut(tag) else { return };
        let awaited = pull.start_awaiting(logs_may_lag);
        let (from, is_shared) = (Pull::position(stream), stream.is_partial());
        let poppable = pull.start_popping(stream.durable().version);
        let (orders, env) = (shards.orders(), Arc::clone(&self.env));
        let (epoch, task) = (orders.epoch(), TaskId { session: orders.session(), tag });

        let logs = orders.logs();
        let mut holders = preferred_order(env.id, logs.len());
        holders.retain(|it| logs[*it].tags.contains(&tag));

        // With its own log first, a slow node delays only itself.
        let is_remote = |log: &usize| logs[*log].peer.service.node != env.context.service().node;
        if logs_may_lag {
            holders.sort_by_key(is_remote);
        }
        // Pulls through a tunnel would put this storage's whole load on a coordinator.
        holders.sort_by_key(|log| env.context.transport().is_relayed(&logs[*log].peer.pid.address));
        let is_remote = holders.first().is_some_and(is_remote);

        let routes: Vec<_> =
            holders.into_iter().map(|it| self.route(it, &logs[it], epoch, is_shared)).collect();
        for log in routes.iter().cloned() {
            let pop = log_client::pop(Arc::clone(&env), epoch, tag, log, poppable.clone());
            self.tasks.push(Task::spawn(&env.context, "popping", pop));
        }
        if !routes.is_empty() {
            let pull = log_client::pull(
                Arc::clone(&env),
                epoch,
                task,
                LogChoice::new(routes, awaited, is_remote),
                from,
            );
            self.tasks.push(Task::spawn(&env.context, "pulling", pull));
        }
    }

    fn route(&mut self, index: usize, log: &LogPeer, epoch: Epoch, is_shared: bool) -> LogRoute {
        let (target, Env { context, limits, .. }) = (Target::from(&log.peer.pid), &*self.env);
        let start = || {
            let (calls, serve) =
                SharedCalls::new(context.clone(), target.clone(), epoch, limits.peer_timeout);
            self.tasks.push(Task::spawn(context, "sharing", serve));
            calls
        };
        let shared =
            is_shared.then(|| self.shared_calls.entry(index).or_insert_with(start).clone());
        LogRoute { target, shared }
    }

    /// Checks a log's response, and begins to apply it.
    pub(crate) fn on_pulled(
        &mut self,
        shards: &mut Shards,
        task: TaskId,
        answer: PullAnswer,
        next: oneshot::Sender<NextPull>,
    ) -> Result<Option<Advance>, Exit> {
        let Some(shard) = shards.of_task(task) else { return Ok(None) };
        let stream = &shard.stream;
        let mut accepted = match stream.accept(answer) {
            Ok(accepted) => accepted,
            Err(unusable @ Unusable::Superseded(_)) => {
                tracing::info!(tag = %task.tag, %unusable, "nothing more is applied in this epoch");
                return Ok(None);
            }
            Err(unusable @ Unusable::Misfit { .. }) => {
                tracing::error!(tag = %task.tag, %unusable, "a log's answer is refused");
                let _ = next.send(NextPull::SwitchLog(Pull::position(stream)));
                return Ok(None);
            }
        };
        faults::on_accepted(self.env.runtime(), &mut accepted);
        shard.faults.on_entries(&mut accepted.entries);

        let Accepted { entries, end, known_committed } = accepted;
        let pending = PendingPull {
            task,
            puller: Puller { next, is_quiet: entries.is_empty() },
            entries: entries.into(),
            end,
            known_committed,
            committed_before: stream.committed(),
            prefetched: Prefetched::default(),
        };
        self.apply(shards, pending)
    }

    /// Waits until the rows for a suspended pull have been fetched. Pass the result to [`Ingest::apply`].
    pub(crate) async fn fetched(&mut self) -> PendingPull {
        self.suspended.next().await
    }

    /// Applies a pull up to the first transaction that needs the disk, and fetches the rows for the rest.
    pub(crate) fn apply(
        &mut self,
        shards: &mut Shards,
        mut pending: PendingPull,
    ) -> Result<Option<Advance>, Exit> {
        let PendingPull { task, known_committed, .. } = pending;
        let (tag, limit) = (task.tag, shards.window_limit(task.tag));
        // A recovery waits for the system shard, so it never waits for the others.
        let has_user_entries = tag != Tag::SYSTEM && !pending.entries.is_empty();
        let pass = Pass {
            window_limit: limit,
            other_backlog: if has_user_entries { shards.backlog_beside(tag) } else { 0 },
            step: if has_user_entries { 1 } else { usize::MAX },
        };
        pending.prefetched.revalidate(|tag| shards.stream(tag));
        let Some(Shard { stream, pull, .. }) = shards.of_task(task) else { return Ok(None) };
        let (committed_before, applied_before) = (stream.committed(), stream.version());

        let stop = self.apply_entries(stream, &pending, &pass)?;
        while pending.entries.pop_front_if(|entry| entry.version <= stream.version()).is_some() {}
        if matches!(stop, Stop::Finished) {
            pending.entries.clear();
        }
        let env = &self.env;
        let has_applied = stream.version() > applied_before;
        if has_applied || matches!(stop, Stop::Finished) {
            self.damaged.remove(&tag);
        }
        if has_applied || matches!(stop, Stop::NoMemory) {
            // Rows of applied entries would pile up, and their pins would keep the window from shrinking.
            pending.prefetched = Prefetched::default();
        }
        let end = if pending.entries.is_empty() { pending.end } else { stream.version() };
        stream.advance(end, known_committed, limit);
        let advance = Advance { tag, applied: stream.version(), committed_before };
        let is_damaged = matches!(stop, Stop::Damage(_)) || self.damaged.contains_key(&tag);
        pull.has_lost_data = is_damaged;
        faults::after_applying(env.runtime(), stream, |version| pull.pop(version));

        match stop {
            Stop::Miss(through, miss) => self.fetch(shards, pending, through, miss),
            Stop::Damage(error) => self.suspend_damaged(pending, error),
            // The rest of the pull is pulled again after the flush.
            _ if stream.is_congested(limit) => pull.block(pending.puller),
            Stop::AfterLarge => self.suspended.push(std::future::ready(pending)),
            // `advance` has evicted versions that were already durable, so there is nothing to wait for.
            Stop::NoMemory if !pass.lacks_memory(&env.limits, stream, known_committed) => {
                self.suspended.push(std::future::ready(pending));
            }
            Stop::NoMemory => {
                env.mark("storage.waits_for_memory");
                // Only another pull can report this tag's changes as committed. Without any, other tags hold the memory.
                let must_pull = stream.committed() < end;
                if must_pull {
                    (pending.entries, pending.end) = (VecDeque::new(), end);
                }
                let pause = sleep(if must_pull { env.limits.retry_delay } else { MEMORY_PAUSE });
                self.suspended.push(pause.map(|()| pending));
            }
            // The tag has caught up, and commits continue.
            Stop::Finished
                if end >= known_committed && stream.committed() > pending.committed_before =>
            {
                pull.pause(pending.puller, Instant::now() + env.limits.pull_pause);
            }
            Stop::Finished => pull.proceed(pending.puller, stream),
        }
        shards.set_stall(tag, is_damaged.then(|| "a commit needs a damaged row".to_owned()));
        Ok(Some(advance))
    }

    /// Suspends a pull that has met a damaged row. It is retried, in case the error was transient.
    fn suspend_damaged(&mut self, mut pending: PendingPull, error: StoreError) {
        let tag = pending.task.tag;
        if !self.damaged.contains_key(&tag) {
            tracing::error!(%tag, %error, "a commit needs a damaged row; this replica of the tag stops");
        }
        self.damaged.insert(tag, error);

        pending.prefetched = Prefetched::default();
        self.suspended.push(sleep(DAMAGE_PAUSE).map(|()| pending));
    }

    /// Applies transactions for as long as their rows are at hand and there is memory.
    fn apply_entries(
        &mut self,
        stream: &mut Stream,
        pending: &PendingPull,
        pass: &Pass,
    ) -> Result<Stop, Exit> {
        if let Some(error) = stream.deletion_damage() {
            return Ok(Stop::Damage(error.clone()));
        }

        let PendingPull { entries, prefetched, known_committed, .. } = pending;
        let (env, tag) = (&self.env, stream.tag());
        let view = prefetched.over(&env.fetcher);
        stream.slice_deletions(env.limits.slice_keys);

        // A large transaction that has begun to fetch is finished, or busy neighbours could make it start over forever.
        let is_admitted = prefetched.is_large() && prefetched.bytes() > 0;

        for entry in faults::on_applying(env.runtime(), entries.iter()) {
            let _span = enter_span(env, entry);
            let on_budget = faults::on_budgets(env.runtime());
            for transactions in stream.unapplied(entry).chunks(pass.step) {
                // A small transaction can replace large values, so the limit is tested before each.
                if !is_admitted && pass.lacks_memory(&env.limits, stream, *known_committed) {
                    return Ok(Stop::NoMemory);
                }

                let version = transactions[transactions.len() - 1].0;
                let available = self.budgets.available(version, tag);
                let mut budget = on_budget(available);
                if let Err(error) = stream.apply(entry, transactions, &view, &mut budget) {
                    if matches!(error, StoreError::Corrupt { .. }) {
                        return Ok(Stop::Damage(error));
                    }
                    let miss = view.into_miss().filter(|_| error == StoreError::NotCached);
                    return miss
                        .map(|miss| Stop::Miss(version, miss))
                        .ok_or_else(|| disk_failed(&error));
                }
                self.budgets.charge(version, tag, available.minus(budget));

                if prefetched.is_large() {
                    return Ok(Stop::AfterLarge);
                }
            }
        }
        Ok(Stop::Finished)
    }

    /// Suspends a pull until the row that the transaction at `version` has missed is fetched, along with others.
    fn fetch(
        &mut self,
        shards: &mut Shards,
        mut pending: PendingPull,
        version: Version,
        mut miss: (Table, Lookup),
    ) {
        let (env, tag) = (&self.env, pending.task.tag);
        let fetched = std::mem::take(&mut pending.prefetched);
        if !fetched.is_large() && fetched.bytes() >= LARGE_BYTES {
            // The pull waits without its rows, because their pins would keep the other shards from freeing memory.
            let turn = env.fetcher.take_large_turn(env.limits.replaced_bytes, header_limit(env));
            return self
                .suspended
                .push(turn.map(move |prefetched| PendingPull { prefetched, ..pending }));
        }

        let through = if fetched.is_large() { version } else { pending.end };
        let likely =
            shards.stream(tag).map(|it| it.lookups_to_apply(pending.entries.iter(), through));
        // A clear reads its headers first. Once one needs large values too, the following ones probably do.
        let scans_values = matches!(miss, (tables::USER, Lookup::Scan { .. }))
            && fetched.bytes() < env.limits.replaced_bytes;
        // Likewise for single keys. Only an atomic operation, or a large value without a version, needs more than a header.
        let is_plain = |it: &Lookup| matches!(it, Lookup::Prefix(key, 0) if !key.is_system());
        let lacks_version = miss.0 == tables::USER
            && likely.iter().flatten().any(|it| is_plain(it) && it.starts_like(&miss.1));
        let with_table = |lookup| match lookup {
            Lookup::Scan { .. } if !scans_values => {
                (tables::headers_of(tables::table(tag)), lookup)
            }
            _ if !lacks_version && is_plain(&lookup) => (tables::HEADERS, lookup),
            _ => (tables::table(tag), lookup),
        };
        let likely = likely.into_iter().flatten().map(with_table).collect();

        // A clear needs more than the next scan, but usually only enough keys to see that the rest is left to slices.
        if let Lookup::Scan { first: tables::SCAN, rows, bytes, .. } = &mut miss.1 {
            (*rows, *bytes) = if fetched.is_large() {
                (env.limits.clear_keys, LARGE_SCAN_BYTES)
            } else {
                (fetched.scanned_rows().max(env.limits.slice_keys.saturating_mul(2)), LARGE_BYTES)
            };
        }
        let fetch = env.fetcher.fetch_missed(fetched, shards.streams_mut(), miss, likely);
        self.suspended.push(fetch.map(move |prefetched| PendingPull { prefetched, ..pending }));
    }

    /// Resumes the pullers whose pause is over or whose tag is needed. Returns the end of the next remaining pause.
    pub(crate) fn resume_paused(&self, shards: &mut Shards, demand: Demand) -> Option<Instant> {
        let next_end =
            |shards: &Shards| shards.iter().filter_map(|it| it.pull.paused_until()).min();
        let (earliest, now) = (next_end(shards)?, Instant::now());
        let is_due = |shard: &&Shard| {
            let until = shard.pull.paused_until();
            until.is_some_and(|until| until <= now || self.is_needed(shards, shard, demand, now))
        };
        let due: Vec<_> = shards.iter().filter(is_due).map(Shard::tag).collect();
        if due.is_empty() {
            return Some(earliest);
        }
        // Shards of users' keys resume together, because they then share one request to the log.
        let all_resume = due.iter().any(|tag| shards.stream(*tag).is_some_and(Stream::is_partial));
        for Shard { stream, pull, .. } in shards.iter_mut() {
            if (all_resume && stream.is_partial()) || due.contains(&stream.tag()) {
                pull.end_pause(stream);
            }
        }
        next_end(shards)
    }

    fn is_needed(&self, shards: &Shards, shard: &Shard, demand: Demand, now: Instant) -> bool {
        let Shard { stream, pull, .. } = shard;
        if stream.is_retired() || demand.pages {
            return true;
        }
        if stream.is_partial() {
            // Pulling ahead of the reads of many shards would cost a message for each storage and batch.
            return demand.watches || pull.is_wanted(stream);
        }
        pull.last_read().is_some_and(|at| now < at + self.env.limits.pull_pause)
            || match stream.tag() {
                Tag::SYSTEM => demand.shard_config || shards.awaits_system_transaction(),
                _ => demand.watches || demand.reads,
            }
    }
}

/// Returns the bytes up to which a large transaction keeps the small values that come with its scans of headers.
fn header_limit(env: &Env) -> usize {
    // No second scan follows, so all rows within the budget must fit. A row's header has less than 64 bytes.
    let Limits { replaced_bytes, clear_bytes, clear_keys, .. } = env.limits;
    [replaced_bytes, clear_bytes, clear_keys.saturating_mul(64), LARGE_SCAN_BYTES]
        .into_iter()
        .fold(0, usize::saturating_add)
}

/// Enters the trace of the transaction that an entry carries.
fn enter_span(env: &Env, entry: &Entry) -> Option<EnteredSpan> {
    entry.traceparent.as_deref().map(|traceparent| {
        let span = deferred_span("apply", &env.context.service().to_string());
        set_parent_from_traceparent(&span, traceparent);
        record_epoch(&span, entry.epoch.0);
        record_version(&span, entry.version.0);
        span.entered()
    })
}
