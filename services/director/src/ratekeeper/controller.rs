//! Decides which storages commits wait for. Pure.
//!
//! Commits wait for a majority of each team, so that one slow storage delays nobody. Only *heeded* storages count, and if
//! they are fewer than a majority, commits wait for all of them to apply. A team of two therefore keeps both copies current.
//! If no storage of a team is heeded, the most advanced one is.
//!
//! A storage is heeded from the moment it has caught up, until one of these happens:
//!
//! | the storage | its team | given up after |
//! |---|---|---|
//! | is behind | a majority is not | [`PATIENCE`] |
//! | makes no progress | a majority does | [`PATIENCE`] |
//! | makes no progress | no majority does, so the cause is probably the load | [`LONG_PATIENCE`] |
//!
//! Giving up a storage that is behind matters when another one fails: commits would otherwise stop until it had caught up.
//!
//! The logs keep everything that a storage has not flushed. Once that is too much, commits wait for the storage during half
//! of each second. One that is at least half as fast as the others then stops falling behind, and a slower one is in the end
//! replaced by the distributor.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use plinth_api::commit_proxy::StorageProgress;
use plinth_types::{ServiceRef, Tag, Version};

/// A storage that applies commits within this time has caught up.
const CAUGHT_UP: Duration = Duration::from_millis(500);
const PATIENCE: Duration = Duration::from_secs(1);
const LONG_PATIENCE: Duration = Duration::from_secs(10);
/// Commits wait for an overdue storage for this long, and then do not for as long. A proxy refuses them after a second.
const BRAKE_PHASE: Duration = Duration::from_millis(500);
/// How far back lags can be measured.
const MEMORY: Duration = Duration::from_secs(120);

/// The members of each tag's team.
pub(crate) type Teams = BTreeMap<Tag, Vec<ServiceRef>>;

/// A storage's status.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    pub(crate) tags: BTreeMap<Tag, StorageProgress>,
    /// The newest version that it knows to be committed.
    pub(crate) committed: Version,
    pub(crate) queue_bytes: u64,
    pub(crate) is_full: bool,
}

impl Report {
    fn applied(&self) -> Version {
        self.tags.values().map(|tag| tag.applied).min().unwrap_or_default()
    }

    fn durable(&self) -> Version {
        self.tags.values().map(|tag| tag.durable).min().unwrap_or_default()
    }
}

#[derive(Clone, Debug)]
struct Storage {
    report: Report,
    reported_at: Duration,
    /// When its applied version last rose.
    advanced_at: Duration,
    is_down: bool,
    is_heeded: bool,
}

impl Storage {
    fn is_silent(&self, now: Duration) -> bool {
        now - self.reported_at > 2 * PATIENCE
    }

    /// Returns true if commits do not wait for this storage, although it is working through its backlog.
    fn is_trailing(&self, now: Duration) -> bool {
        let is_working = !self.is_down && !self.report.is_full && !self.is_silent(now);
        !self.is_heeded && is_working && now - self.advanced_at < LONG_PATIENCE
    }
}

/// A storage's load, for status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StorageLoad {
    /// The age of the oldest commit that it has not made durable.
    pub(crate) lag: Duration,
    pub(crate) queue_bytes: u64,
    pub(crate) is_heeded: bool,
    pub(crate) is_silent: bool,
}

/// The versions that commits wait for, each with the storage that sets it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) applied: Option<(Version, ServiceRef)>,
    pub(crate) durable: Option<(Version, ServiceRef)>,
    /// The storage whose backlog slows commits down, in both phases of the brake.
    pub(crate) overdue: Option<ServiceRef>,
    pub(crate) loads: BTreeMap<ServiceRef, StorageLoad>,
}

impl Verdict {
    pub(crate) fn progress(&self) -> Option<StorageProgress> {
        Some(StorageProgress {
            applied: self.applied.as_ref()?.0,
            durable: self.durable.as_ref()?.0,
        })
    }
}

/// Remembers the storages' reports. Times count from any fixed moment, and never go back.
#[derive(Clone, Debug, Default)]
pub(crate) struct Controller {
    storages: BTreeMap<ServiceRef, Storage>,
    /// When each newer committed version was first seen.
    commits: VecDeque<(Duration, Version)>,
}

impl Controller {
    pub(crate) fn report(&mut self, now: Duration, service: ServiceRef, report: Report) {
        if self.commits.back().is_none_or(|(_, newest)| *newest < report.committed) {
            self.commits.push_back((now, report.committed));
        }
        while self.commits.get(1).is_some_and(|(at, _)| *at + MEMORY < now) {
            self.commits.pop_front();
        }

        let before = self.storages.get(&service);
        let stood_still = before.filter(|before| before.report.applied() >= report.applied());
        let advanced_at = stood_still.map_or(now, |before| before.advanced_at);
        let is_current = self.commits.back().is_none_or(|(_, newest)| report.applied() >= *newest);
        let has_caught_up =
            is_current || (advanced_at == now && self.lag(now, report.applied()) < CAUGHT_UP);
        let is_heeded =
            !report.is_full && (has_caught_up || before.is_some_and(|before| before.is_heeded));
        let storage = Storage { report, reported_at: now, advanced_at, is_down: false, is_heeded };
        self.storages.insert(service, storage);
    }

    /// Records that a storage's process is gone, which unlike silence is no sign of overload.
    pub(crate) fn down(&mut self, service: &ServiceRef) {
        if let Some(storage) = self.storages.get_mut(service) {
            (storage.is_down, storage.is_heeded) = (true, false);
        }
    }

    /// Returns true if a storage runs and has reported lately.
    pub(crate) fn is_alive(&self, now: Duration, service: &ServiceRef) -> bool {
        self.storages
            .get(service)
            .is_some_and(|it| !it.is_down && now - it.reported_at < LONG_PATIENCE)
    }

    /// Returns the storages that are falling behind or catching up, whose backlogs are therefore of interest.
    pub(crate) fn trailing(&self, now: Duration) -> BTreeSet<ServiceRef> {
        let trailing = self.storages.iter().filter(|(_, storage)| storage.is_trailing(now));
        trailing.map(|(service, _)| service.clone()).collect()
    }

    /// Returns the versions that commits wait for. `backlogged` are the storages for which the logs keep too much.
    pub(crate) fn judge(
        &mut self,
        now: Duration,
        teams: &Teams,
        backlogged: &BTreeSet<ServiceRef>,
    ) -> Verdict {
        self.storages.retain(|service, _| teams.values().any(|team| team.contains(service)));
        for team in teams.values() {
            self.give_up(now, team);
        }

        let mut verdict = Verdict::default();
        for (service, storage) in self.storages.iter().filter(|(_, storage)| !storage.is_down) {
            let load = StorageLoad {
                lag: self.lag(now, storage.report.durable()),
                queue_bytes: storage.report.queue_bytes,
                is_heeded: storage.is_heeded,
                is_silent: storage.is_silent(now),
            };
            verdict.loads.insert(service.clone(), load);
        }
        for (tag, team) in teams {
            self.wait_for_team(*tag, team, &mut verdict);
        }

        // A proxy frees no more work while the reported version is below the last one, so this stops the writers.
        let mut trailing = self.storages.iter().filter(|(_, storage)| storage.is_trailing(now));
        if let Some((service, storage)) = trailing.find(|(it, _)| backlogged.contains(*it)) {
            verdict.overdue = Some(service.clone());
            if (now.as_millis() / BRAKE_PHASE.as_millis()).is_multiple_of(2) {
                lower(&mut verdict.applied, storage.report.applied(), service);
            }
        }
        verdict
    }

    /// Lowers the verdict's versions to those of one team.
    fn wait_for_team(&self, tag: Tag, team: &[ServiceRef], verdict: &mut Verdict) {
        let members = team.iter().filter_map(|service| {
            let storage = self.storages.get(service)?;
            Some((service, storage, *storage.report.tags.get(&tag)?))
        });
        let mut heeded: Vec<_> = members.clone().filter(|(_, it, _)| it.is_heeded).collect();
        if heeded.is_empty() {
            heeded.extend(members.max_by_key(|(_, it, progress)| (!it.is_down, progress.applied)));
        }

        heeded.sort_by_key(|(.., progress)| progress.applied);
        let last_of_majority = heeded.len().saturating_sub(majority(team));
        if let Some((service, _, progress)) = heeded.get(last_of_majority) {
            lower(&mut verdict.applied, progress.applied, service);
        }

        // Reads do not wait for flushes, so even with two members left, one slow disk is no reason to wait.
        heeded.sort_by_key(|(.., progress)| progress.durable);
        if let Some((service, _, progress)) = heeded.get(heeded.len() / 2) {
            lower(&mut verdict.durable, progress.durable, service);
        }

        for (service, ..) in heeded {
            verdict.loads.entry(service.clone()).and_modify(|load| load.is_heeded = true);
        }
    }

    /// Stops heeding the members of a team that are behind or stalled, by the table at the top of this file.
    fn give_up(&mut self, now: Duration, team: &[ServiceRef]) {
        let measure = |service: &ServiceRef| {
            let storage = self.storages.get(service).filter(|storage| storage.is_heeded)?;
            let behind = self.lag(now, storage.report.applied());
            Some((service.clone(), behind, behind.min(now - storage.advanced_at)))
        };
        let members: Vec<_> = team.iter().filter_map(measure).collect();

        let current = members.iter().filter(|(_, behind, _)| *behind < PATIENCE).count();
        let advancing = members.iter().filter(|(.., stalled)| *stalled < PATIENCE).count();
        let has_current_majority = current >= majority(team);
        let stall_limit = if advancing > team.len() / 2 { PATIENCE } else { LONG_PATIENCE };

        for (service, behind, stalled) in members {
            if (has_current_majority && behind >= PATIENCE) || stalled >= stall_limit {
                self.storages.entry(service).and_modify(|storage| storage.is_heeded = false);
            }
        }
    }

    /// How long ago a version above this one was first seen to be committed.
    fn lag(&self, now: Duration, version: Version) -> Duration {
        let first = self.commits.partition_point(|(_, committed)| *committed <= version);
        self.commits.get(first).map_or(Duration::ZERO, |(at, _)| now - *at)
    }
}

const fn majority(team: &[ServiceRef]) -> usize {
    team.len() / 2 + 1
}

/// Lowers a limit to the version of a storage.
fn lower(limit: &mut Option<(Version, ServiceRef)>, version: Version, service: &ServiceRef) {
    *limit = limit.take().into_iter().chain([(version, service.clone())]).min();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::service;

    fn storage(number: usize) -> ServiceRef {
        service(&format!("storage-1@node-{}", number + 1))
    }

    /// Reports each storage's applied and durable version, or nothing for a silent one, and returns those to wait for.
    fn step<const N: usize>(
        controller: &mut Controller,
        ms: u64,
        reports: [Option<(u64, u64)>; N],
    ) -> (u64, u64) {
        let progress = judge(controller, ms, reports, &BTreeSet::new()).progress().unwrap();
        (progress.applied.0, progress.durable.0)
    }

    fn judge<const N: usize>(
        controller: &mut Controller,
        ms: u64,
        reports: [Option<(u64, u64)>; N],
        backlogged: &BTreeSet<ServiceRef>,
    ) -> Verdict {
        let now = Duration::from_millis(ms);
        for (number, report) in reports.into_iter().enumerate() {
            let Some((applied, durable)) = report else { continue };
            let progress = StorageProgress { applied: Version(applied), durable: Version(durable) };
            let report = Report {
                tags: [(Tag(1), progress)].into(),
                committed: progress.applied,
                ..Report::default()
            };
            controller.report(now, storage(number), report);
        }
        let teams = [(Tag(1), (0..N).map(storage).collect())].into();
        controller.judge(now, &teams, backlogged)
    }

    fn at(version: u64) -> Option<(u64, u64)> {
        Some((version, version))
    }

    fn started() -> Controller {
        let mut controller = Controller::default();
        assert_eq!(step(&mut controller, 0, [Some((10, 10)); 3]), (10, 10));
        controller
    }

    #[test]
    fn commits_wait_for_a_majority_to_apply_and_to_flush() {
        let mut controller = started();
        for second in 1..60 {
            let at = 100 * second;
            let reports = [Some((at, at - 5)), Some((at - 1, at - 6)), Some((at - 50, 10))];
            assert_eq!(step(&mut controller, 1_000 * second, reports), (at - 1, at - 6));
        }
    }

    #[test]
    fn the_majority_of_one_and_of_two_is_everybody() {
        fn applied<const N: usize>(versions: [u64; N]) -> u64 {
            let mut controller = Controller::default();
            step(&mut controller, 0, [at(10); N]);
            step(&mut controller, 100, versions.map(at)).0
        }
        assert_eq!(applied([20]), 20);
        assert_eq!(applied([30, 20]), 20);
        assert_eq!(applied([20, 50, 40, 30]), 30);
        assert_eq!(applied([20, 60, 50, 40, 30]), 40);
    }

    #[test]
    fn a_team_that_has_lost_a_member_waits_for_both_others() {
        let mut controller = started();
        controller.down(&storage(2));
        for second in 1..60 {
            let reports = [at(100 * second), at(10 + second), None];
            assert_eq!(step(&mut controller, 1_000 * second, reports).0, 10 + second);
        }
    }

    /// Returns the controller after an hour in which the third storage has applied a tenth of the commits.
    fn after_a_slow_hour() -> Controller {
        let mut controller = started();
        for second in 1..=3_600 {
            let reports = [at(100 * second), at(100 * second), at(10 + 10 * second)];
            assert_eq!(step(&mut controller, 1_000 * second, reports).0, 100 * second);
        }
        controller
    }

    #[test]
    fn a_storage_that_is_far_behind_counts_only_once_it_has_caught_up() {
        let mut controller = after_a_slow_hour();
        controller.down(&storage(1));
        assert_eq!(step(&mut controller, 3_601_000, [at(400_000), None, at(40_000)]).0, 400_000);
        assert_eq!(step(&mut controller, 3_602_000, [at(400_100), None, at(400_050)]).0, 400_050);
    }

    #[test]
    fn a_large_backlog_holds_commits_for_half_of_the_time_while_its_storage_works() {
        let (mut controller, backlogged) = (after_a_slow_hour(), BTreeSet::from([storage(2)]));
        let mut held = |from: u64, slow: fn(u64) -> Option<(u64, u64)>| {
            let rounds = (from..from + 2_000).step_by(100).filter(|&ms| {
                let verdict = judge(&mut controller, ms, [at(ms), at(ms), slow(ms)], &backlogged);
                verdict.progress().unwrap().applied < Version(ms)
            });
            rounds.count()
        };
        assert_eq!(held(3_601_000, |ms| at(ms / 50)), 10);
        assert_eq!(held(3_620_000, |_| at(72_000)), 0, "waiting does not help a stuck storage");
        assert_eq!(held(3_630_000, |ms| at(ms / 50)), 10);
        assert_eq!(held(3_635_000, |_| None), 0, "nor a silent one");
    }

    #[test]
    fn one_silent_storage_holds_nothing() {
        let mut controller = started();
        assert_eq!(step(&mut controller, 100, [at(20), at(20), None]).0, 20);
        assert_eq!(step(&mut controller, 60_000, [at(30), at(30), None]).0, 30);
    }

    #[test]
    fn a_silent_majority_holds_commits_for_longer_and_a_silent_team_for_good() {
        let mut controller = started();
        assert_eq!(step(&mut controller, 100, [Some((20, 20)), None, None]).0, 10);
        assert_eq!(step(&mut controller, 9_000, [Some((30, 30)), None, None]).0, 10);
        assert_eq!(step(&mut controller, 11_000, [Some((40, 40)), None, None]).0, 40);
        assert_eq!(step(&mut controller, 600_000, [None; 3]).0, 40);
    }

    #[test]
    fn dead_storages_hold_nothing() {
        let mut controller = started();
        controller.down(&storage(1));
        controller.down(&storage(2));
        assert_eq!(step(&mut controller, 100, [Some((20, 15)), None, None]), (20, 15));
    }

    #[test]
    fn idleness_is_no_stall() {
        let mut controller = started();
        step(&mut controller, 60_000, [Some((10, 10)); 3]);
        assert_eq!(
            step(&mut controller, 61_000, [Some((90, 10)), Some((10, 10)), Some((10, 10))]).0,
            10
        );
    }
}
