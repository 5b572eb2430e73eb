//! Logs that lag, stall or end while commits continue, and their replacements.

use plinth_api::commit_proxy::Peer;
use plinth_api::log::{Status as LogStatus, SyncTimes};
use plinth_types::Pid;
use tokio::time::Instant;

use super::*;
use crate::distributor::teams::cleanup::SpareLogs;
use crate::distributor::teams::log_repair::{
    LogTracker, LogTrouble, LogTroubles, describe, given_up, missing_log,
};
use crate::epoch::log_plan::LogRecruit;

const THIRD: &str = "log-1@node-3";

/// Returns a scene with the majority. Each of the first three nodes runs its log, as incarnation 1.
fn with_logs() -> Scene {
    let mut scene = Scene::new();
    scene.recorded.config.parameters.majority_commit = 1;
    scene.recorded.config.layout.majority = true;
    for (store, report) in (1_u128..).zip(&mut scene.reports) {
        report.kinds.push(ServiceKind::Log);
        if store <= 3 {
            let pid = pid(report.node.as_str(), 1);
            report.workers.push(worker("log-1", Some(StoreId(store)), Some(pid)));
        }
    }
    scene
}

/// Sets the process that the third node's foreman reports for its log.
fn set_third_process(scene: &mut Scene, pid: Option<Pid>) {
    *scene.reports[2].workers.last_mut().unwrap() = worker("log-1", Some(StoreId(3)), pid);
}

fn status(end: u64) -> LogStatus {
    LogStatus {
        store: StoreId(0),
        locked: Epoch(3),
        open: true,
        end: Version(end),
        known_committed: Version(end),
        generations: vec![],
        tags: vec![],
        queue_bytes: 0,
        queue_limit_bytes: 0,
        disk_full: false,
        syncs: SyncTimes::default(),
        backlogs: vec![],
        config: None,
    }
}

/// A tracker of three logs, of which the first two have every commit.
struct Tracked {
    scene: Scene,
    tracker: LogTracker,
    start: Instant,
}

impl Tracked {
    /// Begins with an observation in which all logs end at 1,000.
    fn new() -> Tracked {
        let (scene, tracker) = (with_logs(), LogTracker::default());
        let mut tracked = Tracked { scene, tracker, start: Instant::now() };
        assert_eq!(tracked.observe(0, 1_000, Some(status(1_000))), None);
        tracked
    }

    /// Records an observation at `ms`, and returns the third log's trouble.
    fn observe(&mut self, ms: u64, committed: u64, third: Option<LogStatus>) -> Option<LogTrouble> {
        let logs = self.scene.recorded.config.layout.logs.iter().map(|log| LogRecruit {
            peer: Peer { service: log.service.clone(), pid: pid(log.service.node.as_str(), 1) },
            store: log.store,
            zone: log.service.node.as_str().parse().unwrap(),
            holds: log.tags.clone(),
        });
        let logs: Vec<LogRecruit> = logs.collect();
        let statuses = [Some(status(committed)), Some(status(committed)), third];
        let nodes = Registry::new(self.scene.reports.clone());

        let now = self.start + Duration::from_millis(ms);
        let mut troubles = self.tracker.note(&logs, &statuses, &nodes, now);
        let trouble = troubles.remove(&service(THIRD));
        assert!(troubles.is_empty(), "{troubles:?}");
        trouble
    }
}

fn third(trouble: LogTrouble) -> LogTroubles {
    LogTroubles::from([(service(THIRD), trouble)])
}

fn missing(scene: &Scene, troubles: &LogTroubles, is_light: bool) -> Option<Relocation> {
    scene.look(|view| missing_log(&view.sites, troubles, is_light))
}

fn make(log: &str) -> Option<Relocation> {
    Some(Relocation::Make(service(log)))
}

#[test]
fn a_log_is_current_if_it_has_the_commits_of_the_previous_observation() {
    let mut tracked = Tracked::new();
    assert_eq!(tracked.observe(1_000, 2_000, Some(status(1_000))), None);
    assert_eq!(tracked.observe(2_000, 2_000, Some(status(1_999))), Some(LogTrouble::Behind));
    assert_eq!(tracked.observe(3_000, 2_000, Some(status(2_000))), None);

    // In a quiet cluster no log advances.
    assert_eq!(tracked.observe(60_000, 2_000, Some(status(2_000))), None);
    assert_eq!(tracked.observe(61_000, 2_000, None), Some(LogTrouble::Behind));
}

#[test]
fn a_lagging_log_is_given_up_only_when_it_stops_advancing() {
    let mut tracked = Tracked::new();
    assert_eq!(tracked.observe(0, 9_000, Some(status(1_000))), None);
    for (ms, end) in [(4_000, 1_001), (8_000, 1_002), (12_000, 1_003), (16_999, 1_003)] {
        assert_eq!(tracked.observe(ms, 9_000, Some(status(end))), Some(LogTrouble::Behind), "{ms}");
    }

    assert_eq!(tracked.observe(17_000, 9_000, Some(status(1_003))), Some(LogTrouble::Stuck));
    assert_eq!(tracked.observe(18_000, 9_000, Some(status(1_004))), Some(LogTrouble::Behind));
}

#[test]
fn a_silent_closed_or_full_log_is_given_up_after_five_seconds() {
    let closed = LogStatus { open: false, ..status(1_000) };
    let full = LogStatus { disk_full: true, ..status(1_000) };
    for status in [None, Some(closed), Some(full)] {
        let mut tracked = Tracked::new();
        assert_eq!(tracked.observe(4_999, 1_000, status.clone()), Some(LogTrouble::Behind));
        assert_eq!(tracked.observe(5_000, 1_000, status), Some(LogTrouble::Stuck));
    }
}

#[test]
fn a_log_whose_process_has_ended_is_given_up_at_once() {
    let mut tracked = Tracked::new();
    set_third_process(&mut tracked.scene, None);
    assert_eq!(tracked.observe(1, 1_000, Some(status(1_000))), None, "the log itself responds");
    assert_eq!(tracked.observe(2, 1_000, None), Some(LogTrouble::Ended(None)));

    let restarted = Some(pid("node-3", 2));
    set_third_process(&mut tracked.scene, restarted.clone());
    assert_eq!(tracked.observe(3, 1_000, None), Some(LogTrouble::Ended(restarted)));
}

#[test]
fn a_log_that_is_only_behind_is_reported_and_not_replaced() {
    let (scene, behind) = (with_logs(), third(LogTrouble::Behind));
    assert_eq!(missing(&scene, &LogTroubles::new(), true), None);
    assert_eq!(missing(&scene, &behind, true), None);
    assert!(given_up(&behind).is_empty());
    assert_eq!(
        scene.look(|view| sentences(&describe(&view.sites, &behind))),
        ["log-1@node-3 lacks recent commits: it is behind the other logs"]
    );
}

#[test]
fn a_restarted_log_is_preferred_unless_it_is_damaged_or_its_node_is_excluded() {
    let (mut scene, restarted) = (with_logs(), pid("node-3", 2));
    set_third_process(&mut scene, Some(restarted.clone()));
    let troubles = third(LogTrouble::Ended(Some(restarted.clone())));
    let ready = Relocation::Ready(vec![(service(THIRD), restarted)]);
    assert_eq!(missing(&scene, &troubles, false), Some(ready));

    scene.damaged.insert(Incarnation(2));
    assert_eq!(missing(&scene, &troubles, false), make("log-2@node-3"));

    scene.damaged.clear();
    scene.excluded.insert(service(THIRD).node);
    assert_eq!(missing(&scene, &troubles, false), make("log-1@node-4"));
}

#[test]
fn a_lost_log_is_replaced_only_on_a_node_that_lacks_one_of_its_tags() {
    let (mut scene, troubles) = (with_logs(), third(LogTrouble::Stuck));
    scene.lose();
    assert_eq!(given_up(&troubles), [service(THIRD)]);
    assert_eq!(missing(&scene, &troubles, false), make("log-1@node-4"));

    let standby = pid("node-4", 1);
    let fourth = scene.reports.last_mut().unwrap();
    fourth.workers.push(worker("log-1", Some(StoreId(4)), Some(standby.clone())));
    let ready = Relocation::Ready(vec![(service("log-1@node-4"), standby)]);
    assert_eq!(missing(&scene, &troubles, false), Some(ready));

    scene.reports.pop();
    assert_eq!(missing(&scene, &troubles, true), None);

    // If no node is free, one that lacks a tag of the lost log gets a second log.
    scene.recorded.config.layout.logs[1].tags.pop();
    assert_eq!(missing(&scene, &troubles, true), make("log-2@node-2"));
    assert_eq!(missing(&scene, &troubles, false), None, "two nodes allow no majority");
}

#[test]
fn a_layout_with_too_few_logs_gets_another_if_that_need_not_copy_much() {
    let (mut scene, none) = (with_logs(), LogTroubles::new());
    scene.lose();
    scene.recorded.config.layout.logs.pop();
    scene.recorded.config.layout.majority = false;
    assert_eq!(
        scene.look(|view| sentences(&describe(&view.sites, &none))),
        ["commits are on only 2 of 3 logs"]
    );

    // The next layout has the majority, so its new log catches up after the pause.
    assert_eq!(missing(&scene, &none, false), make("log-1@node-4"));

    // With two logs in one zone it has not, and the new log copies first.
    scene.reports[2].zone = scene.reports[0].zone.clone();
    assert_eq!(missing(&scene, &none, false), None);
    assert_eq!(missing(&scene, &none, true), make("log-1@node-4"));

    scene.recorded.config.parameters.majority_commit = 0;
    assert_eq!(missing(&scene, &none, true), None);
}

/// Returns the log that is removed after a minute in this scene, once the third node also has the log `spare`.
fn removed(mut scene: Scene, spare: Worker, troubles: &LogTroubles) -> Option<StoreId> {
    scene.reports[2].workers.push(spare);
    let (mut logs, start) = (SpareLogs::default(), Instant::now());
    let mut next = |seconds: u64| {
        let now = start + Duration::from_secs(seconds);
        scene.look(|view| logs.next(&view.sites, troubles, now)).map(|(store, _)| store)
    };

    assert_eq!((next(0), next(59)), (None, None));
    let due = next(60);
    assert_eq!(next(61), None, "a stale report causes no second request");
    due
}

#[test]
fn a_log_outside_the_layout_is_removed_unless_it_may_be_needed() {
    let none = LogTroubles::new();
    assert_eq!(removed(with_logs(), log(2, 9), &none), Some(StoreId(9)));

    assert_eq!(removed(with_logs(), log(2, 9), &third(LogTrouble::Behind)), None);
    assert_eq!(removed(with_logs(), Worker { announced: true, ..log(2, 9) }, &none), None);

    let mut excluded = with_logs();
    excluded.excluded.insert(service(THIRD).node);
    assert_eq!(removed(excluded, log(2, 9), &none), None);
}
