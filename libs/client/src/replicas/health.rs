//! One replica's speed and standing, as this client has observed them. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// The round trip that is assumed until one has been measured. It is also the hedging delay until then.
pub(super) const UNMEASURED: Duration = Duration::from_millis(100);
/// A shorter queue sends no read elsewhere, because reads at one replica share their requests.
const TOLERATED_QUEUE: Duration = Duration::from_millis(3);
/// A suspect that responds counts as this much slower.
const SUSPECT_PENALTY: Duration = Duration::from_millis(250);
/// A probe clears no suspicion if it has waited longer than this, and a round trip, for a committed version.
const TOLERATED_LAG: Duration = Duration::from_millis(100);
/// A replica that fails again this soon after its readmission stays out for longer.
const RELAPSE: Duration = Duration::from_secs(2);
const MIN_EXCLUSION: Duration = Duration::from_millis(500);
const MAX_EXCLUSION: Duration = Duration::from_secs(8);
/// One read in [`Health::reads_ahead`], which is a fixed-point number.
const ONE_READ: u32 = 16;

/// A replica's place in the order of preference. The lowest is the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) is_silent: bool,
    pub(super) cost: Duration,
}

/// A read that has been sent to a replica.
#[derive(Clone, Copy)]
pub(super) struct SentRead {
    sent: Instant,
    /// The number of reads that were already in flight there.
    reads_ahead: u32,
    /// [`Health::served`] at that time.
    served: u64,
}

/// How a read at one replica has ended.
#[derive(Clone, Copy)]
pub(super) enum ReadOutcome {
    Served,
    /// A replica that was asked later has served the read.
    Overtaken,
    /// The read reveals nothing about the replica.
    Inconclusive,
}

/// The times of a probe that was served.
#[derive(Clone, Copy)]
pub(super) struct ProbeTimes {
    pub(super) round_trip: Duration,
    /// The additional time that the replica needed to reach the newest committed version.
    pub(super) lag: Duration,
    /// False if the probe may have queued behind this client's own reads.
    pub(super) was_idle: bool,
}

/// The response time of a replica is modelled as its round trip plus a delay that grows with the reads in flight. That
/// number is always current, so a burst spreads at once instead of moving from one replica to the next as a herd.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// The fastest response since the last probe of the idle replica.
    round_trip: Option<Duration>,
    /// The moving average of the time that reads take beyond the round trip.
    delay: Duration,
    /// The moving average of the reads that those reads found in flight.
    reads_ahead: u32,
    in_flight: u32,
    /// The number of reads and probes that the replica has served.
    served: u64,
    /// True if the replica has served nothing since its last failure.
    is_silent: bool,
    /// True if the last probe found the replica current, and it has not failed since.
    is_current: bool,
    /// Present while the replica is a suspect: the time from which a probe may readmit it.
    excluded_until: Option<Instant>,
    /// The length of the last exclusion.
    exclusion: Duration,
    readmitted: Option<Instant>,
}

impl Health {
    pub(super) fn rank(&self) -> Rank {
        self.rank_as(self.is_suspect())
    }

    /// Returns the rank in an overloaded team, where a suspect that is current need not wait for the end of its exclusion.
    pub(super) fn rank_under_load(&self) -> Rank {
        self.rank_as(self.is_suspect() && !self.is_current)
    }

    fn rank_as(&self, is_avoided: bool) -> Rank {
        let penalty = if is_avoided { SUSPECT_PENALTY } else { Duration::ZERO };
        let queue = self.queue().saturating_sub(TOLERATED_QUEUE);
        let cost = self.round_trip.unwrap_or(UNMEASURED) + queue + penalty;
        Rank { is_silent: self.is_silent, cost }
    }

    /// Returns true if a further read would queue for longer than `limit`. Waiting for one round trip is no sign of load,
    /// because a read waits for the request in flight.
    pub(super) fn has_queue_beyond(&self, limit: Duration) -> bool {
        self.queue() > self.round_trip.unwrap_or(UNMEASURED) + limit
    }

    /// Returns the time that a further read should take, if the replica has been measured.
    pub(super) fn expected(&self) -> Option<Duration> {
        // The first read of a batch takes as long as the last.
        Some(self.round_trip? + self.queue().max(self.delay))
    }

    fn queue(&self) -> Duration {
        self.delay * ((self.in_flight + 1) * ONE_READ) / (self.reads_ahead + ONE_READ)
    }

    /// Returns the round trip that a probe's response confirms. `None` if it took so long that it may have waited for more
    /// than the network.
    pub(super) fn confirmed_round_trip(&self, elapsed: Duration) -> Option<Duration> {
        let usual = self.round_trip.filter(|usual| elapsed <= *usual + TOLERATED_QUEUE);
        usual.map(|usual| usual.min(elapsed))
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.in_flight == 0
    }

    pub(super) const fn is_silent(&self) -> bool {
        self.is_silent
    }

    pub(super) const fn is_suspect(&self) -> bool {
        self.excluded_until.is_some()
    }

    /// Returns a count that stands still for as long as the replica serves nothing.
    pub(super) const fn served(&self) -> u64 {
        self.served
    }

    pub(super) fn begin_read(&mut self, now: Instant) -> SentRead {
        self.in_flight += 1;
        SentRead { sent: now, reads_ahead: self.in_flight - 1, served: self.served }
    }

    pub(super) fn end_read(&mut self, read: SentRead, outcome: ReadOutcome, now: Instant) {
        // The replica may have been forgotten and recorded again since the read began.
        self.in_flight = self.in_flight.saturating_sub(1);

        let elapsed = now - read.sent;
        match outcome {
            ReadOutcome::Served => self.record_response(elapsed),
            // A replica that serves other reads is merely busy, and excluding it would overload the rest.
            ReadOutcome::Overtaken if self.served > read.served => {}
            // The time of a failure is no measure of a queue, and would keep reads away after the replica has recovered.
            ReadOutcome::Overtaken => return self.record_failure(now),
            ReadOutcome::Inconclusive => return,
        }

        // One large read must not make a replica look slow, so a sample can raise the average only so far.
        let delay = elapsed.saturating_sub(self.round_trip.unwrap_or(UNMEASURED));
        self.delay = (self.delay * 7 + delay.min(self.delay * 4 + TOLERATED_QUEUE)) / 8;
        self.reads_ahead = (self.reads_ahead * 7 + read.reads_ahead * ONE_READ) / 8;
    }

    /// Records that the replica has served a read or a probe.
    pub(super) fn record_response(&mut self, elapsed: Duration) {
        self.round_trip = Some(self.round_trip.map_or(elapsed, |known| known.min(elapsed)));
        (self.served, self.is_silent) = (self.served + 1, false);
    }

    /// Makes the replica a suspect.
    pub(super) fn record_failure(&mut self, now: Instant) {
        (self.is_silent, self.is_current) = (true, false);
        if self.is_suspect() {
            return;
        }

        // A replica can pass every probe and still fail real reads. Each of its returns then delays some of them.
        let has_relapsed = self.readmitted.is_some_and(|at| now < at + RELAPSE);
        self.exclusion = match has_relapsed {
            true => (self.exclusion * 2).clamp(MIN_EXCLUSION, MAX_EXCLUSION),
            false => Duration::ZERO,
        };
        self.excluded_until = Some(now + self.exclusion);
    }

    pub(super) fn record_probe(&mut self, probe: ProbeTimes, now: Instant) {
        self.record_response(probe.round_trip);

        // An unused replica gets no reads that could correct its averages, so they fade.
        if probe.was_idle {
            self.round_trip = Some(probe.round_trip);
            (self.delay, self.reads_ahead) = (self.delay / 2, self.reads_ahead / 2);
        }

        self.is_current = probe.lag <= TOLERATED_LAG + probe.round_trip;
        if self.excluded_until.take_if(|until| self.is_current && *until <= now).is_some() {
            self.readmitted = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn probe(round_trip: Duration, lag: Duration) -> ProbeTimes {
        ProbeTimes { round_trip, lag, was_idle: true }
    }

    fn measured(round_trip: Duration, now: Instant) -> Health {
        let mut health = Health::default();
        health.record_probe(probe(round_trip, Duration::ZERO), now);
        health
    }

    fn serve(health: &mut Health, elapsed: Duration, now: Instant) {
        let read = health.begin_read(now);
        health.end_read(read, ReadOutcome::Served, now + elapsed);
    }

    #[test]
    fn a_burst_of_quick_reads_stays_together_and_a_burst_of_slow_ones_spreads() {
        let now = Instant::now();
        let shares = |delay: Duration| {
            let mut team = [MS, 2 * MS, 2 * MS].map(|it| measured(it, now));
            for (health, round_trip) in team.iter_mut().zip([MS, 2 * MS, 2 * MS]) {
                (0..50).for_each(|_| serve(health, round_trip + delay, now));
            }
            for _ in 0..60 {
                team.iter_mut().min_by_key(|it| it.rank()).unwrap().begin_read(now);
            }
            team.map(|it| it.in_flight)
        };

        assert_eq!(shares(MS / 50), [60, 0, 0]);
        assert_eq!(shares(3 * MS), [20, 20, 20]);
    }

    #[test]
    fn one_large_read_does_not_make_a_replica_slow_but_many_do_until_probes_find_it_quick() {
        let now = Instant::now();
        let (mut near, far) = (measured(MS, now), measured(20 * MS, now));

        serve(&mut near, 900 * MS, now);
        assert!(near.rank() < far.rank());
        (0..20).for_each(|_| serve(&mut near, 50 * MS, now));
        assert!(near.rank() > far.rank());
        (0..2).for_each(|_| near.record_probe(probe(MS, Duration::ZERO), now));
        assert!(near.rank() < far.rank());
    }

    #[test]
    fn an_overtaken_replica_is_a_suspect_only_if_it_has_served_nothing_meanwhile() {
        let now = Instant::now();
        for is_busy in [false, true] {
            let mut health = measured(MS, now);
            let read = health.begin_read(now);
            if is_busy {
                serve(&mut health, 5 * MS, now);
            }
            health.end_read(read, ReadOutcome::Overtaken, now + 20 * MS);
            assert_eq!((health.is_suspect(), health.is_silent()), (!is_busy, !is_busy));
        }
    }

    #[test]
    fn only_a_probe_that_finds_a_suspect_current_readmits_it() {
        let now = Instant::now();
        let mut health = measured(MS, now);
        health.record_failure(now);

        serve(&mut health, MS, now);
        health.record_probe(probe(MS, 300 * MS), now);
        assert!(health.is_suspect() && !health.is_silent());
        health.record_probe(probe(MS, MS), now);
        assert!(!health.is_suspect());
    }

    #[test]
    fn a_replica_that_keeps_relapsing_stays_out_for_longer_each_time() {
        let mut now = Instant::now();
        let mut health = measured(MS, now);
        let mut exclusion_after = |healthy_for: Duration| {
            now += healthy_for;
            let failed = now;
            health.record_failure(now);
            while health.is_suspect() {
                now += 250 * MS;
                health.record_probe(probe(MS, Duration::ZERO), now);
            }
            (now - failed).as_millis()
        };

        let exclusions = [MS; 7].map(&mut exclusion_after);
        assert_eq!(exclusions, [250, 500, 1_000, 2_000, 4_000, 8_000, 8_000]);
        assert_eq!(exclusion_after(RELAPSE), 250);
    }

    #[test]
    fn a_probe_behind_the_clients_own_reads_does_not_raise_the_round_trip() {
        let now = Instant::now();
        let mut health = measured(MS, now);

        health.record_probe(ProbeTimes { was_idle: false, ..probe(70 * MS, Duration::ZERO) }, now);
        assert_eq!(health.expected(), Some(MS));
        health.record_probe(probe(70 * MS, Duration::ZERO), now);
        assert_eq!(health.expected(), Some(70 * MS));
    }
}
