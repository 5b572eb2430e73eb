//! Finds the leading group of coordinators, and counts whether it still has a majority.

use std::collections::BTreeSet;

use plinth_types::{Epoch, GroupId, ServiceRef};

use super::{Inputs, Known, Missing, Obstacle, RaftReport, RaftState};
use crate::Stamp;

/// A group that is running somewhere.
pub(super) struct Group {
    pub(super) id: GroupId,
    /// The memberships that it may have, the next one last.
    pub(super) memberships: Vec<BTreeSet<ServiceRef>>,
    /// The newest configuration that a member of it reports.
    pub(super) stamp: Option<Stamp>,
}

/// What is known of a set of coordinators.
#[derive(Default)]
struct Count {
    all: usize,
    /// They have what they ever had of the group.
    present: usize,
    /// They have nothing of it, or have lost it.
    absent: usize,
    /// They have not answered.
    unknown: Vec<ServiceRef>,
}

/// What is known of the memberships that a group may have: one, or two during a change.
pub(super) struct Census(Vec<Count>);

impl Census {
    /// Whether a majority is there, of each membership.
    pub(super) fn is_alive(&self) -> bool {
        self.0.iter().all(|count| is_majority(count.present, count.all))
    }

    /// Whether no majority can come together any more, whatever the unknown ones have. Any of the
    /// memberships may be the one that counts, so that goes for each.
    pub(super) fn is_lost(&self) -> bool {
        let may_come = |count: &Count| is_majority(count.all - count.absent, count.all);
        !self.0.iter().any(may_come)
    }

    pub(super) fn missing(&self) -> Vec<Missing> {
        let unknown: BTreeSet<&ServiceRef> =
            self.0.iter().flat_map(|count| &count.unknown).collect();
        unknown.into_iter().cloned().map(Missing::Coordinator).collect()
    }
}

/// Counts who of each membership is present in a group. Where nobody runs one (`group` is none), a store
/// that is only formatted counts as absent: what it has promised, the next founding's ballot finds.
pub(super) fn census(
    inputs: &Inputs,
    group: Option<GroupId>,
    memberships: &[BTreeSet<ServiceRef>],
) -> Census {
    Census(memberships.iter().map(|members| count(inputs, group, members)).collect())
}

fn count(inputs: &Inputs, group: Option<GroupId>, members: &BTreeSet<ServiceRef>) -> Count {
    let mut census = Count { all: members.len(), ..Count::default() };
    for member in members {
        match inputs.coordinator(member) {
            Known::Unknown => census.unknown.push(member.clone()),
            Known::Has(state) if is_in(state, group) => census.present += 1,
            Known::Has(_) | Known::None => census.absent += 1,
        }
    }
    census
}

/// Whether a store is a whole member of a group. One that is only formatted has given no vote that
/// it could have forgotten.
pub(super) fn is_in(state: &RaftState, group: Option<GroupId>) -> bool {
    let its_own = match state {
        RaftState::Formatted(id) => Some(*id),
        RaftState::Running(report) => report.belongs_to(),
    };
    group.is_some() && its_own == group
}

impl Group {
    /// The leading group: of all that are running somewhere, the one with the highest epoch.
    ///
    /// A lost group may have come to epochs that nobody had heard of when the next one was founded. So where
    /// the highest is lost and another one lives, that one leads: it may have answered somebody since.
    pub(super) fn leading(inputs: &Inputs) -> Result<Option<Group>, Obstacle> {
        let Some(highest) = Group::highest(inputs)? else { return Ok(None) };
        if !highest.census(inputs).is_lost() {
            return Ok(Some(highest));
        }
        match Group::living(inputs) {
            None => Ok(Some(highest)),
            Some(living) if living.stamp >= highest.stamp => Ok(Some(living)),
            Some(living) => Err(two_groups(highest.id, living.id)),
        }
    }

    fn highest(inputs: &Inputs) -> Result<Option<Group>, Obstacle> {
        let Some(epoch) = inputs.running().map(|(_, report)| report.epoch).max() else {
            return Ok(None);
        };
        // A group's members report different epochs where one lags, so the group is that of the
        // highest one; two groups with the same can't have followed one another.
        let mut ids = at(inputs, epoch).map(|report| report.group_id);
        let Some(id) = ids.next() else { return Ok(None) };
        match ids.find(|other| *other != id) {
            Some(other) => Err(two_groups(id, other)),
            None => Ok(Some(Group::of(inputs, id))),
        }
    }

    /// Of the groups with a majority that acts in them, the one with the newest configuration.
    fn living(inputs: &Inputs) -> Option<Group> {
        let ids: BTreeSet<GroupId> = inputs.running().map(|(_, report)| report.group_id).collect();
        let groups = ids.into_iter().map(|id| Group::of(inputs, id));
        groups.filter(|group| group.census(inputs).is_alive()).max_by_key(|group| group.stamp)
    }

    fn of(inputs: &Inputs, id: GroupId) -> Group {
        let reports = || inputs.running().map(|(_, report)| report).filter(|r| r.group_id == id);
        let stamp_of = |report: &RaftReport| report.recorded.as_ref().map(|r| r.stamp());
        let memberships = reports()
            .max_by_key(|report| (report.epoch, stamp_of(report)))
            .map(RaftReport::memberships)
            .unwrap_or_default();
        Group { id, memberships, stamp: reports().filter_map(stamp_of).max() }
    }

    /// What is known of its members.
    pub(super) fn census(&self, inputs: &Inputs) -> Census {
        census(inputs, Some(self.id), &self.memberships)
    }

    /// Returns true if an election may have to wait for a silent coordinator.
    ///
    /// The census counts names, so it misses this during a rejoin: Raft's joint phase needs a majority of the old voters,
    /// and the rejoining coordinator's new Raft id is not one of them. A member without that majority cannot be elected.
    /// After a restart it cannot vote either, because its rollback check waits for the same majority.
    pub(super) fn needs_silent_voter(&self, inputs: &Inputs) -> bool {
        let can_take_part = |member: &&ServiceRef| match inputs.coordinator(member) {
            Known::Has(RaftState::Running(report))
                if report.group_id == self.id && !report.has_quorum_by_id =>
            {
                false
            }
            Known::Has(state) => is_in(state, Some(self.id)),
            Known::None | Known::Unknown => false,
        };
        let has_majority = |members: &BTreeSet<ServiceRef>| {
            is_majority(members.iter().filter(can_take_part).count(), members.len())
        };

        !self.memberships.iter().all(has_majority) && !self.census(inputs).missing().is_empty()
    }
}

fn two_groups(one: GroupId, other: GroupId) -> Obstacle {
    Obstacle::TwoGroups { first: one.min(other), second: one.max(other) }
}

fn at(inputs: &Inputs, epoch: Epoch) -> impl Iterator<Item = &RaftReport> {
    inputs.running().map(|(_, report)| report).filter(move |report| report.epoch == epoch)
}

pub(super) fn is_majority(some: usize, all: usize) -> bool {
    some > all / 2
}
