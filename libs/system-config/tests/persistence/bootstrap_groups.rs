//! Which group a coordinator goes on in, where there are several.

use std::time::Duration;

use plinth_system_config::bootstrap::{
    Decision, EPOCH_GAP, Inputs, Known, LEADERLESS_WAIT, Missing, NoAbandonment, NoOption,
    Obstacle, RaftReport, RaftState, abandonment, decide, recovery_option,
};
use plinth_types::GroupId;

use crate::bootstrap_table::{With as _, config, coordinator, running, silence, stamp, valid};
use crate::samples::GROUP;

const NEW: GroupId = GroupId(0x62);

/// A coordinator that has given a group up, and may have accepted another founding.
fn given_up(state: Known<RaftState>, accepted: Option<GroupId>) -> Known<RaftState> {
    let Known::Has(RaftState::Running(report)) = state else { panic!("{state:?}") };
    Known::Has(RaftState::Running(RaftReport { is_renounced: true, accepted, ..report }))
}

/// It has given the old group up and has accepted the new one; that it was chosen, it has not heard.
#[test]
fn a_survivor_goes_on_in_the_founding_that_it_has_accepted() {
    let survivor = |accepted| given_up(running(GROUP, 5, Some(config(5, 9))), accepted);
    let founded = || running(NEW, 5 + EPOCH_GAP, Some(config(5, 9)));
    let inputs = silence(survivor(Some(NEW))).peer(2, founded());
    assert_eq!(decide(&inputs).decision, Decision::GoOn { group_id: NEW, stamp: stamp(5, 9) });
    // One that has accepted nothing has to join, and waits until a majority is there.
    let inputs = silence(survivor(None)).peer(2, founded());
    let missing = vec![Missing::Coordinator(coordinator(3))];
    assert_eq!(decide(&inputs).decision, Decision::Wait { missing });
}

/// The next group was founded without the survivor of a lost one, whose last epochs nobody else knew.
#[test]
fn a_group_that_a_majority_acts_in_is_not_replaced_for_a_lost_one_with_a_higher_epoch() {
    let stored = || valid(config(5, 9));
    let survivor = |recorded| {
        silence(running(GROUP, 3 * EPOCH_GAP, Some(recorded)))
            .worker(1, stored())
            .worker(2, stored())
            .worker(3, stored())
    };
    let living = || running(NEW, 2 * EPOCH_GAP, Some(config(5, 9)));
    let inputs = survivor(config(5, 9)).peer(2, living()).peer(3, living());
    let decision = decide(&inputs).decision;
    assert!(
        matches!(decision, Decision::Rejoin { group_id, .. } if group_id == NEW),
        "{decision:?}"
    );
    assert_eq!(recovery_option(&inputs, 0), Err(NoOption::Alive(NEW)));

    // Neither is newer where the lost one has recorded something that the living one does not know.
    let inputs = survivor(config(6, 10)).peer(2, living()).peer(3, living());
    let obstacle = Obstacle::TwoGroups { first: GROUP, second: NEW };
    assert_eq!(decide(&inputs).decision, Decision::Unready { obstacle });

    // One that its members have given up lives no more.
    let gone = || given_up(living(), None);
    let inputs = survivor(config(5, 9)).peer(2, gone()).peer(3, gone());
    let decision = decide(&inputs).decision;
    assert!(matches!(decision, Decision::Refound { .. }), "{decision:?}");
}

#[test]
fn a_rejoin_that_waits_for_a_silent_coordinator_has_a_recovery_plan() {
    let member = |has_quorum_by_id| {
        let state = running(GROUP, 5, Some(config(5, 9)));
        let Known::Has(RaftState::Running(report)) = state else { panic!("{state:?}") };
        Known::Has(RaftState::Running(RaftReport { has_quorum_by_id, ..report }))
    };
    let inputs = |first, third| silence(member(first)).peer(3, member(third));

    // The rejoining coordinator may already have left the joint phase.
    for third in [false, true] {
        let plan = recovery_option(&inputs(false, third), 0).expect("a plan");
        assert_eq!(plan.members, [1, 3].map(coordinator).into());
    }

    // The rejoin is complete, or the second coordinator has responded with an empty disk.
    for inputs in [inputs(true, true), inputs(false, false).peer(2, Known::None)] {
        assert_eq!(recovery_option(&inputs, 0), Err(NoOption::Alive(GROUP)));
    }
}

fn voter() -> Known<RaftState> {
    running(GROUP, 5, Some(config(5, 9)))
}

/// The first coordinators are in these states, and have long been without a leader. The others are silent.
fn leaderless(states: &[Known<RaftState>]) -> Inputs {
    let mut inputs = silence(states[0].clone());
    for (on, state) in (1..).zip(states) {
        inputs = inputs.worker(on, valid(config(5, 9)));
        inputs.leaderless.insert(coordinator(on), LEADERLESS_WAIT);
        if on > 1 {
            inputs = inputs.peer(on, state.clone());
        }
    }
    inputs
}

#[test]
fn a_group_is_abandoned_only_if_every_responding_coordinator_has_long_missed_a_leader() {
    let mut inputs = leaderless(&[voter(), voter(), voter()]);
    assert_eq!(abandonment(&inputs).map(|plan| plan.group), Ok(GROUP));

    inputs.leaderless.insert(coordinator(3), Duration::from_secs(29));
    assert_eq!(abandonment(&inputs), Err(NoAbandonment::TooEarly));

    inputs.leaderless.remove(&coordinator(3));
    assert_eq!(abandonment(&inputs), Err(NoAbandonment::OlderRelease(coordinator(3))));

    assert_eq!(abandonment(&leaderless(&[voter()])), Err(NoAbandonment::NoMajority));
}

#[test]
fn an_abandonment_needs_a_majority_of_every_membership_in_any_log() {
    // Only the first log has the joint phase, of whose old members two are no majority.
    let Known::Has(RaftState::Running(report)) = voter() else { panic!("not a member") };
    let joint = Known::Has(RaftState::Running(RaftReport {
        members: (1..=4).map(coordinator).collect(),
        next_members: (1..=3).map(coordinator).collect(),
        ..report
    }));
    let two = leaderless(&[joint.clone(), voter()]);
    assert_eq!(abandonment(&two), Err(NoAbandonment::TooFew(coordinator(3))));

    let plan = abandonment(&leaderless(&[joint, voter(), voter()])).expect("a plan");
    assert_eq!(plan.lacking(&[1, 2].map(coordinator).into()), [3, 4].map(coordinator).into());
}

#[test]
fn a_partial_abandonment_can_be_finished_and_the_bootstrap_then_founds_another_group() {
    let renounced = || given_up(voter(), None);
    let plan = abandonment(&leaderless(&[voter(), voter()])).expect("a plan");
    assert_eq!(abandonment(&leaderless(&[renounced(), voter()])), Ok(plan));

    let finished = leaderless(&[renounced(), renounced()]);
    assert_eq!(abandonment(&finished), Err(NoAbandonment::NoMajority));
    let decision = decide(&finished).decision;
    assert!(matches!(decision, Decision::Refound { .. }), "{decision:?}");
}
