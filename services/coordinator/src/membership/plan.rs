//! Chooses the next step of a membership change. The step is a pure function of the replicated state and Raft's membership.
//! Nothing else records the progress of a change, so any leader can continue it.
//!
//! | the configuration names | Raft has | next step |
//! |---|---|---|
//! | one membership | that one | remove unused learners |
//! | both, and is not in storage yet | the old one | wait until this director or the next has stored it |
//! | both, and is in storage | the old one | commit [`Command::Move`] once the newcomer has the log |
//! | both, and `Move` is committed | the old one | begin Raft's joint phase |
//! | both | both | end the joint phase |
//! | both | the new one | have the director record the new one alone |
//!
//! [`Command::Move`]: crate::state::Command::Move

use std::collections::BTreeSet;

use plinth_system_config::{Coordinator, Feature, names_of};
use plinth_types::{ConfigVersion, ServiceRef};

use crate::consensus::{Seat, Seats, seat_names};
use crate::state::ClusterState;

/// What is due.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing.
    Idle,
    /// Nothing that is known yet.
    Wait,
    /// The end of the joint phase, with these voters.
    FinishJoint(BTreeSet<u64>),
    /// The word that Raft takes these members up, once their newcomers have the log.
    Move {
        /// Their names.
        to: BTreeSet<ServiceRef>,
        /// Those of them that don't vote yet.
        newcomers: BTreeSet<u64>,
    },
    /// Raft takes these voters up.
    ReplaceVoters(BTreeSet<u64>),
    /// The director records the members that Raft has.
    Record {
        /// The number of the configuration that names others.
        expected: ConfigVersion,
        /// The members.
        members: Vec<Coordinator>,
    },
    /// These learners are taken out.
    RemoveLearners(BTreeSet<u64>),
}

/// Whether the recorded configuration is in storage: its epoch is ready, and it was proved.
#[must_use]
pub(super) fn is_config_stored(state: &ClusterState) -> bool {
    state.ready_director().is_some() && state.ready == state.recorded
}

/// Whether Raft may have begun to take up the next members.
#[must_use]
pub(super) fn has_moved(state: &ClusterState, seats: &Seats) -> bool {
    let before = state
        .recorded
        .as_ref()
        .and_then(|recorded| recorded.config.memberships().into_iter().next());
    state.moving.is_some() || seats.stable_voters().map(seat_names) != before
}

/// What is due now. `wanted` is a learner that is being prepared.
#[must_use]
pub(super) fn next(state: &ClusterState, seats: &Seats, reserved: Option<u64>) -> Step {
    let ids = |seats: &[Seat]| seats.iter().map(|seat| seat.raft_id).collect();
    let Some(voters) = seats.stable_voters() else {
        return seats.voters.last().map_or(Step::Idle, |next| Step::FinishJoint(ids(next)));
    };
    let Some(recorded) = state.recorded.as_ref() else { return Step::Idle };
    let config = &recorded.config;
    if !config.supports(Feature::Members) || Some(config.group_id) != state.group {
        return remove_unused_learners(seats, reserved);
    }
    let current = seat_names(voters);
    let record = || {
        if !is_config_stored(state) {
            return Step::Idle;
        }
        let members = voters.iter().map(Seat::coordinator).collect();
        Step::Record { expected: config.config_version, members }
    };
    if config.next_coordinators.is_empty() {
        let matches = |(seat, known): (&Seat, &Coordinator)| seat.coordinator() == *known;
        let is_up_to_date = voters.iter().zip(&config.coordinators).all(matches);
        if current == names_of(&config.coordinators) && !is_up_to_date && is_config_stored(state) {
            // One has another identity, or answers elsewhere.
            return record();
        }
        return remove_unused_learners(seats, reserved);
    }
    let next = names_of(&config.next_coordinators);
    if current == next {
        return record();
    }
    if current != names_of(&config.coordinators) {
        return Step::Idle;
    }
    // A coordinator that has lost its disk meanwhile has another identity than the configuration says. One that
    // was a member before may still be there under the identity that it had, and never answers to it again.
    let find = |member: &Coordinator| {
        let is_same_service = |seat: &&Seat| seat.service == member.service;
        let is_named = |seat: &&Seat| is_same_service(seat) && seat.raft_id == member.raft_id;
        let learners = || seats.learners.iter();
        let learner = || learners().find(is_named).or_else(|| learners().find(is_same_service));
        voters.iter().find(is_same_service).or_else(learner)
    };
    let found: Option<Vec<&Seat>> = config.next_coordinators.iter().map(find).collect();
    let Some(found) = found else { return Step::Idle };
    if state.moving.as_ref() == Some(&next) {
        return Step::ReplaceVoters(found.iter().map(|seat| seat.raft_id).collect());
    }
    let is_ready = state.ready.as_ref().is_some_and(|ready| {
        ready.config.group_id == config.group_id
            && ready.config.memberships() == config.memberships()
    });
    if !is_ready {
        return Step::Idle;
    }
    let newcomers = found.iter().filter(|seat| !current.contains(&seat.service));
    let newcomers = newcomers.map(|seat| seat.raft_id).collect();
    Step::Move { to: next, newcomers }
}

/// Learners that nobody waits for.
fn remove_unused_learners(seats: &Seats, reserved: Option<u64>) -> Step {
    let unused = seats.learners.iter().map(|seat| seat.raft_id);
    let unused: BTreeSet<u64> = unused.filter(|raft_id| Some(*raft_id) != reserved).collect();
    if unused.is_empty() { Step::Idle } else { Step::RemoveLearners(unused) }
}

#[cfg(test)]
mod tests;
