//! Advances the lease clock.
//!
//! Every process probes the cluster as a renewal would, and counts the time between successful probes. The leader
//! adds that time to the stored clock. Another process counts on from the stored reading that it saw last, and takes
//! over if the reading stays the same for too long. The reading was saved before it was seen, so a takeover can lose
//! time but never gain any. For the same reason a deposed leader needs no fencing: its own clock is still not ahead
//! of real time.
//!
//! A probe involves a commit proxy, every log and a storage. While nothing is committed, most probes are replaced by
//! a single request, which asks a storage whether that is still so.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use plinth_api::leases::Ttl;
use plinth_types::{KeyRange, Mutation, Version};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::rows::{self, ClockRecord, Due, Mark};
use super::saving;
use super::shared::Shared;
use super::stored_clock::Reading;
use super::timeline::Timeline;
use super::uptime::Uptime;
use crate::cluster::deadline;
use crate::{Cluster, Commit, faults};

/// The interval between probes. A lease can be late by two of these: one until its mark, and one until it is found.
const PROBE: Duration = Duration::from_millis(200);
/// The interval between probes while there are no leases, and between the requests that replace probes.
const IDLE_PROBE: Duration = Duration::from_millis(400);
/// How long probes may be skipped while there are no leases.
const LONGEST_REST: Duration = Duration::from_secs(5);
/// The interval between corrections of `least_ttl`.
const RECOUNT: Duration = Duration::from_secs(20);
/// Marks read by one request.
const MARK_ROWS: usize = 5_000;
/// The search for the earliest deadline gives up after this many requests. Each covers at least one TTL.
const DUE_PAGES: usize = 64;
/// Leases read by one such request.
const DUE_ROWS: usize = 256;
/// Such searches take at most one part in this many of the time.
const SEARCH_PAUSE_FACTOR: u32 = 200;

pub(super) struct Keeper<C> {
    cluster: C,
    shared: Arc<Shared>,
    /// Present while this process leads and there are leases.
    timeline: watch::Sender<Option<Timeline>>,
    uptime: Uptime,
    /// Identifies this process in the record. Drawn again whenever leadership is lost.
    id: u64,
    /// The record as it was last read or saved.
    record: ClockRecord,
    /// The clock. It keeps fractions of a millisecond, which add up to minutes in a day.
    now: Duration,
    /// An estimate of the time since `record` was saved that this process has not counted. Others may have.
    missed_ms: u64,
    /// True from an interruption until this process has made sure that a save will follow.
    is_behind: bool,
    /// When the earliest deadline may be searched for again.
    next_search: Instant,
    /// Marks made since `record`.
    unsaved: Vec<Mark>,
    /// Marks that were thinned out and are still stored.
    obsolete: Vec<Mark>,
    /// The stored bound on all TTLs at the last probe, or `None` if there were no leases.
    least_ttl: Option<Ttl>,
    next_recount: Instant,
    /// The pause after the next recount. It doubles up to [`RECOUNT`].
    recount_pause: Duration,
}

impl<C: Cluster> Keeper<C> {
    pub(super) fn new(
        cluster: C,
        shared: Arc<Shared>,
        timeline: watch::Sender<Option<Timeline>>,
    ) -> Keeper<C> {
        Keeper {
            id: cluster.runtime().random_u64(),
            cluster,
            shared,
            timeline,
            uptime: Uptime::default(),
            record: ClockRecord::default(),
            now: Duration::ZERO,
            missed_ms: u64::MAX,
            is_behind: false,
            next_search: Instant::now(),
            unsaved: Vec::new(),
            obsolete: Vec::new(),
            least_ttl: None,
            recount_pause: RECOUNT,
            next_recount: Instant::now(),
        }
    }

    pub(super) async fn run(mut self) {
        let mut last_version = None;
        loop {
            self.until_writable().await;

            let began = Instant::now();
            let version = match self.step().await {
                Ok(version) => Some(version),
                Err(error) if C::is_conflict(&error) => None,
                Err(error) => {
                    tracing::debug!(%error, "the lease clock stands still");
                    self.uptime.fail();
                    None
                }
            };
            self.share_reading();
            self.cluster.renewal_index().forget_unused();

            let has_leases = self.least_ttl.is_some();
            let saves_rarely = version.is_some() && has_leases && self.record.first_due_ms != 0;
            self.shared.saves_rarely.send_replace(saves_rarely);

            let is_responsible = version.is_some() && (!has_leases || self.is_leader());
            if is_responsible && self.next_recount <= began {
                self.next_recount = began + self.recount_pause;
                self.recount_pause = (2 * self.recount_pause).min(RECOUNT);
                if let Err(error) = self.recount().await {
                    tracing::debug!(%error, "cannot determine the shortest TTL");
                }
            }

            let is_idle = std::mem::replace(&mut last_version, version) == version;
            let mut rest_end = began + self.allowed_rest();
            if is_responsible {
                rest_end = rest_end.min(self.next_recount);
            }
            match version {
                Some(version) if is_idle && began + IDLE_PROBE <= rest_end => {
                    self.rest(version, began, rest_end).await;
                }
                _ if has_leases => sleep_until(began + PROBE).await,
                _ => drop(timeout_at(began + IDLE_PROBE, self.shared.wake.notified()).await),
            }
        }
    }

    /// Waits while the cluster is read-only. No lease can be renewed then, so that time counts as an outage.
    async fn until_writable(&mut self) {
        while self.cluster.with_config(|now| now.config.backups.read_only.is_some()) == Some(true) {
            self.uptime.fail();
            self.shared.saves_rarely.send_replace(false);
            sleep(IDLE_PROBE).await;
        }
    }

    /// Returns how long an idle cluster needs no probe. A failure can cost the clock that much time.
    fn allowed_rest(&self) -> Duration {
        let Some(least_ttl) = self.least_ttl else { return LONGEST_REST };
        let save_ms = saving::next_save_ms(self.record, least_ttl, &self.unsaved);
        let left_ms = save_ms.min(self.record.first_due_ms).saturating_sub(self.now_ms());
        Duration::from_millis(left_ms.min(saving::busy_interval_ms(least_ttl)))
    }

    /// Skips probes until `end`, or until something may have been committed after `version`.
    async fn rest(&mut self, version: Version, mut last: Instant, end: Instant) {
        let key = rows::least_ttl_key();
        loop {
            let tick = Instant::now() + self.cluster.runtime().until_tick(IDLE_PROBE);
            if timeout_at(tick.min(last + IDLE_PROBE), self.shared.wake.notified()).await.is_ok() {
                return;
            }
            last = Instant::now();
            if last + IDLE_PROBE > end {
                return;
            }

            let applied = self.cluster.applied_version(&key, PROBE).await;
            if applied.is_none_or(|it| it > version) || !self.uptime.skip(Instant::now()) {
                return;
            }
            self.share_reading();
        }
    }

    fn now_ms(&self) -> u64 {
        self.now.as_millis() as u64
    }

    fn share_reading(&self) {
        let now_ms = (self.now + self.uptime.skipped()).as_millis() as u64;
        let (leader, mark) = (self.record.leader, self.unsaved.first().copied());
        self.shared.reading.send_replace(Reading { leader, now_ms, mark });
    }

    fn is_leader(&self) -> bool {
        self.record.leader == self.id
    }

    fn is_stopping(&self) -> bool {
        self.shared.is_stopping.load(Ordering::Relaxed)
    }

    /// Probes the cluster and saves the clock if that is due. Returns the probe's version.
    async fn step(&mut self) -> Result<Version, C::Error> {
        let deadline = deadline();
        let version = self.cluster.read_version(deadline).await?;
        let keys = [ClockRecord::key(), rows::least_ttl_key()];
        let mut values = self.cluster.values(version, &keys, deadline).await?.into_iter();
        let record = values.next().flatten().as_ref().and_then(ClockRecord::from_value);
        let least_ttl = values.next().flatten().as_ref().and_then(rows::least_ttl);
        self.observe(record.unwrap_or_default());

        // The leases of a followed etcd are renewed there. Without marks, their TTLs begin at the switch.
        let follows = self.cluster.with_config(|it| it.config.backups.following().is_some());
        let least_ttl = least_ttl.filter(|_| follows != Some(true));

        // A large lease has the shortest TTL for the moment that its revocation takes. Unless that is corrected soon,
        // the clock is saved five times a second until the next regular recount.
        let previous_ttl = std::mem::replace(&mut self.least_ttl, least_ttl);
        if least_ttl == Some(Ttl::SHORTEST) && least_ttl < previous_ttl {
            (self.next_recount, self.recount_pause) = (Instant::now(), PROBE / 2);
        }

        let Some(least_ttl) = least_ttl else {
            // No holder needs time to reconnect, and no lease needs a mark.
            self.uptime.end_grace();
            self.is_behind = false;
            self.shared.lag_ms.store(0, Ordering::Relaxed);
            self.step_down();
            return Ok(version);
        };
        let mark = Mark { version, time_ms: self.now_ms() };
        if self.unsaved.last().is_none_or(|last| last.version < version) {
            self.unsaved.push(mark);
        }
        if self.is_leader() {
            self.publish(mark, deadline).await?;
        }

        if self.now_ms() >= self.own_save_ms(least_ttl) {
            self.save(version, least_ttl, deadline).await?;
            self.publish(mark, deadline).await?;
        } else if self.is_behind
            && saving::next_save_ms(self.record, least_ttl, &self.unsaved)
                > self.now_ms() + saving::busy_interval_ms(least_ttl)
        {
            // Any commit makes the leader save, from which this process learns the time. This one changes nothing.
            let mutations = vec![rows::lower_least_ttl(least_ttl)];
            let commit = Commit { mutations, is_repeatable: true, ..Commit::default() };
            self.cluster.commit(commit, deadline).await?;
        }
        self.is_behind = false;
        Ok(version)
    }

    /// Returns the reading at which this process saves. A leader that was away lets those that kept counting go first.
    fn own_save_ms(&self, least_ttl: Ttl) -> u64 {
        let saves_rarely = self.record.first_due_ms != 0;
        let was_away = saves_rarely && self.missed_ms > saving::busy_interval_ms(least_ttl);
        if saves_rarely && self.is_stopping() && !was_away {
            // This cannot be left to the leader: commits may end as soon as this process's node stops.
            0
        } else if self.is_leader() && !was_away {
            saving::next_save_ms(self.record, least_ttl, &self.unsaved)
        } else {
            saving::takeover_ms(self.record, least_ttl, &self.unsaved, self.missed_ms)
        }
    }

    /// Advances this process's clock, or sets it to the stored one if another process has saved since the last probe.
    fn observe(&mut self, record: ClockRecord) {
        let runtime = self.cluster.runtime();
        let (now, epoch) =
            (Instant::now(), self.cluster.with_config(|now| now.config.layout.epoch));
        let gap = self.uptime.gap(now);
        let step = self.uptime.probed(now, epoch.unwrap_or_default());
        if step.is_none() {
            self.is_behind = true;
            self.missed_ms = self.missed_ms.saturating_add(gap.as_millis() as u64);
        } else if record != self.record {
            self.missed_ms = 0;
        }

        let step = faults::on_clock_step(runtime, step.unwrap_or_default(), gap);
        // A record of this process goes back only if the cluster's data was rolled back.
        let is_own = record.leader == self.id && record.time_ms >= self.record.time_ms;
        if is_own || record == self.record {
            self.now += step;
        } else {
            if self.is_leader() {
                self.id = runtime.random_u64();
            }
            self.now = Duration::from_millis(record.time_ms);
            self.shared.lag_ms.store(record.lag_ms, Ordering::Relaxed);
            self.step_down();
        }
        self.record = record;
    }

    fn step_down(&mut self) {
        self.unsaved.clear();
        self.obsolete.clear();
        self.timeline.send_if_modified(|timeline| timeline.take().is_some());
    }

    /// Passes a mark to the reaper, after loading the stored ones if this process has just become the leader.
    async fn publish(&mut self, mark: Mark, deadline: Instant) -> Result<(), C::Error> {
        let is_loaded = self.timeline.borrow().is_some();
        let mut loaded = None;
        if !is_loaded {
            // A later version could have marks of another leader, whose clock may be behind this one.
            loaded = Some(self.load_timeline(mark.version, deadline).await?);
        }
        self.timeline.send_modify(|timeline| {
            let timeline = timeline.get_or_insert_with(|| loaded.unwrap_or_default());
            timeline.advance(mark);
            self.obsolete.extend(timeline.thin());
        });
        Ok(())
    }

    /// Returns the marks that are stored at `version`, followed by the unsaved ones.
    async fn load_timeline(
        &self,
        version: Version,
        deadline: Instant,
    ) -> Result<Timeline, C::Error> {
        let mut timeline = Timeline::default();
        let mut rest = Some(Mark::rows());
        while let Some(range) = rest {
            let chunk = self.cluster.chunk(version, &range, MARK_ROWS, deadline).await?;
            let marks = chunk.items.iter().filter_map(|row| Mark::from_row(&row.key, &row.value));
            marks.for_each(|stored| timeline.advance(stored));
            rest = chunk.rest;
        }
        self.unsaved.iter().for_each(|mark| timeline.advance(*mark));
        Ok(timeline)
    }

    /// Saves the clock and its new marks, unless another process has saved since `version`.
    async fn save(
        &mut self,
        version: Version,
        least_ttl: Ttl,
        deadline: Instant,
    ) -> Result<(), C::Error> {
        // A busy cluster that saves every few probes looks idle, so the searches are spaced out. A slow one is given up,
        // because it holds up the clock. A stopping process stores no deadline, so that another takes over soon.
        let mut first_due_ms = 0;
        let began = Instant::now();
        if !self.is_stopping()
            && self.next_search <= began
            && saving::may_slow_down(least_ttl, &self.unsaved)
        {
            let search = timeout(PROBE, self.first_due_ms(version, deadline));
            first_due_ms = search.await.ok().flatten().unwrap_or(0);
            self.next_search = began + began.elapsed() * SEARCH_PAUSE_FACTOR;
        }

        let lag_ms = self.shared.lag_ms.load(Ordering::Relaxed);
        let record = ClockRecord { leader: self.id, time_ms: self.now_ms(), lag_ms, first_due_ms };
        let mut mutations =
            vec![Mutation::Set { key: ClockRecord::key(), value: record.to_value() }];
        let set = |mark: &Mark| Mutation::Set { key: mark.key(), value: mark.to_value() };
        mutations.extend(self.unsaved.iter().map(set));
        mutations.extend(self.obsolete.iter().map(|mark| Mutation::Clear { key: mark.key() }));
        self.commit(version, KeyRange::single(&ClockRecord::key()), mutations, deadline).await?;
        (self.record, self.missed_ms) = (record, 0);
        self.unsaved.clear();
        self.obsolete.clear();
        Ok(())
    }

    /// Returns the earliest deadline of the leases at `version`, or `None` if it cannot be found cheaply.
    async fn first_due_ms(&self, version: Version, deadline: Instant) -> Option<u64> {
        let mut loaded = None;
        if !self.is_leader() {
            loaded = Some(self.load_timeline(version, deadline).await.ok()?);
        }

        let (mut first_ms, mut ttl) = (u64::MAX, 0);
        for _ in 0..DUE_PAGES {
            let range = KeyRange::new(Due::start(ttl), Due::start(u64::MAX));
            let chunk = self.cluster.chunk(version, &range, DUE_ROWS, deadline).await.ok()?;

            // The first lease of each TTL is due first, so the next page can begin at the next TTL.
            for due in chunk.items.iter().filter_map(|row| Due::from_key(&row.key)) {
                let published = self.timeline.borrow();
                first_ms =
                    first_ms.min(loaded.as_ref().or(published.as_ref())?.deadline_ms(due.lease));
                ttl = due.lease.ttl.seconds() + 1;
            }
            if chunk.rest.is_none() {
                return Some(first_ms);
            }
        }
        None
    }

    /// Sets `least_ttl` to its true value. Grants only ever lower it, and those of earlier releases did not write it.
    async fn recount(&self) -> Result<(), C::Error> {
        let (cluster, key) = (&self.cluster, rows::least_ttl_key());
        let deadline = deadline();
        let version = cluster.read_version(deadline).await?;
        let all = KeyRange::new(Due::start(0), Due::start(Ttl::LONGEST + 1));
        let first = cluster.chunk(version, &all, 1, deadline).await?.items;
        let least = first.first().and_then(|row| Due::from_key(&row.key)).map(|due| due.lease.ttl);
        let value = least.map(rows::least_ttl_value);
        if cluster.values(version, std::slice::from_ref(&key), deadline).await?.pop().flatten()
            == value
        {
            return Ok(());
        }
        let mutation = match value {
            Some(value) => Mutation::Set { key, value },
            None => Mutation::Clear { key },
        };
        // Conflict with the grant of any shorter lease.
        let end = Due::start(least.map_or(Ttl::LONGEST + 1, Ttl::seconds));
        self.commit(version, KeyRange::new(all.from, end), vec![mutation], deadline).await
    }

    /// Commits without a marker. The next probe shows whether a commit of unknown outcome took effect.
    async fn commit(
        &self,
        version: Version,
        read: KeyRange,
        mutations: Vec<Mutation>,
        deadline: Instant,
    ) -> Result<(), C::Error> {
        let (read_version, reads) = (Some(version), vec![read]);
        let commit =
            Commit { read_version, reads, mutations, is_repeatable: true, ..Commit::default() };
        self.cluster.commit(commit, deadline).await.map(drop)
    }
}
