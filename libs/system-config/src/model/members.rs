//! The coordinators that a configuration names.

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::ServiceRef;

use crate::{Coordinator, SystemConfig};

/// The names of coordinators, in their order.
#[must_use]
pub fn names_of(members: &[Coordinator]) -> BTreeSet<ServiceRef> {
    members.iter().map(|member| member.service.clone()).collect()
}

impl<S> SystemConfig<S> {
    /// Every coordinator that it names. During a change of the membership one that stays comes twice.
    pub fn every_coordinator(&self) -> impl Iterator<Item = &Coordinator> {
        self.coordinators.iter().chain(&self.next_coordinators)
    }

    /// The memberships that Raft may have: one, or two during a change, the next one last.
    #[must_use]
    pub fn memberships(&self) -> Vec<BTreeSet<ServiceRef>> {
        let sets = [&self.coordinators, &self.next_coordinators];
        sets.into_iter().filter(|set| !set.is_empty()).map(|set| names_of(set)).collect()
    }

    /// Where coordinators answer, each once. Where the next members say another address than those of
    /// before, theirs is the newer one.
    #[must_use]
    pub fn coordinator_addresses(&self) -> BTreeMap<ServiceRef, String> {
        self.every_coordinator()
            .filter_map(|member| Some((member.service.clone(), member.address.clone()?)))
            .collect()
    }
}
