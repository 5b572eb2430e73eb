//! The voters' nodes that are cut off from some other voter, according to the leader's surveys.

use std::collections::BTreeSet;

use plinth_types::NodeId;

/// The results of the last two surveys of a term.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cuts {
    latest: BTreeSet<NodeId>,
    previous: BTreeSet<NodeId>,
}

impl Cuts {
    pub(crate) fn record(&mut self, nodes: BTreeSet<NodeId>) {
        self.previous = std::mem::replace(&mut self.latest, nodes);
    }

    /// Returns the nodes of the last survey. One survey can be wrong if a node has stopped or returned during it.
    pub(crate) const fn suspected(&self) -> &BTreeSet<NodeId> {
        &self.latest
    }

    /// Returns the nodes that both surveys have found.
    pub(crate) fn confirmed(&self) -> Vec<NodeId> {
        self.latest.intersection(&self.previous).cloned().collect()
    }
}
