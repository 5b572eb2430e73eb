//! The health of all replicas that this client has used. It orders a team, budgets hedges, and decides when to probe.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plinth_types::{Incarnation, Pid, Tag};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::health::{Health, Rank, SentRead, UNMEASURED};

/// A read is hedged once it has taken this many times as long as expected.
const HEDGE_FACTOR: u32 = 3;
/// The longest delay of a hedge. The shortest depends on the [`ReadSize`].
const MAX_HEDGE: Duration = Duration::from_millis(500);
/// It takes this many reads to earn one hedge, so hedging adds at most a tenth to an overloaded cluster's work.
const READS_PER_HEDGE: u32 = 10;
/// The number of hedges that can be saved up.
const HEDGE_BURST: u32 = 10;
/// A healthy replica is probed again after this time and this many requests to its teams. An idle client sends no probes.
const PROBE_AGE: Duration = Duration::from_secs(1);
const PROBE_USES: u32 = 32;
/// [`Preference::Spread`] makes no difference between replicas that are at most this much slower than the fastest.
const EQUALLY_FAST: Duration = Duration::from_millis(10);

/// The rule by which a request chooses among the healthy replicas.
#[derive(Clone, Copy)]
pub(crate) enum Preference {
    /// The replica that should respond soonest.
    Fastest,
    /// One of the fast replicas, selected by a number. The same number selects the same replica while their health lasts.
    Spread(usize),
}

/// The amount of work that a read may be for a storage.
#[derive(Clone, Copy)]
pub(crate) enum ReadSize {
    /// Single keys.
    Small,
    /// A range, or as many keys as fit into a request.
    Large,
}

impl ReadSize {
    /// A replica's expected time follows its most frequent reads. If those are small, every large read exceeds it, and they
    /// earn the budget to repeat all of the large ones at every replica.
    const fn min_hedge_delay(self) -> Duration {
        match self {
            ReadSize::Small => Duration::from_millis(10),
            ReadSize::Large => Duration::from_millis(100),
        }
    }
}

pub(super) struct Replica {
    pub(super) health: Health,
    /// The shard that probes read. A storage may fail for one shard alone, so a suspect keeps the shard of its failure.
    pub(super) tag: Tag,
    /// Tells the watches that wait there to go elsewhere. Each of them holds a clone.
    pub(super) desertion: Arc<Notify>,
    pid: Pid,
    wants_probe: bool,
    /// The time of the last probe, and the number of requests that have considered the replica since then.
    probed: Option<Instant>,
    uses: u32,
    /// True from the moment that the prober is told of the replica until [`Table::begin_probe`] dismisses it.
    is_monitored: bool,
}

impl Replica {
    fn new(pid: &Pid, tag: Tag) -> Replica {
        Replica {
            health: Health::default(),
            tag,
            desertion: Arc::default(),
            pid: pid.clone(),
            wants_probe: false,
            probed: None,
            uses: 0,
            is_monitored: false,
        }
    }

    /// Makes probes read the shard that a request is for, unless the replica has failed for another.
    pub(super) fn focus(&mut self, tag: Tag) {
        if !self.health.is_suspect() {
            self.tag = tag;
        }
    }

    pub(super) fn has_watches(&self) -> bool {
        Arc::strong_count(&self.desertion) > 1
    }

    fn needs_probe(&self) -> bool {
        self.wants_probe || self.has_watches() || self.health.is_suspect()
    }

    fn monitor_if_needed(&mut self, prober: &mpsc::UnboundedSender<Pid>) {
        if self.needs_probe() && !self.is_monitored {
            // The prober ends only with the client.
            self.is_monitored = prober.send(self.pid.clone()).is_ok();
        }
    }
}

impl Drop for Replica {
    /// The layout may drop a frozen replica before a probe finds it silent, and no probe follows after that.
    fn drop(&mut self) {
        self.desertion.notify_waiters();
    }
}

struct Observations {
    replicas: BTreeMap<Incarnation, Replica>,
    /// The budget for hedges, in reads.
    credit: u32,
}

pub(super) struct Table {
    observations: Mutex<Observations>,
    /// Carries each replica at most once at a time.
    prober: mpsc::UnboundedSender<Pid>,
}

impl Table {
    /// Returns an empty table, and the stream of the replicas that begin to need probes.
    pub(super) fn new() -> (Table, mpsc::UnboundedReceiver<Pid>) {
        let (prober, to_probe) = mpsc::unbounded_channel();
        let observations =
            Observations { replicas: BTreeMap::new(), credit: HEDGE_BURST * READS_PER_HEDGE };
        (Table { observations: Mutex::new(observations), prober }, to_probe)
    }

    /// Reads or changes a replica's record. There is none before the replica has been ranked, or after it has left the layout.
    pub(super) fn update<T>(&self, pid: &Pid, change: impl FnOnce(&mut Replica) -> T) -> Option<T> {
        let mut observations = self.observations.lock();
        let replica = observations.replicas.get_mut(&pid.incarnation)?;
        let result = change(replica);
        replica.monitor_if_needed(&self.prober);
        Some(result)
    }

    pub(super) fn retain(&self, is_kept: impl Fn(Incarnation) -> bool) {
        self.observations.lock().replicas.retain(|incarnation, _| is_kept(*incarnation));
    }

    /// Has a replica probed until the watches there are told to leave. Without a record of the replica, that is never.
    pub(super) async fn until_deserted(&self, pid: &Pid) {
        match self.update(pid, |replica| Arc::clone(&replica.desertion)) {
            Some(desertion) => desertion.notified().await,
            None => pending().await,
        }
    }

    /// Sorts replicas of a shard, the best first. Equal ones keep their order.
    ///
    /// `read` is the size of the read that will be hedged in this order. It is `None` for other requests, such as watches,
    /// which take much longer to leave a bad replica, and so avoid suspects under any load.
    pub(super) fn rank(
        &self,
        team: &mut [&Pid],
        tag: Tag,
        preference: Preference,
        read: Option<ReadSize>,
    ) {
        let (now, mut observations) = (Instant::now(), self.observations.lock());
        for pid in team.iter() {
            let entry = observations.replicas.entry(pid.incarnation);
            let replica = entry.or_insert_with(|| Replica::new(pid, tag));
            replica.focus(tag);
            replica.uses = replica.uses.saturating_add(1);
            replica.wants_probe |=
                replica.probed.is_none_or(|at| replica.uses >= PROBE_USES && now >= at + PROBE_AGE);
            replica.monitor_if_needed(&self.prober);
        }

        // Trying a suspect in vain costs a read one hedging delay, so avoiding it is not worth a longer queue. Under load, a
        // short pause makes a sound replica a suspect. If its share went to the others, their queues would make them
        // suspects in turn, and the exclusions would grow until one replica at a time served all reads.
        let health = |pid: &&Pid| &observations.replicas[&pid.incarnation].health;
        let Some(best) = team.iter().map(health).min_by_key(|it| it.rank()) else { return };
        let is_overloaded = read.is_some_and(|size| best.has_queue_beyond(size.min_hedge_delay()));

        let rank = |pid: &&Pid| match is_overloaded {
            true => health(pid).rank_under_load(),
            false => health(pid).rank(),
        };
        match preference {
            Preference::Fastest => team.sort_by_key(rank),
            Preference::Spread(_) => {
                let Some(best) = team.iter().map(rank).min() else { return };
                let slowest_equal = Rank { cost: best.cost + EQUALLY_FAST, ..best };
                team.sort_by_key(|pid| rank(pid).max(slowest_equal));
            }
        }
    }

    /// Counts a read as in flight. Also returns the time after which `next` should be asked as well.
    pub(super) fn begin_read(
        &self,
        pid: &Pid,
        next: Option<&Pid>,
        size: ReadSize,
    ) -> (Option<SentRead>, Duration) {
        let (now, mut observations) = (Instant::now(), self.observations.lock());
        observations.credit = (observations.credit + 1).min(HEDGE_BURST * READS_PER_HEDGE);
        let next =
            next.and_then(|it| observations.replicas.get(&it.incarnation)?.health.expected());
        let Some(Replica { health, .. }) = observations.replicas.get_mut(&pid.incarnation) else {
            return (None, UNMEASURED);
        };

        // A distant replica is unlikely to overtake a read that is late by less than its distance.
        let delay = health.expected().map_or(UNMEASURED, |expected| expected * HEDGE_FACTOR);
        let delay = delay.max(next.unwrap_or_default()).clamp(size.min_hedge_delay(), MAX_HEDGE);
        (Some(health.begin_read(now)), delay)
    }

    /// Returns true if a read that is `late` at one replica may be sent to `next` as well.
    pub(super) fn grant_hedge(&self, late: &Pid, next: &Pid) -> bool {
        let mut observations = self.observations.lock();
        let Observations { replicas, credit } = &mut *observations;
        let is_next_silent =
            replicas.get(&next.incarnation).is_some_and(|it| it.health.is_silent());
        let Some(late) = replicas.get_mut(&late.incarnation) else { return true };

        // Leaving a silent replica duplicates no work.
        if late.health.is_silent() && !is_next_silent {
            return true;
        }

        // The read that begins the hedge earns credit itself, which must not count.
        if let Some(left) = credit.checked_sub(READS_PER_HEDGE + 1) {
            *credit = left;
            return true;
        }

        // Only a probe can now find out that the replica is silent, and so release the reads that wait there.
        late.wants_probe = true;
        late.monitor_if_needed(&self.prober);
        false
    }

    /// Returns the shard to probe a monitored replica with. `None` ends its monitoring.
    pub(super) fn begin_probe(&self, pid: &Pid) -> Option<Tag> {
        let tag = self.update(pid, |replica| {
            replica.is_monitored = replica.needs_probe();
            replica.is_monitored.then(|| {
                (replica.wants_probe, replica.probed) = (false, Some(Instant::now()));
                replica.uses = 0;
                replica.tag
            })
        });
        tag.flatten()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::replicas::health::{ProbeTimes, ReadOutcome};

    pub(in crate::replicas) const TAG: Tag = Tag(1);

    /// Returns a table with three replicas that have been probed, and have these round trips in milliseconds.
    pub(in crate::replicas) fn team_at(
        round_trips: [u64; 3],
    ) -> (Table, [Pid; 3], mpsc::UnboundedReceiver<Pid>) {
        let (table, mut to_probe) = Table::new();
        let team = [0, 1, 2].map(|number| Pid {
            node: format!("node-{number}").parse().unwrap(),
            os_pid: 1,
            incarnation: Incarnation(number),
            address: number.to_string(),
        });
        table.rank(&mut team.each_ref(), TAG, Preference::Fastest, None);

        for (pid, round_trip) in team.iter().zip(round_trips) {
            assert_eq!(to_probe.try_recv().as_ref(), Ok(pid), "a new replica is probed at once");
            assert_eq!([table.begin_probe(pid), table.begin_probe(pid)], [Some(TAG), None]);
            let round_trip = Duration::from_millis(round_trip);
            table.update(pid, |it| it.health.record_response(round_trip));
        }
        (table, team, to_probe)
    }

    fn order(table: &Table, team: &[Pid; 3], preference: Preference) -> [u64; 3] {
        let mut ranked = team.each_ref();
        table.rank(&mut ranked, TAG, preference, None);
        ranked.map(|pid| pid.incarnation.0)
    }

    #[tokio::test(start_paused = true)]
    async fn the_fastest_replica_comes_first_and_a_silent_one_last() {
        let (table, team, _to_probe) = team_at([900, 2, 1]);
        assert_eq!(order(&table, &team, Preference::Fastest), [2, 1, 0]);
        assert_eq!(order(&table, &team, Preference::Spread(0)), [1, 2, 0]);

        table.update(&team[1], |it| it.health.record_failure(Instant::now()));
        assert_eq!(order(&table, &team, Preference::Fastest), [2, 0, 1]);
        assert_eq!(order(&table, &team, Preference::Spread(0)), [2, 0, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_queue_sends_reads_but_no_watches_to_a_suspect_that_is_current() {
        let (table, team, _to_probe) = team_at([1, 2, 3]);
        let (now, millisecond) = (Instant::now(), Duration::from_millis(1));
        table.update(&team[0], |it| {
            it.health.record_failure(now);
            let (round_trip, lag) = (millisecond, 300 * millisecond);
            it.health.record_probe(ProbeTimes { round_trip, lag, was_idle: true }, now);
        });
        table.update(&team[1], |it| {
            // The second failure is a relapse, so the probe after it does not end the exclusion.
            for _ in 0..2 {
                it.health.record_failure(now);
                let (round_trip, lag) = (2 * millisecond, Duration::ZERO);
                it.health.record_probe(ProbeTimes { round_trip, lag, was_idle: true }, now);
            }
        });
        let first_choices = || {
            [Some(ReadSize::Small), Some(ReadSize::Large), None].map(|read| {
                let mut ranked = team.each_ref();
                table.rank(&mut ranked, TAG, Preference::Fastest, read);
                ranked[0].incarnation.0
            })
        };

        // Each read takes 5 ms at the only healthy replica.
        let enqueue = || table.update(&team[2], |it| it.health.begin_read(now)).unwrap();
        for _ in 0..50 {
            let (read, end) = (enqueue(), now + 8 * millisecond);
            table.update(&team[2], |it| it.health.end_read(read, ReadOutcome::Served, end));
        }
        for (more_reads, expected) in [(1, [2, 2, 2]), (5, [1, 2, 2]), (30, [1, 1, 2])] {
            for _ in 0..more_reads {
                enqueue();
            }
            assert_eq!(first_choices(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn healthy_replicas_are_probed_only_while_they_are_used() {
        let (table, team, mut to_probe) = team_at([1, 2, 3]);
        tokio::time::advance(100 * PROBE_AGE).await;
        for _ in 1..PROBE_USES {
            order(&table, &team, Preference::Fastest);
        }
        assert!(to_probe.is_empty());

        for _ in 0..10 * PROBE_USES {
            order(&table, &team, Preference::Fastest);
        }
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| to_probe.try_recv().ok())), team);
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_is_probed_while_a_watch_waits_there() {
        let (table, team, mut to_probe) = team_at([1, 2, 3]);
        let mut watch = Box::pin(table.until_deserted(&team[0]));
        assert_eq!(watch.as_mut().now_or_never(), None);
        assert_eq!(to_probe.try_recv().as_ref(), Ok(&team[0]));
        assert_eq!([(); 3].map(|()| table.begin_probe(&team[0])), [Some(TAG); 3]);

        drop(watch);
        assert_eq!(table.begin_probe(&team[0]), None);
    }

    #[tokio::test(start_paused = true)]
    async fn watches_leave_a_replica_that_the_layout_has_dropped() {
        let (table, team, _to_probe) = team_at([1, 2, 3]);
        let mut watches = team.each_ref().map(|pid| Box::pin(table.until_deserted(pid)));
        let mut have_left = || watches.each_mut().map(|it| it.as_mut().now_or_never().is_some());
        assert_eq!(have_left(), [false; 3]);

        table.retain(|incarnation| incarnation != team[1].incarnation);
        assert_eq!(have_left(), [false, true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_suspect_is_probed_on_the_shard_of_its_failure_without_any_use() {
        let (table, team, mut to_probe) = team_at([1, 2, 3]);
        table.update(&team[0], |it| it.health.record_failure(Instant::now()));
        table.rank(&mut team.each_ref(), Tag(2), Preference::Fastest, None);

        assert_eq!(to_probe.try_recv().as_ref(), Ok(&team[0]));
        assert_eq!([(); 3].map(|()| table.begin_probe(&team[0])), [Some(TAG); 3]);
    }
}
