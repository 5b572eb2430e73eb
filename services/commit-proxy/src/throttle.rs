//! Flow control between a proxy and the storages. Pure.
//!
//! Logs acknowledge commits faster than storages apply them, so the proxy bounds the *work* that it has admitted and
//! the storages have not finished, as TCP bounds unacknowledged bytes. The director reports the storages' versions; each
//! report frees the work up to them. Without reports nothing is freed, so silence stops writers by itself.
//!
//! There is one window for applying and one for flushing. Each is the storages' measured speed times the delay that is
//! acceptable at that stage. For example, storages that apply 10 MB of work per second get a window of about 3 MB, and
//! a read then waits no more than 300 ms for its version.

use std::collections::VecDeque;
use std::time::Duration;

use plinth_api::commit_proxy::{StorageProgress, StorageStage};
use plinth_types::Version;

/// The smallest window.
const LEAST: u64 = 16 << 10;
/// Batches within this time share one entry of the backlog, up to [`LEAST`] work.
const GRAIN: Duration = Duration::from_millis(10);

/// The work committed up to a version, since flow control began.
#[derive(Clone, Copy, Debug)]
struct Milestone {
    version: Version,
    work: u64,
    /// The work committed before it.
    start: u64,
    at: Duration,
}

/// The limit on unfinished work at one stage.
#[derive(Clone, Debug)]
struct Window {
    /// The acceptable delay.
    target: Duration,
    /// The window of storages that keep up, whose speed therefore cannot be measured.
    generous: u64,
    /// The lower bound of `size`. It falls to [`LEAST`] when the storages lag, and recovers while they do not.
    floor: u64,
    size: u64,
    /// The work finished, by the last report.
    finished: u64,
    /// Recent values of `finished`, with their times.
    reports: VecDeque<(Duration, u64)>,
}

impl Window {
    fn new(target: Duration, generous: u64) -> Window {
        let reports = VecDeque::new();
        Window { target, generous, floor: generous, size: generous, finished: 0, reports }
    }

    fn report(&mut self, now: Duration, version: Version, backlog: &VecDeque<Milestone>) {
        let reached = backlog.partition_point(|milestone| milestone.version <= version);
        let last = reached.checked_sub(1).and_then(|last| backlog.get(last));
        self.finished = self.finished.max(last.map_or(0, |last| last.work));

        let measured = self.target.max(Duration::from_secs(1));
        while self.reports.get(1).is_some_and(|(at, _)| *at + measured <= now) {
            self.reports.pop_front();
        }
        let speed =
            self.reports.front().filter(|(at, _)| *at < now).map_or(0.0, |(at, finished)| {
                (self.finished - finished) as f64 / (now - *at).as_secs_f64()
            });
        // Work stays unfinished here until the next report, so the window must cover the time between two of them.
        let interval =
            self.reports.back().map_or(Duration::ZERO, |(at, _)| now - *at).min(self.target);
        self.reports.push_back((now, self.finished));

        let age = backlog.get(reached).map_or(Duration::ZERO, |oldest| now - oldest.at);
        let unfinished =
            backlog.back().map_or(0, |newest| newest.work.saturating_sub(self.finished));
        let allowed = speed * (self.target + interval).as_secs_f64();
        if age < self.target / 2 {
            self.floor = (2 * self.floor).min(self.generous);
        } else if unfinished as f64 > allowed {
            self.floor = LEAST;
        }
        self.size = (allowed as u64).max(self.floor);
    }
}

/// Decides whether more work may be admitted. It admits everything until the first report.
#[derive(Clone, Debug)]
pub(crate) struct Throttle {
    is_on: bool,
    /// Work that is admitted and not resolved yet.
    queued: u64,
    committed: u64,
    backlog: VecDeque<Milestone>,
    apply: Window,
    flush: Window,
}

impl Default for Throttle {
    fn default() -> Throttle {
        Throttle {
            is_on: false,
            queued: 0,
            committed: 0,
            backlog: VecDeque::new(),
            apply: Window::new(Duration::from_millis(300), 2 << 20),
            flush: Window::new(Duration::from_secs(2), 64 << 20),
        }
    }
}

impl Throttle {
    /// Takes the director's report. `now` never goes back.
    pub(crate) fn report(&mut self, now: Duration, progress: Option<StorageProgress>) {
        let Some(StorageProgress { applied, durable }) = progress else {
            *self = Throttle { queued: self.queued, ..Throttle::default() };
            return;
        };
        self.is_on = true;
        self.apply.report(now, applied, &self.backlog);
        self.flush.report(now, durable, &self.backlog);
        while self.backlog.pop_front_if(|oldest| oldest.version <= applied.min(durable)).is_some() {
        }
    }

    pub(crate) fn admit(&mut self, work: u64) {
        self.queued += work;
    }

    /// Records a resolved batch. Of its `admitted` work only the `committed` part reaches the storages.
    pub(crate) fn resolved(
        &mut self,
        now: Duration,
        version: Version,
        admitted: u64,
        committed: u64,
    ) {
        self.queued -= admitted;
        if !self.is_on || committed == 0 {
            return;
        }
        let (start, work) = (self.committed, self.committed + committed);
        match self.backlog.back_mut() {
            Some(last) if now < last.at + GRAIN && work - last.start <= LEAST => {
                (last.version, last.work) = (version, work)
            }
            _ => self.backlog.push_back(Milestone { version, work, start, at: now }),
        }
        self.committed = work;
    }

    /// Returns the stage whose window is full. A commit of any size is admitted while none is.
    pub(crate) fn full_stage(&self) -> Option<StorageStage> {
        self.stage_above(1)
    }

    /// Whether a window is half full, so that a newer report is needed before it fills.
    pub(crate) fn needs_report(&self) -> bool {
        self.stage_above(2).is_some()
    }

    fn stage_above(&self, divisor: u64) -> Option<StorageStage> {
        let is_above = |window: &Window| {
            self.queued + self.committed - window.finished >= window.size / divisor
        };
        let stages = [(StorageStage::Apply, &self.apply), (StorageStage::Flush, &self.flush)];
        stages
            .into_iter()
            .find(|(_, window)| self.is_on && is_above(window))
            .map(|(stage, _)| stage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writers that always have another commit, and a storage of a given speed. A step is one millisecond.
    #[derive(Default)]
    struct Model {
        throttle: Throttle,
        ms: u64,
        /// Version and work of commits that the storage has not applied.
        pending: VecDeque<(u64, u64)>,
        applied: u64,
        credit: u64,
    }

    impl Model {
        /// Returns the work applied per second, and the greatest lag in milliseconds.
        fn run(&mut self, seconds: u64, commit: u64, speed: u64, report_every: u64) -> (u64, u64) {
            let (mut done, mut lag) = (0, 0);
            for _ in 0..seconds * 1_000 {
                let now = Duration::from_millis(self.ms);
                if self.ms.is_multiple_of(report_every) {
                    let applied = Version(self.applied);
                    self.throttle.report(now, Some(StorageProgress { applied, durable: applied }));
                }
                self.ms += 1;
                if self.throttle.full_stage().is_none() {
                    self.throttle.admit(commit);
                    self.throttle.resolved(now, Version(self.ms), commit, commit);
                    self.pending.push_back((self.ms, commit));
                }
                self.credit = if self.pending.is_empty() { 0 } else { self.credit + speed / 1_000 };
                while let Some((version, work)) =
                    self.pending.pop_front_if(|(_, work)| *work <= self.credit)
                {
                    (self.applied, self.credit, done) = (version, self.credit - work, done + work);
                    lag = lag.max(self.ms - version);
                }
            }
            (done / seconds, lag)
        }
    }

    #[test]
    fn writers_get_the_speed_of_the_storages_and_the_lag_stays_short() {
        let cases = [
            (400_000, 20_000_000, 50),
            (400_000, 4_000_000, 50),
            (5_000, 200_000, 50),
            (400_000, 40_000_000, 200),
        ];
        for (commit, speed, report_every) in cases {
            let mut model = Model::default();
            model.run(20, commit, speed, report_every);
            let (rate, lag) = model.run(20, commit, speed, report_every);
            assert!(
                rate > speed * 9 / 10 && lag < 700,
                "{rate} of {speed} per second, {lag} ms behind"
            );
        }
    }

    #[test]
    fn the_window_follows_a_storage_that_slows_down_and_recovers() {
        let mut model = Model::default();
        model.run(5, 50_000, 20_000_000, 50);
        model.run(20, 50_000, 1_000_000, 50);
        assert!(model.run(5, 50_000, 1_000_000, 50).1 < 700);
        model.run(2, 50_000, 20_000_000, 50);
        assert!(model.run(2, 50_000, 20_000_000, 50).0 > 18_000_000);
    }

    #[test]
    fn without_new_reports_writers_stop_after_one_window() {
        let mut model = Model::default();
        let (rate, _) = model.run(10, 100_000, 1_000_000_000, u64::MAX);
        assert!(10 * rate < 3 << 20, "{rate}");
        assert_eq!(model.throttle.full_stage(), Some(StorageStage::Apply));
    }

    #[test]
    fn conflicts_cost_the_storages_nothing() {
        let mut throttle = Throttle::default();
        throttle.report(Duration::ZERO, Some(StorageProgress::default()));
        throttle.admit(10 << 20);
        assert!(throttle.full_stage().is_some());
        throttle.resolved(Duration::ZERO, Version(1), 10 << 20, 0);
        assert!(!throttle.needs_report());
    }
}
