//! Decides which storages commits wait for. Pure.
//!
//! Commits wait for the slowest *heeded* storage of each team to apply them, so that a read at any of these finds its
//! version, and for a majority of them to flush, so that one slow disk delays nobody.
//!
//! A storage is heeded from the moment it has caught up. If it then stops reporting, its last report stands, and
//! writers stop once the proxies' windows are full. It is given up after [`PATIENCE`] without progress if a majority
//! of its team is still advancing. Otherwise the cause is more likely the load than the storage, and it gets
//! [`LONG_PATIENCE`]. If no storage of a team is heeded, the most advanced one is.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use plinth_api::commit_proxy::StorageProgress;
use plinth_types::{ServiceRef, Tag, Version};

/// A storage that applies commits within this time has caught up.
const CAUGHT_UP: Duration = Duration::from_millis(500);
const PATIENCE: Duration = Duration::from_secs(1);
const LONG_PATIENCE: Duration = Duration::from_secs(10);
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

    pub(crate) fn judge(&mut self, now: Duration, teams: &Teams) -> Verdict {
        self.storages.retain(|service, _| teams.values().any(|team| team.contains(service)));
        for team in teams.values() {
            self.give_up_stalled(now, team);
        }
        let mut verdict = Verdict::default();
        for (service, storage) in self.storages.iter().filter(|(_, storage)| !storage.is_down) {
            let load = StorageLoad {
                lag: self.lag(now, storage.report.durable()),
                queue_bytes: storage.report.queue_bytes,
                is_heeded: storage.is_heeded,
                is_silent: now - storage.reported_at > 2 * PATIENCE,
            };
            verdict.loads.insert(service.clone(), load);
        }
        for (tag, team) in teams {
            let members = team.iter().filter_map(|service| {
                let storage = self.storages.get(service)?;
                Some((service, storage, *storage.report.tags.get(tag)?))
            });
            let mut heeded: Vec<_> =
                members.clone().filter(|(_, storage, _)| storage.is_heeded).collect();
            if heeded.is_empty() {
                heeded.extend(
                    members
                        .max_by_key(|(_, storage, progress)| (!storage.is_down, progress.applied)),
                );
            }
            heeded.sort_by_key(|(.., progress)| progress.durable);
            let applied = heeded
                .iter()
                .map(|(service, _, progress)| (progress.applied, (*service).clone()))
                .min();
            // With two members left, one slow disk is still no reason to wait.
            let durable = heeded
                .get(heeded.len() / 2)
                .map(|(service, _, progress)| (progress.durable, (*service).clone()));
            verdict.applied = verdict.applied.take().into_iter().chain(applied).min();
            verdict.durable = verdict.durable.take().into_iter().chain(durable).min();
            for (service, ..) in heeded {
                verdict.loads.entry(service.clone()).and_modify(|load| load.is_heeded = true);
            }
        }
        verdict
    }

    fn give_up_stalled(&mut self, now: Duration, team: &[ServiceRef]) {
        let stalled_for = |service: &ServiceRef| {
            let storage = self.storages.get(service).filter(|storage| storage.is_heeded)?;
            Some(self.lag(now, storage.report.applied()).min(now - storage.advanced_at))
        };
        let stalls: Vec<_> =
            team.iter().filter_map(|service| Some((service, stalled_for(service)?))).collect();
        let advancing = stalls.iter().filter(|(_, stalled)| *stalled < PATIENCE).count();
        let patience = if advancing > team.len() / 2 { PATIENCE } else { LONG_PATIENCE };
        for (service, _) in stalls.into_iter().filter(|(_, stalled)| *stalled >= patience) {
            self.storages.entry(service.clone()).and_modify(|storage| storage.is_heeded = false);
        }
    }

    /// How long ago a version above this one was first seen to be committed.
    fn lag(&self, now: Duration, version: Version) -> Duration {
        let first = self.commits.partition_point(|(_, committed)| *committed <= version);
        self.commits.get(first).map_or(Duration::ZERO, |(at, _)| now - *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::service;

    fn storage(number: usize) -> ServiceRef {
        service(&format!("storage-1@node-{}", number + 1))
    }

    /// Reports each storage's applied and durable version, or nothing for a silent one, and returns those to wait for.
    fn step(controller: &mut Controller, ms: u64, reports: [Option<(u64, u64)>; 3]) -> (u64, u64) {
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
        let teams = [(Tag(1), (0..3).map(storage).collect())].into();
        let progress = controller.judge(now, &teams).progress().unwrap();
        (progress.applied.0, progress.durable.0)
    }

    fn started() -> Controller {
        let mut controller = Controller::default();
        assert_eq!(step(&mut controller, 0, [Some((10, 10)); 3]), (10, 10));
        controller
    }

    #[test]
    fn commits_wait_for_all_to_apply_and_for_a_majority_to_flush() {
        let mut controller = started();
        for second in 1..60 {
            let at = 100 * second;
            let reports = [Some((at, at - 5)), Some((at - 1, at - 6)), Some((at - 50, 10))];
            assert_eq!(step(&mut controller, 1_000 * second, reports), (at - 50, at - 6));
        }
    }

    #[test]
    fn one_silent_storage_holds_commits_for_a_second_and_is_heeded_again_once_it_has_caught_up() {
        let mut controller = started();
        let at = |version| Some((version, version));
        assert_eq!(step(&mut controller, 100, [at(20), at(20), None]).0, 10);
        assert_eq!(step(&mut controller, 1_000, [at(30), at(30), None]).0, 10);
        assert_eq!(step(&mut controller, 1_100, [at(40), at(40), None]).0, 40);
        assert_eq!(step(&mut controller, 5_000, [at(50), at(50), at(25)]).0, 50);
        assert_eq!(step(&mut controller, 5_100, [at(60), at(60), at(55)]).0, 55);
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
            step(&mut controller, 61_000, [Some((90, 10)), Some((90, 10)), Some((10, 10))]).0,
            10
        );
    }
}
