//! The director's copy of the nodes' faults. It comes with the appointment, and [`crate::watchdog`] returns it to the
//! coordinators. The rules are in [`plinth_api::node_faults`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plinth_api::director::FaultyNode;
use plinth_api::foreman::NodeReport;
use plinth_api::node_faults::{NodeFaults, TestResult};
use plinth_api::resources::NodeResources;
use plinth_api::shortcomings::Shortcoming;
use plinth_types::{NodeId, ServiceKind};
use tokio::time::Instant;

use super::registry::Registry;

/// Returns how much a node waits for a processor, if that is far more than any other node does. Such a node may well pass a
/// single request, and still fail under the load of commits.
pub(crate) fn starvation(nodes: &Registry, node: &NodeId) -> Option<u32> {
    let wait = |report: &NodeReport| report.resources.map(|it| it.cpu_wait_percent);
    let own = wait(nodes.node(node)?)?;
    let others = nodes.nodes().filter(|report| report.node != *node).filter_map(wait).max()?;
    (own >= NodeResources::STARVED_PERCENT.max(2 * others)).then_some(own)
}

/// Returns the reason to exclude a node that is short of processor time.
pub(crate) fn starved(percent: u32) -> String {
    format!("it waits for a processor {percent}% of the time")
}

/// Returns the reason to exclude a node whose log was slow to sync.
///
/// The syncs of a starved node only seem slow. Its report shows the shortage some seconds late, so the reason never blames the disk.
pub(crate) fn slow_sync(nodes: &Registry, node: &NodeId, ms: u64) -> String {
    starvation(nodes, node).map_or_else(|| format!("its log took {ms} ms to sync"), starved)
}

/// Returns the reason to exclude a node that keeps pausing.
pub(crate) fn paused(nodes: &Registry, node: &NodeId, ms: u64) -> String {
    let unexplained = || format!("it responds slowly (its pauses add {ms} ms to a request)");
    starvation(nodes, node).map_or_else(unexplained, starved)
}

/// Returns the nodes that could run a log of the next epoch.
pub(crate) fn running(nodes: &Registry) -> BTreeSet<&NodeId> {
    let has_logs =
        |report: &&NodeReport| !report.stopping && report.kinds.contains(&ServiceKind::Log);
    nodes.nodes().filter(has_logs).map(|report| &report.node).collect()
}

/// Owns the faults that this epoch and earlier ones had with nodes. A clone refers to the same faults.
#[derive(Clone)]
pub(crate) struct NodeHealth {
    origin: Instant,
    faults: Arc<Mutex<NodeFaults>>,
}

impl NodeHealth {
    pub(crate) fn new() -> NodeHealth {
        NodeHealth { origin: Instant::now(), faults: Arc::default() }
    }

    pub(crate) fn inherit(&self, nodes: &[FaultyNode]) {
        *self.faults.lock() = NodeFaults::inherit(nodes, self.origin.elapsed());
    }

    pub(crate) fn hand_over(&self) -> Vec<FaultyNode> {
        self.faults.lock().hand_over(self.origin.elapsed())
    }

    /// Records a fault that may not be the node's, and excludes the node if it is not the first.
    pub(crate) fn warn(&self, node: &NodeId, reason: String) {
        self.faults.lock().warn(node, reason, self.origin.elapsed());
    }

    pub(crate) fn exclude(&self, node: &NodeId, reason: String) {
        tracing::warn!(%node, reason, "the node is excluded");
        self.faults.lock().exclude(node, reason, self.origin.elapsed());
    }

    /// Excludes a node for a lasting condition, unless it is excluded already. Returns true if it was not.
    ///
    /// The latest faults decide which nodes are avoided. If a condition counted each time that it is seen, two slow nodes would
    /// keep changing places.
    pub(crate) fn exclude_once(&self, node: &NodeId, reason: String) -> bool {
        let is_new = !self.excluded().contains(node);
        if is_new {
            self.exclude(node, reason);
        }
        is_new
    }

    /// Records that an excluded node has ended another epoch, which lengthens its probation.
    pub(crate) fn exclude_again(&self, node: &NodeId) {
        self.faults.lock().exclude_again(node, self.origin.elapsed());
    }

    /// Keeps an excluded node out for at least this long, unless it goes down.
    pub(crate) fn hold(&self, node: &NodeId, time: Duration) {
        self.faults.lock().hold(node, self.origin.elapsed() + time);
    }

    pub(crate) fn readmit(&self, node: &NodeId) {
        self.faults.lock().readmit(node, self.origin.elapsed());
    }

    pub(crate) fn probation(&self, node: &NodeId) -> Duration {
        self.faults.lock().probation(node)
    }

    /// Records that the fault for which a node has just been warned or excluded was a timeout.
    pub(crate) fn count_timeout(&self, node: &NodeId) {
        self.faults.lock().count_timeout(node);
    }

    /// Records that these nodes, which have just been excluded, have missed the same time limit. Several nodes at once show
    /// slow machines, and the timeouts grow before they end an epoch. One alone is only left out.
    pub(crate) fn count_common_timeout(&self, late: &BTreeSet<NodeId>) {
        if late.len() > 1 {
            late.iter().for_each(|node| self.count_timeout(node));
        }
    }

    /// Records that these nodes' heartbeats keep nearly missing their timeout. That counts as false alarms of two nodes, which
    /// double the timeouts once, here and at the coordinators. No node is excluded.
    pub(crate) fn count_late_heartbeats(&self, slow: &BTreeSet<NodeId>) {
        let now = self.origin.elapsed();
        let mut faults = self.faults.lock();
        let known = faults.hand_over(now);
        let mut counted = known.iter().filter(|fault| fault.timeouts > 0).count();

        for node in slow {
            if counted >= 2 {
                break;
            }
            match known.iter().find(|fault| fault.node == *node) {
                Some(fault) if fault.timeouts > 0 => continue,
                Some(_) => {}
                None => faults.warn(node, "its heartbeats were late".to_owned(), now),
            }
            tracing::info!(%node, "heartbeats of several nodes are late, so the timeouts grow");
            faults.count_timeout(node);
            counted += 1;
        }
        faults.renew_timeouts(now);
    }

    /// Returns a configured timeout, lengthened after false alarms.
    pub(super) fn timeout_ms(&self, configured_ms: u64, nodes: &Registry) -> u64 {
        self.faults.lock().timeout_ms(configured_ms, nodes.nodes().count(), self.origin.elapsed())
    }

    /// Keeps the timeouts long, because the configured ones would just have ended the epoch.
    pub(crate) fn renew_timeouts(&self) {
        self.faults.lock().renew_timeouts(self.origin.elapsed());
    }

    pub(crate) fn forget(&self, node: &NodeId) {
        self.faults.lock().forget(node);
    }

    /// Records the result of a test. Returns true if the node is readmitted.
    pub(crate) fn tested(&self, node: &NodeId, result: TestResult) -> bool {
        self.faults.lock().tested(node, result, self.origin.elapsed())
    }

    /// Returns the nodes on probation, to which no log is moved.
    pub(crate) fn excluded(&self) -> BTreeSet<NodeId> {
        self.faults.lock().excluded().cloned().collect()
    }

    /// Returns the excluded nodes that fail their tests. They get no new storage either.
    pub(crate) fn impaired(&self) -> BTreeSet<NodeId> {
        self.faults.lock().impaired().cloned().collect()
    }

    /// Returns the nodes that a recovery neither uses nor waits for, unless it needs them: the excluded nodes that do not
    /// report, and as many of the others as the commit path can do without.
    pub(crate) fn avoided(&self, nodes: &Registry) -> BTreeSet<NodeId> {
        let faults = self.faults.lock();
        let mut avoided = faults.avoided(&running(nodes));
        avoided.extend(faults.excluded().filter(|node| nodes.node(node).is_none()).cloned());
        avoided
    }

    /// Describes the notable exclusions, for the status. A node that does not report has a finding of its own.
    pub(crate) fn shortcomings(&self, nodes: &Registry) -> Vec<Shortcoming> {
        let avoided = self.avoided(nodes);
        let faults = self.faults.lock();
        let running = faults.describe(&avoided).into_iter().filter(|it| nodes.node(it.0).is_some());
        running.map(|(_, shortcoming)| shortcoming).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::node;

    #[test]
    fn timeouts_grow_only_if_several_nodes_are_late_at_once() {
        let names = ["node-1", "node-2", "node-3"];
        let nodes = Registry::new(names.iter().map(|name| node(name, name, &[])).collect());
        let timeout_after = |count: usize| {
            let health = NodeHealth::new();
            let late: BTreeSet<NodeId> =
                names[..count].iter().map(|name| name.parse().unwrap()).collect();
            for node in &late {
                health.exclude(node, "its foreman did not respond".to_owned());
            }

            health.count_common_timeout(&late);
            health.timeout_ms(400, &nodes)
        };
        assert_eq!([1, 2, 3].map(timeout_after), [400, 800, 1_600]);
    }

    #[test]
    fn a_node_is_starved_only_if_the_others_are_not() {
        let first_of = |waits: [u32; 2]| {
            let reports = ["node-1", "node-2"].into_iter().zip(waits).map(|(name, wait)| {
                let resources = NodeResources { cpu_wait_percent: wait, ..Default::default() };
                NodeReport { resources: Some(resources), ..node(name, name, &[]) }
            });
            starvation(&Registry::new(reports.collect()), &"node-1".parse().unwrap())
        };
        assert_eq!([[90, 10], [90, 60], [40, 0]].map(first_of), [Some(90), None, None]);
    }
}
