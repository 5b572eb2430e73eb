//! A fixed set of seeds: nothing is broken, enough happens in them, and a seed is one history.

use std::path::Path;

use plinth_simulation::When;
use plinth_system_config::RecoveryPhase;
use plinth_test_simulation::campaign::{Campaign, Outcome, Summary};
use plinth_test_simulation::{Report, Setup, Variant, run};

/// Seeds of every kind, from 1 on.
const SEEDS: u64 = 8;
/// Those of one kind each. Every campaign has them among its others.
const KIND_SEEDS: u64 = 4;
/// Those in which coordinators join and leave, which have more nodes and take longer.
const MEMBERS_SEEDS: u64 = 2;

/// The first of those that are about what is rare: one in sixteen.
const RARE: u64 = 361;
/// How many of them.
const RARE_SEEDS: usize = 8;
/// The first later one that rolls back logs. Every 64th seed does.
const MORE_ROLLED_BACK_LOGS: u64 = 537;
/// The first later seed that rolls back the coordinators. Every 64th seed does.
const MORE_ROLLED_BACK_COORDINATORS: u64 = 553;

fn campaign() -> Campaign {
    Campaign::new(Path::new(env!("CARGO_BIN_EXE_simulate")))
}

/// Runs seeds, none of which may break anything.
fn all_well(campaign: &Campaign, seeds: impl Iterator<Item = u64> + Send) -> Vec<Outcome> {
    let (mut outcomes, mut accounts) = (Vec::new(), String::new());
    let note = |outcome: Outcome| {
        if !outcome.is_well() {
            accounts.push_str(&campaign.account(&outcome));
        }
        outcomes.push(outcome);
        true
    };
    let ran = campaign.run_all(seeds, note);
    assert!(ran.is_ok(), "{ran:?}");
    assert!(accounts.is_empty(), "{accounts}");
    outcomes
}

fn summary(outcomes: &[Outcome]) -> Summary {
    let mut summary = Summary::default();
    outcomes.iter().for_each(|outcome| summary.add(outcome));
    summary
}

/// Runs a seed of each campaign, all at the same time.
fn at_once<const N: usize>(campaigns: [(Campaign, u64); N]) -> [Report; N] {
    let run = |(campaign, seed): (Campaign, u64)| match campaign.run(seed).expect("a process") {
        Outcome::Ran(report) => report,
        failed @ Outcome::Failed { .. } => panic!("{}", campaign.account(&failed)),
    };
    std::thread::scope(|scope| {
        let running = campaigns.map(|campaign| scope.spawn(move || run(campaign)));
        running.map(|run| run.join().expect("no panic"))
    })
}

/// How often a mark was passed in all.
fn passed(outcomes: &[Outcome], mark: &str) -> u64 {
    let of = |outcome: &Outcome| match outcome {
        Outcome::Ran(report) => report.marks.get(mark).copied().unwrap_or(0),
        Outcome::Failed { .. } => 0,
    };
    outcomes.iter().map(of).sum()
}

#[test]
fn no_seed_breaks_anything_and_enough_happens() {
    let summary = summary(&all_well(&campaign(), 1..=SEEDS));
    assert!(summary.is_well(), "{}", summary.text());
}

/// A node is lost for good, with its data; services are killed and slowed down while another storage
/// takes a copy: the newcomer, its source, the director. In the end there are as many replicas as
/// before, all alike, with everything that was acknowledged.
#[test]
fn a_node_that_is_lost_for_good_is_replaced_whatever_fails_meanwhile() {
    all_well(&campaign().losing_a_node(), 1..=KIND_SEEDS);
}

/// Parameters are changed all the while, by the director or past it. What the cluster tells of them in
/// the end, and at any time, is what was acknowledged last.
#[test]
fn changed_parameters_are_what_was_acknowledged_last_whatever_fails_meanwhile() {
    all_well(&campaign().changing_parameters(), 201..201 + KIND_SEEDS);
}

/// Nodes are drained, used again and removed all the while. Nothing is lost by it, what was acknowledged
/// is in force, and a removed node has nothing.
#[test]
fn nodes_come_and_go_by_orders_whatever_fails_meanwhile() {
    let outcomes = all_well(&campaign().draining_nodes(), 301..301 + KIND_SEEDS);
    assert!(passed(&outcomes, "director.teams.complete") > 0, "no copy has moved");
}

/// Coordinators join and leave all the while. Nothing is lost by it, and what was acknowledged is in force.
#[test]
fn coordinators_join_and_leave_by_orders_whatever_fails_meanwhile() {
    let outcomes = all_well(&campaign().changing_members(), 401..401 + MEMBERS_SEEDS);
    let [joined, left] = ["members.joined", "members.left"].map(|mark| passed(&outcomes, mark));
    let enough = 2 * MEMBERS_SEEDS;
    assert!(joined >= enough && left >= enough, "{joined} joined and {left} left");
}

/// Each of these seeds is another variant of the setup.
#[test]
fn shards_split_merge_and_move_during_failures() {
    let outcomes = all_well(&campaign().changing_shards(), (500..).step_by(5).take(4));
    for mark in
        ["director.reshapes", "storage.succession", "director.teams.complete", "storage.swept"]
    {
        assert!(passed(&outcomes, mark) > 0, "never {mark}");
    }
}

/// Nobody orders a split in these seeds, and their data is far below the target size.
#[test]
fn load_splits_and_moves_shards_during_failures() {
    let outcomes = all_well(&campaign(), [27, 43].into_iter());
    for mark in ["director.reshapes", "director.teams.complete"] {
        assert!(passed(&outcomes, mark) > 0, "never {mark}");
    }
}

/// Runs one seed of a variant, which must pass these marks.
fn variant_passes(variant: Variant, seed: u64, marks: &[&str]) -> Vec<Outcome> {
    let outcomes = all_well(&campaign().with_variant(variant), seed..=seed);
    for mark in marks {
        assert!(passed(&outcomes, mark) > 0, "never {mark}");
    }
    outcomes
}

#[test]
fn abandoning_a_lost_shard_loses_only_its_keys() {
    variant_passes(Variant::Abandon, 1, &["operator.abandoned"]);
}

#[test]
fn a_recovery_without_logs_keeps_what_the_storages_had() {
    variant_passes(Variant::LostLogs, 1, &["operator.recovered_without_logs"]);
}

#[test]
fn a_lost_configuration_is_restored_while_shards_change() {
    // Whether a single seed reaches a split depends on its timing.
    let outcomes = all_well(&campaign().with_variant(Variant::LostConfig), 1..=3);
    assert!(passed(&outcomes, "director.reshapes") > 0, "never director.reshapes");
}

#[test]
fn recorded_clusters_of_old_levels_are_migrated_and_raised_during_failures() {
    let mut outcomes = Vec::new();
    let variants =
        [Variant::Level4, Variant::Level7, Variant::Level11, Variant::Level17, Variant::Level22];
    for (variant, seed) in variants.into_iter().zip(1..) {
        outcomes.extend(variant_passes(variant, seed, &["operator.raised", "model.commit"]));
    }

    let interruptions =
        RecoveryPhase::ALL.map(|phase| passed(&outcomes, &format!("operator.interrupted.{phase}")));
    assert!(interruptions.iter().any(|count| *count > 0), "no first recovery was interrupted");
}

#[test]
fn the_format_level_of_the_previous_release_is_raised_during_failures() {
    variant_passes(Variant::Level27, 1, &["operator.raised", "model.commit"]);
}

#[test]
fn sufficient_nodes_serve_while_faults_last_and_move() {
    let outcomes = all_well(&campaign().with_variant(Variant::Lasting), 1..=KIND_SEEDS);
    for mark in ["liveness.served", "liveness.moved", "liveness.killed"] {
        assert!(passed(&outcomes, mark) > 0, "never {mark}");
    }
}

#[test]
fn quotas_and_fair_shares_hold_during_failures() {
    let outcomes = all_well(&campaign().with_variant(Variant::Tenants), 1..=KIND_SEEDS);
    assert_eq!(passed(&outcomes, "tenants.freed"), KIND_SEEDS);
    assert!(passed(&outcomes, "tenants.refused") > 0, "the greedy tenant was never refused");
}

/// Directors are stopped in the middle of recoveries; the disks of a log, of a storage and of all coordinators
/// go back to what they had before. A worker that has lost something by it is found out and replaced.
#[test]
fn disks_that_go_back_are_found_out() {
    let mut outcomes = all_well(&campaign(), (RARE..).step_by(16).take(RARE_SEEDS));

    // Only two of these seeds may roll back each kind of disk, and not every rollback loses something that matters. A log that
    // goes back to an earlier epoch counts as stale, not as damaged. With the majority, a shortened log is merely behind.
    for (first, mark) in [
        (MORE_ROLLED_BACK_LOGS, "director.log_damaged"),
        (MORE_ROLLED_BACK_COORDINATORS, "coordinator.adopted_stored_config"),
    ] {
        let more = (first..).step_by(64).filter(|seed| !Setup::uses_majority(*seed));
        for seed in more.take(RARE_SEEDS) {
            if passed(&outcomes, mark) > 0 {
                break;
            }
            outcomes.extend(all_well(&campaign(), seed..=seed));
        }
    }

    let summary = summary(&outcomes);
    assert!(summary.is_well(), "{}", summary.text());
    for mark in ["coordinator.adopted_stored_config", "director.log_damaged", "director.teams.drop"]
    {
        assert!(passed(&outcomes, mark) > 0, "never {mark}: {}", summary.text());
    }
}

#[test]
fn history_survives_restarts_of_all_nodes() {
    let setup = Setup {
        faults: vec!["blackout".to_owned()],
        controls: vec![("storage.short_history".to_owned(), When::Always)],
        knobs: false,
        changes_parameters: Some(false),
        ..Setup::default()
    };
    let mut outcomes = Vec::new();
    let marks = ["model.old_get", "model.old_listing", "model.old_cursor", "model.old_watch"];
    // Few cursors are continued across a restart, so further seeds run until each kind of old read has occurred.
    for seed in 1..=4 * KIND_SEEDS {
        if seed > KIND_SEEDS && marks.iter().all(|mark| passed(&outcomes, mark) > 0) {
            break;
        }
        let (report, _) = run(seed, &setup).expect("a cluster");
        assert!(report.violations.is_empty() && report.counts(), "{report:#?}");
        outcomes.push(Outcome::Ran(report));
    }
    assert_eq!(passed(&outcomes, "model.history_gone"), 0);
    for mark in marks {
        assert!(passed(&outcomes, mark) > 0, "never {mark}");
    }
}

#[test]
fn a_seed_with_all_its_faults_is_one_history() {
    let [once, again, other] = at_once([101, 101, 103].map(|seed| (campaign(), seed)));
    assert_eq!(once, again);
    assert_ne!(once.hash, other.hash);
}

#[test]
fn messages_that_overtake_others_make_another_history() {
    // Its network takes up to 20 ms for a message, so that many are on their way.
    let overtaking = |ms| (campaign().overtaking(ms), 107);
    let campaigns =
        [(campaign(), 107), overtaking(1_000), overtaking(3_000), overtaking(1_000_000)];
    let [as_it_was, early, late, never] = at_once(campaigns).map(|report| report.hash);
    assert_ne!(early, as_it_was);
    assert_ne!(late, as_it_was);
    assert_eq!(never, as_it_was);
}
