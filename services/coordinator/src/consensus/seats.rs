//! Raft's voters and learners, with their service names and addresses.

use std::collections::BTreeSet;

use openraft::Membership;
use plinth_system_config::{Coordinator, Recorded};
use plinth_types::ServiceRef;

use crate::raft::{self, Member};
use crate::state::ClusterState;

/// A voter or learner of Raft.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Seat {
    /// Its identity.
    pub(crate) raft_id: u64,
    /// Which service.
    pub(crate) service: ServiceRef,
    /// `host:port`.
    pub(crate) address: String,
}

/// Raft's membership, as it is in effect at the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seats {
    /// The voters of each membership, the next one last: two in the joint phase.
    pub(crate) voters: Vec<Vec<Seat>>,
    /// Those who hear everything and vote for nothing.
    pub(crate) learners: Vec<Seat>,
}

impl Seat {
    fn new((raft_id, member): (u64, Member)) -> Option<Seat> {
        Some(Seat { raft_id, service: member.service?, address: member.address })
    }

    /// As the configuration names it.
    pub(crate) fn coordinator(&self) -> Coordinator {
        Coordinator {
            service: self.service.clone(),
            raft_id: self.raft_id,
            address: Some(self.address.clone()),
        }
    }
}

impl Seats {
    /// Raft's membership.
    #[must_use]
    pub(crate) fn of(membership: &Membership<u64, Member>) -> Seats {
        let seats = |members: Vec<(u64, Member)>| {
            let mut seats: Vec<Seat> = members.into_iter().filter_map(Seat::new).collect();
            seats.sort_by(|a, b| a.service.cmp(&b.service));
            seats
        };
        let learner = |id: u64| Some((id, membership.get_node(&id)?.clone()));
        Seats {
            voters: raft::voters(membership).into_iter().map(seats).collect(),
            learners: seats(membership.learner_ids().filter_map(learner).collect()),
        }
    }

    /// Everybody who votes, each service once: as the next membership has it, where two have it.
    #[must_use]
    pub(crate) fn all_voters(&self) -> Vec<Seat> {
        let mut all_voters: Vec<Seat> = Vec::new();
        for seat in self.voters.iter().rev().flatten() {
            if !all_voters.iter().any(|known| known.service == seat.service) {
                all_voters.push(seat.clone());
            }
        }
        all_voters.sort_by(|a, b| a.service.cmp(&b.service));
        all_voters
    }

    /// The members, where there is one membership: none in the joint phase.
    #[must_use]
    pub(crate) fn stable_voters(&self) -> Option<&[Seat]> {
        match self.voters.as_slice() {
            [only] if !only.is_empty() => Some(only),
            _ => None,
        }
    }

    /// The members that a configuration must name that is recorded now, and the next ones.
    #[must_use]
    pub(crate) fn coordinators_to_record(
        &self,
        state: &ClusterState,
    ) -> (Vec<Coordinator>, Vec<Coordinator>) {
        if let Some(Recorded { config, .. }) = &state.recorded
            && !config.next_coordinators.is_empty()
            && Some(config.group_id) == state.group
        {
            let named = config.memberships();
            if self.voters.iter().all(|voters| named.contains(&seat_names(voters))) {
                return (config.coordinators.clone(), config.next_coordinators.clone());
            }
        }
        (self.all_voters().iter().map(Seat::coordinator).collect(), Vec::new())
    }
}

/// The names of seats.
pub(crate) fn seat_names(seats: &[Seat]) -> BTreeSet<ServiceRef> {
    seats.iter().map(|seat| seat.service.clone()).collect()
}
