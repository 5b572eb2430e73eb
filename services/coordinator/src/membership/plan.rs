//! Chooses the next step of a membership change. The step is a pure function of the replicated state and Raft's membership.
//! Nothing else records the progress of a change, so any leader can continue it.
//!
//! | the configuration names | Raft has | next step |
//! |---|---|---|
//! | one membership | that one | remove unused learners |
//! | both, and is not in storage yet | the old one | wait until this director or the next has stored it |
//! | both, and is in storage | the old one | commit [`Command::Move`] once the newcomer has the log |
//! | both, and `Move` is committed | the old one | change Raft's voters, through a joint phase if it needs one |
//! | both | both | end the joint phase |
//! | both | the new one | have the director record the new one alone |
//!
//! [`Command::Move`]: crate::state::Command::Move

use std::collections::BTreeSet;

use plinth_system_config::{Coordinator, names_of};
use plinth_types::{ConfigVersion, ServiceRef};

use crate::consensus::{Seat, Seats, seat_names};
use crate::state::ClusterState;

/// The leader's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Do nothing until the state or the membership changes.
    Idle,
    /// Retry shortly, because the state could not be read.
    Wait,
    /// End the joint phase with these voters.
    FinishJoint(BTreeSet<u64>),
    /// Make the change irrevocable, once the newcomers have the log.
    Move {
        /// The new members.
        to: BTreeSet<ServiceRef>,
        /// The Raft ids of the new members that do not vote yet.
        newcomers: BTreeSet<u64>,
    },
    /// Change Raft's voters to these.
    ReplaceVoters(BTreeSet<u64>),
    /// Have the director record the members that Raft has.
    Record {
        /// The version of the configuration to replace.
        expected: ConfigVersion,
        members: Vec<Coordinator>,
    },
    /// Remove these learners from Raft.
    RemoveLearners(BTreeSet<u64>),
}

/// Returns true if the epoch is ready and the recorded configuration is durable in storage.
#[must_use]
pub(super) fn is_config_stored(state: &ClusterState) -> bool {
    state.ready_director().is_some() && state.ready == state.recorded
}

/// Returns true if Raft may have begun to switch to the new members, so that the change cannot be cancelled.
#[must_use]
pub(super) fn has_moved(state: &ClusterState, seats: &Seats) -> bool {
    let before = state
        .recorded
        .as_ref()
        .and_then(|recorded| recorded.config.memberships().into_iter().next());
    state.moving.is_some() || seats.stable_voters().map(seat_names) != before
}

/// Returns the next step. `reserved` has the learners that are catching up, and must not be removed.
#[must_use]
pub(super) fn next(state: &ClusterState, seats: &Seats, reserved: &[u64]) -> Step {
    // A joint phase is always completed, whatever the configuration says.
    let ids = |seats: &[Seat]| seats.iter().map(|seat| seat.raft_id).collect();
    let Some(voters) = seats.stable_voters() else {
        return seats.voters.last().map_or(Step::Idle, |next| Step::FinishJoint(ids(next)));
    };

    // Only a configuration of this group, at a format level with membership changes, can request one.
    let Some(recorded) = state.recorded.as_ref() else { return Step::Idle };
    let config = &recorded.config;
    if !crate::old_data::tracks_memberships(recorded) || Some(config.group_id) != state.group {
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

    // No change is in progress.
    if config.next_coordinators.is_empty() {
        let matches = |(seat, known): (&Seat, &Coordinator)| seat.coordinator() == *known;
        let is_up_to_date = voters.iter().zip(&config.coordinators).all(matches);
        if current == names_of(&config.coordinators) && !is_up_to_date && is_config_stored(state) {
            // A member has a new Raft id or address.
            return record();
        }
        return remove_unused_learners(seats, reserved);
    }

    // The configuration names both memberships. If Raft has the new one, only the recording is left.
    let next = names_of(&config.next_coordinators);
    if current == next {
        return record();
    }
    if current != names_of(&config.coordinators) {
        return Step::Idle;
    }

    // Find each new member's seat. Prefer the learner with the configured Raft id, since a returning member may still be
    // listed under a dead one. Fall back on the name, since the loss of a disk changes the id.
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

    // Invariant 11: storage must name both memberships before Raft moves.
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

fn remove_unused_learners(seats: &Seats, reserved: &[u64]) -> Step {
    let unused = seats.learners.iter().map(|seat| seat.raft_id);
    let unused: BTreeSet<u64> = unused.filter(|raft_id| !reserved.contains(raft_id)).collect();
    if unused.is_empty() { Step::Idle } else { Step::RemoveLearners(unused) }
}

#[cfg(test)]
mod tests;
