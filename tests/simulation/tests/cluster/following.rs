//! Random seeds of a move from etcd, and their control.

use plinth_test_simulation::Variant;

use crate::value_files::{assert_noticed, assert_passes};

#[test]
fn a_move_from_etcd_keeps_its_ledger_during_random_faults() {
    assert_passes(Variant::Follow, &["operator.moved_from_etcd"]);
}

#[test]
fn random_moves_notice_a_gateway_that_does_not_confirm() {
    assert_noticed(
        Variant::Follow,
        "follow.acknowledges_unconfirmed",
        "acknowledged writes are lost",
    );
}
