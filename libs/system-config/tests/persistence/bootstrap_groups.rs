//! Which group a coordinator goes on in, where there are several.

use plinth_system_config::bootstrap::{
    Decision, EPOCH_GAP, Known, Missing, NoOption, Obstacle, RaftReport, RaftState, decide,
    recovery_option,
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
