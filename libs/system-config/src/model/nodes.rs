//! The state that an administrator has ordered for each node.

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::{NodeId, ServiceRef};

use crate::{NodeEntry, NodeState, SystemConfig};

impl NodeState {
    /// Whether nothing is ordered. Left out of what is written then, so that a release that knows no
    /// orders reads the same.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        *self == NodeState::InUse
    }

    /// The word for it, as it stands in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            NodeState::InUse => "in_use",
            NodeState::Draining => "draining",
            NodeState::Removed => "removed",
        }
    }
}

impl NodeEntry {
    /// Notes a node as it reports. What was ordered about it stays.
    pub fn note(nodes: &mut BTreeMap<NodeId, NodeEntry>, node: &NodeId, seen: NodeEntry) {
        let standing = nodes.get(node).map(|known| known.standing).unwrap_or_default();
        nodes.insert(node.clone(), NodeEntry { standing, ..seen });
    }
}

impl<S> SystemConfig<S> {
    /// What was ordered about a node. One that is not known is in use.
    #[must_use]
    pub fn node_state(&self, node: &NodeId) -> NodeState {
        self.nodes.get(node).map(|entry| entry.standing).unwrap_or_default()
    }
}

impl SystemConfig<ServiceRef> {
    /// What the configuration names on a node, each once: coordinators and services of the layout.
    #[must_use]
    pub fn remaining_on(&self, node: &NodeId) -> Vec<ServiceRef> {
        let coordinators = self.every_coordinator().map(|coordinator| &coordinator.service);
        let layout = self.layout.services().map(|(_, service)| service);
        let named: BTreeSet<&ServiceRef> =
            coordinators.chain(layout).filter(|service| service.node == *node).collect();
        named.into_iter().cloned().collect()
    }
}
