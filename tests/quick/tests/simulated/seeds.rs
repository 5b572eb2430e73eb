//! Short histories with faults pass the simulation's checks.
//!
//! An ordinary seed takes too long without optimisation, so these follow scenarios, which reach
//! their faults at once.

use plinth_test_simulation::{Scenario, Setup, run};

fn check(scenario: &str, seed: u64) {
    let setup = Setup::directed(Scenario::load(scenario).expect("a scenario"));
    let (report, _) = run(seed, &setup).expect("a cluster");

    assert!(
        report.violations.is_empty(),
        "`simulate seed {seed} --scenario {scenario}` found {:#?} after:\n{}",
        report.violations,
        report.account.join("\n")
    );
    assert!(report.commits > 0, "nothing was committed: {report:#?}");
}

#[test]
fn acknowledged_commits_survive_a_blackout() {
    check("blackout", 1);
}

#[test]
fn a_recovery_discards_batches_that_missed_a_log() {
    check("void_batch", 2);
}

#[test]
fn a_proxy_that_is_cut_off_serves_no_old_version() {
    check("isolated_proxy", 3);
}
