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
    pub(crate) raft_id: u64,
    pub(crate) service: ServiceRef,
    /// `host:port`.
    pub(crate) address: String,
}

/// Raft's effective membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seats {
    /// The voters of each membership. The joint phase has two memberships, with the new one last.
    pub(crate) voters: Vec<Vec<Seat>>,
    /// The members that receive the log but do not vote.
    pub(crate) learners: Vec<Seat>,
}

impl Seat {
    fn new((raft_id, member): (u64, Member)) -> Option<Seat> {
        Some(Seat { raft_id, service: member.service?, address: member.address })
    }

    /// Returns the seat in the configuration's format.
    pub(crate) fn coordinator(&self) -> Coordinator {
        Coordinator {
            service: self.service.clone(),
            raft_id: self.raft_id,
            address: Some(self.address.clone()),
        }
    }
}

impl Seats {
    /// Converts openraft's membership, and orders each list by name.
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
            learners: seats(membership.non_write_voter_ids().filter_map(learner).collect()),
        }
    }

    /// Returns each voting service once. For a service in both memberships, the new seat counts.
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

    /// Returns the services whose Raft id the joint phase is replacing.
    #[must_use]
    pub(crate) fn rejoining(&self) -> Vec<ServiceRef> {
        let [old, new] = self.voters.as_slice() else { return Vec::new() };
        let is_replaced = |seat: &&Seat| {
            new.iter().any(|next| next.service == seat.service && next.raft_id != seat.raft_id)
        };
        old.iter().filter(is_replaced).map(|seat| seat.service.clone()).collect()
    }

    /// Returns the voters, or `None` in the joint phase and before Raft is initialized.
    #[must_use]
    pub(crate) fn stable_voters(&self) -> Option<&[Seat]> {
        match self.voters.as_slice() {
            [only] if !only.is_empty() => Some(only),
            _ => None,
        }
    }

    /// Returns the current and the next coordinators that a new configuration must name.
    #[must_use]
    pub(crate) fn coordinators_to_record(
        &self,
        state: &ClusterState,
    ) -> (Vec<Coordinator>, Vec<Coordinator>) {
        // A change in progress keeps both memberships until the driver completes it.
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

pub(crate) fn seat_names(seats: &[Seat]) -> BTreeSet<ServiceRef> {
    seats.iter().map(|seat| seat.service.clone()).collect()
}
