//! Runs the leader's scans and removals.
//!
//! Removals run in two lanes with separate slots. Bulk writes and the keys of large leases go into the bulk lane, so
//! they never delay a lock.
//!
//! A lease with a key in a lost shard cannot be removed. Such leases are skipped and not remembered, since writes to
//! the shard keep adding more. When the shard returns, a new schedule finds them again.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use plinth_api::storage::RangeAnswer;
use plinth_system_config::Recorded;
use plinth_types::{Key, KeyRange, RangeSet};
use tokio::sync::watch;

use super::batches::{self, Dissolved};
use super::removal::{self, Leftover};
use super::rows::{Batch, Due};
use super::schedule::{BULK, Overdue, Scan, Schedule};
use super::shared::Shared;
use super::timeline::Timeline;
use super::{closing, lost_shards};
use crate::Cluster;
use crate::cluster::deadline;

/// Leases removed by one transaction.
const BATCH: usize = 256;
/// Batches of renewals read by one transaction.
const RENEWAL_BATCHES: usize = 64;
/// Concurrent jobs in each lane.
const SLOTS: usize = 4;
/// A batch that conflicts or has too many keys is split into this many parts.
const PARTS: usize = 8;
/// Immediate retries for one lease that conflicts. Further ones wait for the next tick of the clock.
const RETRIES: u32 = 3;

#[derive(Clone, Copy)]
enum Lane {
    Urgent,
    Bulk,
}

enum Work {
    /// Removes leases.
    Leases(Vec<Due>),
    /// Dissolves batches of renewals.
    Renewals(Vec<Batch>),
    /// Reads a range of `due/` rows that are all due.
    Rows(KeyRange),
    /// Removes the keys of a closed lease, from this one on.
    Keys(Due, Key),
}

struct Job {
    work: Work,
    /// The earliest deadline of its leases. `None` if fewer grants would not speed the job up, so that it is no lag.
    deadline_ms: Option<u64>,
    conflicts: u32,
}

enum Progress {
    /// Smaller jobs replace the job.
    Split(Vec<Work>),
    /// Batches of renewals are dissolved, and their leases are due.
    Dissolved(Dissolved),
    /// The lease is closed, and its keys from `from` on remain.
    Closed { due: Due, from: Key, is_large: bool },
    /// These shards cannot be read. The job must be repeated without their leases.
    Stalled(Vec<KeyRange>),
}

enum Event<C: Cluster> {
    Scanned(Scan, Result<Vec<RangeAnswer>, C::Error>),
    Finished(Lane, Job, Result<Progress, C::Error>),
    /// A lost shard can be read again.
    Returned(KeyRange),
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Job>,
    /// Failed jobs, which are retried at the next tick.
    postponed: Vec<Job>,
    running: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scanner {
    Ready,
    Running,
    Failed,
}

struct Reaper<'a, C: Cluster> {
    cluster: &'a C,
    schedule: Schedule,
    scanner: Scanner,
    queues: [Queue; 2],
    running: FuturesUnordered<BoxFuture<'a, Event<C>>>,
    /// The shards whose leases are skipped. For each, `running` has a task that waits for its return.
    lost: BTreeSet<KeyRange>,
    /// Lag is counted from this time at the earliest. A new schedule finds the leases that were skipped, however long
    /// ago, and their age must not delay grants.
    lag_since_ms: Option<u64>,
}

/// Removes due leases whenever this process has a timeline. Each term as leader begins with an empty schedule, which
/// finds whatever an earlier leader left unfinished.
pub(super) async fn run<C: Cluster>(
    cluster: C,
    shared: Arc<Shared>,
    mut timelines: watch::Receiver<Option<Timeline>>,
) {
    while timelines.wait_for(Option::is_some).await.is_ok() {
        let mut reaper = Reaper::new(&cluster);
        let mut event = None;
        loop {
            match (&*timelines.borrow(), event) {
                (None, _) => break,
                // Nothing is begun meanwhile, so the next schedule finds every lease that is still due then.
                (Some(timeline), _) if is_held(&cluster, timeline) => {
                    reaper = Reaper::new(&cluster);
                    shared.lag_ms.store(0, Ordering::Relaxed);
                }
                (Some(timeline), Some(event)) => reaper.handle(event, timeline),
                (Some(timeline), None) => {
                    let last_lag_ms = shared.lag_ms.load(Ordering::Relaxed);
                    let lag_ms = reaper.tick(timeline.now_ms(), last_lag_ms);
                    shared.lag_ms.store(lag_ms, Ordering::Relaxed);
                }
            }
            event = tokio::select! {
                biased;
                changed = timelines.changed() => match changed {
                    Ok(()) => None,
                    Err(_) => return,
                },
                Some(event) = reaper.running.next() => Some(event),
            };
        }
    }
}

/// Returns true during the grace period after a promotion, in which the holders of leases move to this cluster.
fn is_held<C: Cluster>(cluster: &C, timeline: &Timeline) -> bool {
    let until_ms = cluster.with_config(|Recorded { config, .. }| {
        // A later loss may have reset the clock.
        let origin = config
            .backups
            .origin
            .as_ref()
            .filter(|it| config.versions.loss_floor < Some(it.completed))?;
        Some(origin.promoted.as_ref()?.leases_held_until_ms)
    });
    until_ms.flatten().is_some_and(|until_ms| timeline.now_ms() < until_ms)
}

impl<'a, C: Cluster> Reaper<'a, C> {
    fn new(cluster: &'a C) -> Reaper<'a, C> {
        Reaper {
            cluster,
            schedule: Schedule::new(),
            scanner: Scanner::Ready,
            queues: Default::default(),
            running: FuturesUnordered::new(),
            lost: BTreeSet::new(),
            lag_since_ms: None,
        }
    }

    /// Retries what has failed, and returns the lag. `last_lag_ms` may have been measured by an earlier leader.
    fn tick(&mut self, now_ms: u64, last_lag_ms: u64) -> u64 {
        let since_ms = *self.lag_since_ms.get_or_insert(now_ms.saturating_sub(last_lag_ms));
        if self.scanner == Scanner::Failed {
            self.scanner = Scanner::Ready;
        }
        for queue in &mut self.queues {
            queue.waiting.extend(queue.postponed.drain(..));
        }
        self.start(now_ms);
        let waiting = self.queues.iter().flat_map(|queue| &queue.waiting);
        let oldest =
            waiting.filter_map(|job| job.deadline_ms).chain(self.schedule.oldest_ms()).min();
        oldest.map_or(0, |oldest| now_ms.saturating_sub(oldest.max(since_ms)))
    }

    fn handle(&mut self, event: Event<C>, timeline: &Timeline) {
        match event {
            Event::Scanned(scan, Ok(pages)) => {
                self.scanner = Scanner::Ready;
                let Overdue { leases, bulk } = self.schedule.apply(scan, pages, timeline);
                for batch in leases.chunks(BATCH) {
                    let deadline_ms = batch.iter().map(|(_, at)| *at).min();
                    for work in work_for(batch.iter().map(|(due, _)| *due)) {
                        self.enqueue(Lane::Urgent, work, deadline_ms);
                    }
                }
                for (rows, deadline_ms) in bulk {
                    self.enqueue(Lane::Bulk, Work::Rows(rows), Some(deadline_ms));
                }
            }
            Event::Scanned(_, Err(error)) => {
                tracing::debug!(%error, "cannot scan for due leases");
                self.scanner = Scanner::Failed;
            }
            Event::Finished(lane, job, result) => self.finished(lane, job, result),
            Event::Returned(shard) => {
                // Start over as a new leader would, which is safe at any point of a removal.
                let mut lost = std::mem::take(&mut self.lost);
                *self = Reaper::new(self.cluster);
                lost.remove(&shard);
                lost.into_iter().for_each(|shard| self.skip_until_readable(shard));
            }
        }
        self.start(timeline.now_ms());
    }

    fn skip_until_readable(&mut self, shard: KeyRange) {
        self.schedule.keep_cursors();
        if self.lost.insert(shard.clone()) {
            let cluster = self.cluster;
            let returned = async move {
                lost_shards::until_readable(cluster, &shard).await;
                Event::Returned(shard)
            };
            self.running.push(returned.boxed());
        }
    }

    fn enqueue(&mut self, lane: Lane, work: Work, deadline_ms: Option<u64>) {
        self.queues[lane as usize].waiting.push_back(Job { work, deadline_ms, conflicts: 0 });
    }

    fn finished(&mut self, lane: Lane, job: Job, result: Result<Progress, C::Error>) {
        let queue = &mut self.queues[lane as usize];
        queue.running -= 1;
        let parts = match (result, &job.work) {
            (Ok(Progress::Split(parts)), _) => parts,
            (Ok(Progress::Dissolved(dissolved)), _) => {
                let (parts, bulk) = work_after(dissolved);
                if matches!(lane, Lane::Bulk) {
                    parts.into_iter().chain(bulk).collect()
                } else {
                    bulk.into_iter().for_each(|it| self.enqueue(Lane::Bulk, it, job.deadline_ms));
                    parts
                }
            }
            (Ok(Progress::Closed { due, from, is_large }), _) => {
                let lane = if is_large { Lane::Bulk } else { lane };
                return self.enqueue(lane, Work::Keys(due, from), None);
            }
            (Ok(Progress::Stalled(shards)), _) => {
                queue.waiting.push_front(job);
                return shards.into_iter().for_each(|shard| self.skip_until_readable(shard));
            }
            // Isolate the leases whose keys are being written, so that the others can go.
            (Err(error), Work::Leases(leases)) if C::is_conflict(&error) && leases.len() > 1 => {
                split(leases, leases.len())
            }
            (Err(error), _) if C::is_conflict(&error) => {
                let job = Job { deadline_ms: None, conflicts: job.conflicts + 1, ..job };
                if job.conflicts.is_multiple_of(RETRIES + 1) {
                    return queue.postponed.push(job);
                }
                return queue.waiting.push_back(job);
            }
            (Err(error), _) => {
                tracing::debug!(%error, "cannot remove due leases");
                return queue.postponed.push(job);
            }
        };

        let queue = &mut self.queues[lane as usize];
        for work in parts.into_iter().rev() {
            queue.waiting.push_front(Job { work, deadline_ms: job.deadline_ms, conflicts: 0 });
        }
    }

    fn start(&mut self, now_ms: u64) {
        let cluster = self.cluster;
        for lane in [Lane::Urgent, Lane::Bulk] {
            let queue = &mut self.queues[lane as usize];
            while queue.running < SLOTS
                && let Some(job) = queue.waiting.pop_front()
            {
                queue.running += 1;
                let lost: RangeSet = self.lost.iter().collect();
                let finished = async move {
                    let result = perform(cluster, &job, &lost).await;
                    Event::Finished(lane, job, result)
                };
                self.running.push(finished.boxed());
            }
        }
        // Scanning only on demand bounds the queue, and lets a short lease overtake a backlog of longer ones.
        // Closed leases do not count: they return to the queue after each page, so it might not be empty for a long time.
        let is_closed = |job: &Job| matches!(job.work, Work::Keys(..));
        if self.scanner == Scanner::Ready
            && self.queues[Lane::Urgent as usize].waiting.iter().all(is_closed)
            && let Some(scan) = self.schedule.plan(now_ms)
        {
            self.scanner = Scanner::Running;
            let scanned = async move {
                let deadline = deadline();
                let pages = match cluster.read_version(deadline).await {
                    Ok(version) => cluster.ranges(version, scan.reads.clone(), deadline).await,
                    Err(error) => Err(error),
                };
                Event::Scanned(scan, pages)
            };
            self.running.push(scanned.boxed());
        }
    }
}

/// Splits leases from a batch of `size` into smaller batches.
fn split(leases: &[Due], size: usize) -> Vec<Work> {
    leases.chunks(size.div_ceil(PARTS)).map(|part| Work::Leases(part.to_vec())).collect()
}

/// Returns the work for `due/` rows, which may be those of leases or of batches of renewals.
fn work_for(rows: impl Iterator<Item = Due>) -> Vec<Work> {
    let (renewals, leases): (Vec<Due>, Vec<Due>) =
        rows.partition(|due| *due == Batch(due.lease).due());
    let renewals = renewals
        .chunk_by(|a, b| a.lease.ttl == b.lease.ttl)
        .flat_map(|class| class.chunks(RENEWAL_BATCHES))
        .map(|part| Work::Renewals(part.iter().map(|due| Batch(due.lease)).collect()));
    leases.chunks(BATCH).map(|part| Work::Leases(part.to_vec())).chain(renewals).collect()
}

/// Returns the work that dissolved batches leave, and the part for the bulk lane separately. No scan may be relied on for
/// it, because their `due/` rows lie behind the schedule's cursors.
fn work_after(Dissolved { leases, missing, rest }: Dissolved) -> (Vec<Work>, Vec<Work>) {
    // As in a scan, the many leases of one commit must not delay a lock.
    let (mut few, mut many) = (Vec::new(), Vec::new());
    for commit in leases.chunk_by(|a, b| a.lease == b.lease) {
        if commit.len() >= BULK { &mut many } else { &mut few }.extend_from_slice(commit);
    }
    let [mut work, mut bulk] = [few, many].map(|leases: Vec<Due>| {
        leases.chunks(BATCH).map(|part| Work::Leases(part.to_vec())).collect::<Vec<_>>()
    });
    if !rest.is_empty() {
        bulk.push(Work::Renewals(rest));
    }

    for batch in missing {
        // Without a batch, the row can also be that of a lease whose id is 0.
        let (due, end) = (batch.due(), Due::end_of_commit(batch.0));
        work.push(Work::Leases(vec![due]));
        work.push(Work::Rows(KeyRange::new(due.key().successor(), end)));
    }
    (work, bulk)
}

async fn perform<C: Cluster>(
    cluster: &C,
    job: &Job,
    lost: &RangeSet,
) -> Result<Progress, C::Error> {
    let deadline = deadline();
    let (leases, from) = match &job.work {
        Work::Leases(leases) => (leases.as_slice(), Key::default()),
        Work::Keys(due, from) => (std::slice::from_ref(due), from.clone()),
        Work::Renewals(renewals) => {
            return batches::dissolve(cluster, renewals, deadline).await.map(Progress::Dissolved);
        }
        Work::Rows(range) => {
            let version = cluster.read_version(deadline).await?;
            let chunk = cluster.chunk(version, range, SLOTS * BATCH, deadline).await?;
            let mut work = work_for(chunk.items.iter().filter_map(|row| Due::from_key(&row.key)));
            work.extend(chunk.rest.map(Work::Rows));
            return Ok(Progress::Split(work));
        }
    };

    // A holder that keeps writing with its lease would make every further attempt conflict too.
    let is_contended = job.conflicts > 0 || cluster.runtime().fault("leases.presume_conflict");
    if is_contended && let [due] = leases {
        closing::close_expired(cluster, *due, deadline).await?;
    }

    let removal = removal::prepare_expiry(cluster, leases, &from, lost, deadline).await?;
    let shards = lost_shards::shards_of(cluster, removal.keys());
    let leftover = tokio::select! {
        biased;
        leftover = removal.finish(is_contended) => leftover?,
        // The removal may still commit after it is dropped here. Repeating it is harmless.
        lost = lost_shards::find(cluster, &shards) => return Ok(Progress::Stalled(lost)),
    };
    Ok(match leftover {
        Leftover::Leases(rest) => Progress::Split(split(&rest, leases.len())),
        Leftover::Keys { due, from, is_large } => Progress::Closed { due, from, is_large },
    })
}
