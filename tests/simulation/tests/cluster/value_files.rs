//! Value files give their garbage back on tight disks, and their damaged records are repaired,
//! while services are killed and nodes lose power. Each variant also runs with its control.

use std::path::Path;

use plinth_test_simulation::campaign::{Campaign, Outcome, control_seeds};
use plinth_test_simulation::{Report, Variant};

fn campaign(variant: Variant) -> Campaign {
    Campaign::new(Path::new(env!("CARGO_BIN_EXE_simulate"))).with_variant(variant)
}

fn assert_every_seed(campaign: &Campaign, is_expected: impl Fn(&Report) -> bool) {
    for seed in control_seeds() {
        let outcome = campaign.run(seed).expect("a process");
        let has_passed = matches!(&outcome, Outcome::Ran(report) if is_expected(report));
        assert!(has_passed, "{}", campaign.account(&outcome));
    }
}

/// Asserts that a variant breaks nothing, and passes these marks.
pub(crate) fn assert_passes(variant: Variant, marks: &[&str]) {
    assert_every_seed(&campaign(variant), |report| {
        report.violations.is_empty() && marks.iter().all(|mark| report.marks.contains_key(*mark))
    });
}

/// Asserts that a control makes a variant fail at this step.
pub(crate) fn assert_noticed(variant: Variant, control: &str, step: &str) {
    assert_every_seed(&campaign(variant).with_control(control), |report| {
        report.fired > 0 && report.violations.iter().any(|violation| violation.seen.contains(step))
    });
}

#[test]
fn deleting_an_interleaved_tenant_lets_writes_resume() {
    assert_passes(Variant::TightDeletion, &["storage.moves_values", "operator.space_reclaimed"]);
}

#[test]
fn a_storage_that_keeps_mostly_live_files_stays_full_after_a_deletion() {
    assert_noticed(Variant::TightDeletion, "storage.keeps_live_files", "write on tight disks");
}

#[test]
fn overwrites_do_not_keep_tight_disks_full() {
    assert_passes(Variant::TightOverwrites, &["storage.moves_values", "operator.space_reclaimed"]);
}

#[test]
fn a_storage_that_keeps_mostly_live_files_stays_full_after_overwrites() {
    assert_noticed(Variant::TightOverwrites, "storage.keeps_live_files", "write on tight disks");
}

#[test]
fn replicas_that_are_all_damaged_repair_each_other() {
    assert_passes(Variant::DamagedValues, &["storage.repairs_value"]);
}

#[test]
fn storages_that_skip_repairs_stay_damaged() {
    assert_noticed(Variant::DamagedValues, "storage.skips_repair", "find every replica intact");
}
