use std::collections::BTreeMap;

use plinth_system_config::bootstrap::RaftReport;
use plinth_types::ClusterId;

use super::*;

const GROUP: GroupId = GroupId(0x61);

fn coordinator(on: u32) -> ServiceRef {
    format!("coordinator-1@node-{on}").parse().expect("a name")
}

fn running(is_renounced: bool) -> Known<RaftState> {
    Known::Has(RaftState::Running(RaftReport {
        group_id: GROUP,
        members: (1..=5).map(coordinator).collect(),
        next_members: BTreeSet::new(),
        has_quorum_by_id: true,
        epoch: Epoch::ZERO,
        recorded: None,
        is_renounced,
        accepted: None,
    }))
}

/// The first of five has accepted a founding, and has heard this of the others.
fn heard(states: [Known<RaftState>; 4]) -> Inputs {
    Inputs {
        cluster_id: ClusterId(7),
        me: coordinator(1),
        own: Known::Has(RaftState::Formatted(GROUP)),
        cluster_file: (1..=5).map(coordinator).collect(),
        peers: (2..).map(coordinator).zip(states).collect(),
        initial_nodes: BTreeSet::new(),
        foremen: BTreeMap::new(),
        workers: BTreeMap::new(),
        leaderless: BTreeMap::new(),
        is_patient: false,
    }
}

#[test]
fn one_of_five_that_acts_in_a_group_shows_that_it_was_founded() {
    let formatted = || Known::Has(RaftState::Formatted(GROUP));
    let with = |state| heard([formatted(), state, formatted(), Known::Unknown]);
    assert!(is_founded(&with(running(false)), GROUP));
    assert!(!is_founded(&with(running(false)), GroupId(0x62)));
    assert!(!is_founded(&with(running(true)), GROUP), "given up since");
    assert!(!is_founded(&with(formatted()), GROUP), "nobody has heard that it was chosen");
}
