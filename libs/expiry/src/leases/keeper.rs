//! Advances the lease clock.
//!
//! Every process probes the cluster as a renewal would, and counts the time between successful probes. The leader
//! adds that time to the stored clock. Another process counts on from the stored reading that it saw last, and takes
//! over if the reading stays the same for too long. The reading was saved before it was seen, so a takeover can lose
//! time but never gain any. For the same reason a deposed leader needs no fencing: its own clock is still not ahead
//! of real time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use plinth_api::leases::Ttl;
use plinth_types::{Epoch, KeyRange, Mutation, Version};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Shared;
use super::rows::{self, ClockRecord, Due, Mark};
use super::timeline::{PRECISION, Timeline};
use crate::cluster::deadline;
use crate::{Cluster, Commit};

/// The interval between probes. A lease can be late by two of these: one until its mark, and one until it is found.
const PROBE: Duration = Duration::from_millis(200);
/// The interval between probes while there are no leases.
const IDLE_PROBE: Duration = Duration::from_millis(400);
/// Bounds on the interval between saves of the clock, which otherwise follows the shortest TTL. Each save is a commit.
const SAVE_MS: (u64, u64) = (150, 5_000);
/// How long a save may be overdue before another process takes over.
const TAKEOVER_MS: u64 = 400;
/// The interval between corrections of `least_ttl`.
const RECOUNT: Duration = Duration::from_secs(20);
/// The most time that counts between two probes. A renewal would have stalled just as the probe did.
const LONGEST_STEP: Duration = Duration::from_millis(700);
/// A longer failure is an outage, after which holders need time to reconnect.
const OUTAGE: Duration = Duration::from_secs(1);
/// How long the clock stands still after an outage.
const GRACE: Duration = Duration::from_secs(2);
/// Marks read by one request.
const MARK_ROWS: usize = 5_000;

/// Measures the time during which leases could be renewed.
#[derive(Debug, Default)]
struct Uptime {
    last_probe: Option<(Instant, Epoch)>,
    has_failed: bool,
    grace: Duration,
}

impl Uptime {
    /// Notes a successful probe, and returns how much of the time since the previous one counts.
    fn probed(&mut self, now: Instant, epoch: Epoch) -> Duration {
        let has_failed = std::mem::take(&mut self.has_failed);
        let Some((then, last_epoch)) = self.last_probe.replace((now, epoch)) else {
            // This may be the first gateway after all of them were down.
            self.grace = GRACE;
            return Duration::ZERO;
        };
        let gap = now - then;
        if has_failed || epoch != last_epoch || gap > GRACE {
            if gap > OUTAGE {
                self.grace = GRACE;
            }
            return Duration::ZERO;
        }
        let step = gap.min(LONGEST_STEP);
        let waived = step.min(self.grace);
        self.grace -= waived;
        step - waived
    }
}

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
    now_ms: u64,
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
            now_ms: 0,
            unsaved: Vec::new(),
            obsolete: Vec::new(),
            least_ttl: None,
            recount_pause: RECOUNT,
            next_recount: Instant::now(),
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            let began = Instant::now();
            match self.step().await {
                Ok(()) => {}
                Err(error) if C::is_conflict(&error) => {}
                Err(error) => {
                    tracing::debug!(%error, "the lease clock stands still");
                    self.uptime.has_failed = true;
                }
            }

            let is_idle = self.least_ttl.is_none();
            let is_responsible = !self.uptime.has_failed && (is_idle || self.is_leader());
            if is_responsible && self.next_recount <= began {
                self.next_recount = began + self.recount_pause;
                self.recount_pause = (2 * self.recount_pause).min(RECOUNT);
                if let Err(error) = self.recount().await {
                    tracing::debug!(%error, "cannot determine the shortest TTL");
                }
            }

            if is_idle {
                let _ = timeout_at(began + IDLE_PROBE, self.shared.granted.notified()).await;
            } else {
                sleep_until(began + PROBE).await;
            }
        }
    }

    fn is_leader(&self) -> bool {
        self.record.leader == self.id
    }

    async fn step(&mut self) -> Result<(), C::Error> {
        let deadline = deadline();
        let version = self.cluster.read_version(deadline).await?;
        let keys = [ClockRecord::key(), rows::least_ttl_key()];
        let mut values = self.cluster.values(version, &keys, deadline).await?.into_iter();
        let record = values.next().flatten().as_ref().and_then(ClockRecord::from_value);
        let least_ttl = values.next().flatten().as_ref().and_then(rows::least_ttl);
        self.observe(record.unwrap_or_default());

        // A large lease has the shortest TTL for the moment that its revocation takes. Unless that is corrected soon,
        // the clock is saved five times a second until the next regular recount.
        let previous_ttl = std::mem::replace(&mut self.least_ttl, least_ttl);
        if least_ttl == Some(Ttl::SHORTEST) && least_ttl < previous_ttl {
            (self.next_recount, self.recount_pause) = (Instant::now(), PROBE / 2);
        }

        let Some(least_ttl) = least_ttl else {
            // No holder needs time to reconnect, and no lease needs a mark.
            self.uptime.grace = Duration::ZERO;
            self.shared.lag_ms.store(0, Ordering::Relaxed);
            self.step_down();
            return Ok(());
        };
        let mark = Mark { version, time_ms: self.now_ms };
        if self.unsaved.last().is_none_or(|last| last.version < version) {
            self.unsaved.push(mark);
        }
        if self.is_leader() {
            self.publish(mark, deadline).await?;
        }
        let interval = (least_ttl.seconds() * 1_000 / PRECISION).clamp(SAVE_MS.0, SAVE_MS.1);
        let patience = if self.is_leader() { 0 } else { TAKEOVER_MS };
        if self.now_ms >= self.record.time_ms + interval + patience {
            self.save(version, deadline).await?;
            self.publish(mark, deadline).await?;
        }
        Ok(())
    }

    /// Advances this process's clock, or sets it to the stored one if another process has saved since the last probe.
    fn observe(&mut self, record: ClockRecord) {
        let runtime = self.cluster.runtime();
        let (now, epoch) =
            (Instant::now(), self.cluster.with_config(|now| now.config.layout.epoch));
        let gap = self.uptime.last_probe.map(|(then, _)| now - then).unwrap_or_default();
        let mut step = self.uptime.probed(now, epoch.unwrap_or_default());
        if runtime.fault("leases.count_outages") {
            step = gap;
        } else if runtime.fault("leases.fast_clock") {
            step *= 2;
        } else if runtime.fault("leases.slow_clock") {
            step /= 20;
        }
        // A record of this process goes back only if the cluster's data was rolled back.
        let is_own = record.leader == self.id && record.time_ms >= self.record.time_ms;
        if is_own || record == self.record {
            self.now_ms += u64::try_from(step.as_millis()).unwrap_or(0);
        } else {
            if self.is_leader() {
                self.id = runtime.random_u64();
            }
            self.now_ms = record.time_ms;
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
            let timeline = loaded.insert(Timeline::default());
            // A later version could have marks of another leader, whose clock may be behind this one.
            let version = mark.version;
            let mut rest = Some(Mark::rows());
            while let Some(range) = rest {
                let chunk = self.cluster.chunk(version, &range, MARK_ROWS, deadline).await?;
                let marks =
                    chunk.items.iter().filter_map(|row| Mark::from_row(&row.key, &row.value));
                marks.for_each(|stored| timeline.advance(stored));
                rest = chunk.rest;
            }
            self.unsaved.iter().for_each(|mark| timeline.advance(*mark));
        }
        self.timeline.send_modify(|timeline| {
            let timeline = timeline.get_or_insert_with(|| loaded.unwrap_or_default());
            timeline.advance(mark);
            self.obsolete.extend(timeline.thin());
        });
        Ok(())
    }

    /// Saves the clock and its new marks, unless another process has saved since `version`.
    async fn save(&mut self, version: Version, deadline: Instant) -> Result<(), C::Error> {
        let lag_ms = self.shared.lag_ms.load(Ordering::Relaxed);
        let record = ClockRecord { leader: self.id, time_ms: self.now_ms, lag_ms };
        let mut mutations =
            vec![Mutation::Set { key: ClockRecord::key(), value: record.to_value() }];
        let set = |mark: &Mark| Mutation::Set { key: mark.key(), value: mark.to_value() };
        mutations.extend(self.unsaved.iter().map(set));
        mutations.extend(self.obsolete.iter().map(|mark| Mutation::Clear { key: mark.key() }));
        self.commit(version, KeyRange::single(&ClockRecord::key()), mutations, deadline).await?;
        self.record = record;
        self.unsaved.clear();
        self.obsolete.clear();
        Ok(())
    }

    /// Sets `least_ttl` to its true value. Grants only ever lower it, and those of older gateways do not write it.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_time_in_which_renewals_were_possible_counts() {
        let (mut uptime, mut now) = (Uptime::default(), Instant::now());
        let mut probe = |after_ms, epoch, has_failed| {
            now += Duration::from_millis(after_ms);
            uptime.has_failed = has_failed;
            uptime.probed(now, Epoch(epoch)).as_millis()
        };
        // The first probe, and the grace that follows a start.
        assert_eq!([0, 600, 600, 600, 600].map(|ms| probe(ms, 1, false)), [0, 0, 0, 0, 400]);
        assert_eq!(probe(1_500, 1, false), 700, "a stall");
        assert_eq!([probe(300, 2, false), probe(200, 2, false)], [0, 200], "a quick recovery");
        assert_eq!(probe(15_000, 2, true), 0, "an outage");
        assert_eq!([600; 5].map(|ms| probe(ms, 2, false)), [0, 0, 0, 400, 600]);
    }
}
