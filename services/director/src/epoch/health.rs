//! The director's knowledge of the nodes' health.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use plinth_api::director::FaultyNode;
use plinth_types::{NodeId, ServiceKind};
use tokio::time::Instant;

use super::faulty_nodes::FaultyNodes;
use super::registry::Registry;

/// Owns the faults that this epoch and earlier ones had with nodes. A clone refers to the same faults.
#[derive(Clone, Default)]
pub(crate) struct NodeHealth(Arc<Mutex<FaultyNodes>>);

impl NodeHealth {
    fn lock(&self) -> MutexGuard<'_, FaultyNodes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn inherit(&self, nodes: &[FaultyNode], at: Instant) {
        *self.lock() = FaultyNodes::inherit(nodes, at);
    }

    pub(crate) fn hand_over(&self) -> Vec<FaultyNode> {
        self.lock().hand_over(Instant::now())
    }

    /// Records that a node did not respond, and excludes it if that is not its first fault.
    pub(crate) fn warn(&self, node: &NodeId, reason: String) {
        self.lock().warn(node, reason, Instant::now());
    }

    pub(crate) fn exclude(&self, node: &NodeId, reason: String) {
        self.lock().exclude(node, reason, Instant::now());
    }

    /// Records the result of a test.
    pub(crate) fn tested(&self, node: &NodeId, result: Result<(), String>) {
        self.lock().tested(node, result, Instant::now());
    }

    /// Returns the excluded nodes that are to be tested now.
    pub(crate) fn due(&self) -> Vec<NodeId> {
        self.lock().due(Instant::now())
    }

    /// Returns the nodes that must get no new role until they have passed a test.
    pub(crate) fn excluded(&self) -> BTreeSet<NodeId> {
        self.lock().excluded().map(|(node, _)| node.clone()).collect()
    }

    /// Returns the excluded nodes that the commit path can do without, among those that can run a log and are not stopping.
    pub(crate) fn avoided(&self, nodes: &Registry) -> BTreeSet<NodeId> {
        let running =
            nodes.nodes().filter(|it| !it.stopping && it.kinds.contains(&ServiceKind::Log));
        self.lock().avoided(&running.map(|report| &report.node).collect())
    }

    /// Describes each exclusion, for the status.
    pub(crate) fn descriptions(&self) -> Vec<String> {
        let nodes = self.lock();
        let descriptions = nodes.excluded().map(|(node, reason)| {
            format!("commits avoid {node} until it passes a test, because {reason}")
        });
        descriptions.collect()
    }
}
