//! Decides whether an operator may abandon a group whose majority runs, but elects no leader.
//!
//! The bootstrap replaces a group only once it is lost, and waits for any other to elect a leader. That may never happen,
//! for example if the only member with the longest log is no longer a voter. The operator can then have the members renounce
//! the group. It is lost from then on, and the bootstrap founds another as it does after the loss of their disks.
//!
//! A renunciation is durable, so the old group never has a leader again once a majority of each of its memberships has
//! renounced it. Members that were away are too few to elect one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use plinth_types::{GroupId, ServiceRef};

use super::group::{Group, census, is_majority};
use super::refound::newest;
use super::survey::Survey;
use super::{Inputs, Known};
use crate::Recorded;

/// The time for which every responding coordinator must have been without a leader.
pub const LEADERLESS_WAIT: Duration = Duration::from_secs(30);

/// A group that an operator may abandon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Abandonment {
    /// The group.
    pub group: GroupId,
    /// The newest configuration that anybody has.
    pub recorded: Option<Arc<Recorded>>,
    /// The coordinators that have responded, and are to renounce the group.
    pub responding: BTreeSet<ServiceRef>,
    /// Every membership that a member's log or the newest configuration names. Any of them may be in force.
    memberships: Vec<BTreeSet<ServiceRef>>,
}

impl Abandonment {
    /// Returns the other members of each membership in which `coordinators` are no majority. If there are none, the group
    /// cannot elect a leader without one of `coordinators`.
    #[must_use]
    pub fn lacking(&self, coordinators: &BTreeSet<ServiceRef>) -> BTreeSet<ServiceRef> {
        let mut lacking = BTreeSet::new();
        for members in &self.memberships {
            if !is_majority(members.intersection(coordinators).count(), members.len()) {
                lacking.extend(members.difference(coordinators).cloned());
            }
        }
        lacking
    }
}

/// The reason why no group may be abandoned.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoAbandonment {
    /// No group has a majority, so [`recovery_option`](super::recovery_option) applies instead.
    #[error("no group has a majority")]
    NoMajority,
    /// The coordinator does not report how long it has been without a leader.
    #[error("{0} runs an older release, which must be upgraded before the group can be abandoned")]
    OlderRelease(ServiceRef),
    /// The group may still elect a leader.
    #[error(
        "a plan is offered once all coordinators have run for {} s without a leader",
        LEADERLESS_WAIT.as_secs()
    )]
    TooEarly,
    /// The silent coordinators, of which this is one, could keep the group alive.
    #[error(
        "too few of its old or new members respond to abandon it; start the others, such as {0}"
    )]
    TooFew(ServiceRef),
}

/// Returns the group that an operator may abandon because it elects no leader.
///
/// # Errors
/// There is no such group, or its end could not be ensured.
pub fn abandonment(inputs: &Inputs) -> Result<Abandonment, NoAbandonment> {
    let Ok(Some(group)) = Group::leading(inputs) else { return Err(NoAbandonment::NoMajority) };
    let reports =
        || inputs.running().map(|(_, report)| report).filter(|report| report.group_id == group.id);

    // The members' logs differ if the leader was lost during a change of the membership.
    let recorded = newest(inputs, &Survey::of(inputs)).map(|(recorded, _)| recorded);
    let mut memberships = Vec::new();
    for report in reports() {
        memberships.extend(report.memberships());
    }
    if let Some(recorded) = &recorded {
        memberships.extend(recorded.config.memberships());
    }

    // An interrupted abandonment may leave a group that is neither alive nor lost. The operator must be able to finish it.
    let is_alive = group.census(inputs).is_alive() && !group.needs_silent_voter(inputs);
    let is_unfinished = reports().any(|report| report.is_renounced)
        && !census(inputs, Some(group.id), &memberships).is_lost();
    if !is_alive && !is_unfinished {
        return Err(NoAbandonment::NoMajority);
    }

    let asked = inputs.peers.keys().chain([&inputs.me]);
    let responding: BTreeSet<ServiceRef> =
        asked.filter(|service| *inputs.coordinator(service) != Known::Unknown).cloned().collect();
    for service in &responding {
        match inputs.leaderless.get(service) {
            None => return Err(NoAbandonment::OlderRelease(service.clone())),
            Some(time) if *time < LEADERLESS_WAIT => return Err(NoAbandonment::TooEarly),
            Some(_) => {}
        }
    }

    let abandonment = Abandonment { group: group.id, recorded, responding, memberships };
    match abandonment.lacking(&abandonment.responding).pop_first() {
        Some(silent) => Err(NoAbandonment::TooFew(silent)),
        None => Ok(abandonment),
    }
}
