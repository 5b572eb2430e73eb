//! The rules of the Paxos ballot that founds a group, fixing its members and its random id. No I/O.
//!
//! An acceptor **promises** to take part in no lower ballot, then **accepts** the ballot's founding, and adopts the group
//! once the founding is **chosen**. A member of a group promises nothing, unless it is asked to renounce that group as
//! lost.
//!
//! A cold start needs every coordinator in the cluster file. A later founding needs a majority of those in the
//! configuration. If the configuration names two memberships, it needs a majority of each, because either may have been
//! in force. The new group then has the second membership.
//!
//! Two foundings cannot both elect a leader. Each names *all* coordinators as members, so an election needs a majority of
//! them, and a coordinator belongs to one group at a time, under the Raft id that the founding names. An absent
//! coordinator gets a placeholder id, which it replaces when it joins. The promises ensure the rest: no coordinator
//! adopts an abandoned founding, and proposers converge on one that was accepted earlier.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::coordinator::{Founding, FoundingMember, Promise};
use plinth_types::{GroupId, ServiceRef};
use serde::{Deserialize, Serialize};

/// A coordinator's state in the ballots. It must be durable before any response that depends on it. The field names are
/// part of the stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Acceptor {
    /// The highest ballot promised.
    pub(crate) promised: u64,
    /// The last accepted founding, with its ballot.
    pub(crate) accepted: Option<(u64, Founding)>,
    /// The group that this coordinator belongs to.
    pub(crate) group: Option<GroupId>,
    /// True if `group` is lost, so that this coordinator never acts in it again.
    pub(crate) renounced: bool,
    /// The groups that are lost for good. Their votes are forgotten, so their foundings must be refused if an uninformed
    /// coordinator proposes them again.
    #[serde(default)]
    pub(crate) void: BTreeSet<GroupId>,
}

impl Acceptor {
    /// Returns the group, unless it was renounced.
    #[must_use]
    pub(crate) fn active_group(&self) -> Option<GroupId> {
        self.group.filter(|_| !self.renounced)
    }

    /// Renounces the given groups. Then promises the ballot, if it is the highest so far and no group is active.
    pub(crate) fn promise(&mut self, ballot: u64, renounce: &[GroupId], raft_id: u64) -> Promise {
        self.renounced |= self.group.is_some_and(|group| renounce.contains(&group));
        self.void.extend(renounce);
        self.accepted.take_if(|(_, founding)| self.void.contains(&founding.group));

        // Equal ballots of two proposers must not both be granted.
        let granted = ballot > self.promised && self.active_group().is_none();
        if granted {
            self.promised = ballot;
        }

        Promise {
            promised: self.promised,
            granted,
            accepted: self.accepted.clone(),
            group: self.active_group(),
            raft_id,
            void: self.void.clone(),
        }
    }

    /// Accepts a founding, unless a higher ballot was promised or its group is lost.
    pub(crate) fn accept(&mut self, ballot: u64, founding: Founding) -> bool {
        let is_void = self.void.contains(&founding.group);
        if ballot < self.promised || self.active_group().is_some() || is_void {
            return false;
        }
        self.promised = ballot;
        self.accepted = Some((ballot, founding));
        true
    }

    /// Adopts a founding that the required coordinators have accepted, unless a higher ballot was promised or its group is
    /// lost.
    pub(crate) fn choose(&mut self, ballot: u64, founding: &Founding) -> bool {
        if let Some(group) = self.active_group() {
            return group == founding.group;
        }
        if ballot < self.promised || self.void.contains(&founding.group) {
            return false;
        }

        self.promised = ballot;
        self.accepted = None;
        self.group = Some(founding.group);
        self.renounced = false;
        true
    }

    /// Returns the accepted founding of `group`, if it names this coordinator and no group is active. Once a peer is seen
    /// in that group, the founding is known to be chosen, and may be adopted despite any later promise.
    #[must_use]
    pub(crate) fn accepted_of(
        &self,
        group: GroupId,
        service: &ServiceRef,
        raft_id: u64,
    ) -> Option<&Founding> {
        let accepted = self.accepted.as_ref().map(|(_, founding)| founding);
        accepted.filter(|founding| {
            founding.group == group
                && self.active_group().is_none()
                && has_member(founding, service, raft_id)
        })
    }

    /// Enters a group without a ballot: as a joiner, or because its accepted founding is known to be chosen.
    pub(crate) fn join(&mut self, group: GroupId) {
        self.accepted = None;
        self.group = Some(group);
        self.renounced = false;
    }
}

/// The coordinators that must take part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quorum {
    /// Everyone: a cold start.
    All,
    /// A majority: a re-founding.
    Majority,
}

/// A proposed founding, and the coordinators that vote on it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct BallotPlan {
    /// The members of the new group, with their addresses.
    pub(crate) members: BTreeMap<ServiceRef, String>,
    /// The old members, if a membership change was in progress. They take part too.
    pub(crate) former: BTreeMap<ServiceRef, String>,
    /// The share of each membership that must take part.
    pub(crate) quorum: Quorum,
    /// The first of the consecutive Raft ids for absent members. It is random, so no coordinator has them.
    pub(crate) first_placeholder_id: u64,
    /// Groups that are lost for good.
    pub(crate) renounce: Vec<GroupId>,
    /// The founding. Its members are filled in from the promises.
    pub(crate) founding: Founding,
}

/// The result of a ballot's first phase.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Verdict {
    /// Ask the participants to accept this founding.
    Propose(Box<Founding>),
    /// A participant is in a group already.
    Founded(GroupId),
    /// Too few participants have promised.
    TooFew {
        /// The highest ballot seen, which the next one must exceed.
        highest: u64,
    },
}

impl BallotPlan {
    /// Returns true if a quorum of each membership takes part.
    #[must_use]
    pub(crate) fn has_quorum(&self, takes_part: impl Fn(&ServiceRef) -> bool) -> bool {
        let memberships = [&self.members, &self.former].into_iter().filter(|all| !all.is_empty());
        memberships.into_iter().all(|all| {
            let count = all.keys().filter(|service| takes_part(service)).count();
            match self.quorum {
                Quorum::All => count == all.len(),
                Quorum::Majority => count > all.len() / 2,
            }
        })
    }

    /// Returns the new and the former members, with their addresses.
    #[must_use]
    pub(crate) fn participants(&self) -> BTreeMap<ServiceRef, String> {
        let mut all = self.former.clone();
        all.extend(self.members.clone());
        all
    }

    /// Counts the promises, and chooses the founding to propose.
    #[must_use]
    pub(crate) fn tally(&self, promises: &BTreeMap<ServiceRef, Promise>) -> Verdict {
        let participants = self.participants();
        let promises = || promises.iter().filter(|(who, _)| participants.contains_key(*who));
        if let Some(group) = promises().find_map(|(_, promise)| promise.group) {
            return Verdict::Founded(group);
        }

        let granted: BTreeMap<&ServiceRef, &Promise> =
            promises().filter(|(_, promise)| promise.granted).collect();
        if !self.has_quorum(|service| granted.contains_key(service)) {
            let highest = promises().map(|(_, promise)| promise.promised).max().unwrap_or(0);
            return Verdict::TooFew { highest };
        }

        // A member that has promised keeps its Raft id. The others get placeholders.
        let members = self
            .members
            .iter()
            .zip(0..)
            .map(|((service, address), position)| FoundingMember {
                raft_id: granted
                    .get(service)
                    .map_or(self.first_placeholder_id.wrapping_add(position), |promise| {
                        promise.raft_id
                    }),
                service: service.clone(),
                address: address.clone(),
            })
            .collect();

        // An earlier founding may have been chosen, so the usable one with the highest ballot takes precedence.
        let is_void = |group| granted.values().any(|promise| promise.void.contains(group));
        let accepted = granted
            .values()
            .filter_map(|promise| promise.accepted.as_ref())
            .filter(|(_, founding)| !is_void(&founding.group))
            .filter(|(_, founding)| {
                let members = granted.iter().filter(|(who, _)| self.members.contains_key(**who));
                is_still_possible(founding, members.map(|(who, promise)| (*who, *promise)))
            })
            .max_by_key(|(ballot, _)| *ballot);
        Verdict::Propose(Box::new(match accepted {
            Some((_, founding)) => founding.clone(),
            None => Founding { members, ..self.founding.clone() },
        }))
    }
}

/// Returns true if a founding names this service with this Raft id.
#[must_use]
pub(crate) fn has_member(founding: &Founding, service: &ServiceRef, raft_id: u64) -> bool {
    founding.members.iter().any(|member| member.service == *service && member.raft_id == raft_id)
}

/// Returns true if every member that has promised still has the Raft id that the founding names. The loss of a disk
/// changes the id.
fn is_still_possible<'a>(
    founding: &Founding,
    granted: impl IntoIterator<Item = (&'a ServiceRef, &'a Promise)>,
) -> bool {
    granted.into_iter().all(|(who, promise)| has_member(founding, who, promise.raft_id))
}

/// Returns a ballot above `heard`. Its low 32 bits are random, to tell proposers apart.
#[must_use]
pub(crate) fn next_ballot(heard: u64, random: u64) -> u64 {
    (((heard >> 32) + 1) << 32) | (random & 0xffff_ffff)
}

#[cfg(test)]
mod tests;
