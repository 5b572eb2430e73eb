//! Works out the steps that remain to take a node out of the cluster, whether it is lost or being drained. No I/O.
//!
//! The steps follow from the cluster's current state, so a step disappears from the advice once it is done.

use plinth_api::coordinator::Nodes;
use plinth_api::diagnosis::{Finding, FindingKind};
use plinth_api::foreman::{NodeReport, WorkerState};
use plinth_api::nodes::ListedNode;
use plinth_system_config::{Coordinator, NodeState, NodeStateError};
use plinth_types::{NodeId, ServiceKind, ServiceRef};

use super::wording::are;

/// The smallest group of coordinators that survives a failure.
const TOLERANT_GROUP: usize = 3;

const NEW_NODE: &str = "start a new node";

/// The nodes and coordinators of a cluster, as the coordinators report them.
pub(super) struct Inventory<'a> {
    pub(super) nodes: &'a Nodes,
    /// The voting coordinators.
    pub(super) members: &'a [ServiceRef],
    /// The configuration's coordinators, with their addresses. Empty if the gateway has no configuration.
    pub(super) recorded: &'a [Coordinator],
}

impl Inventory<'_> {
    /// Selects one of the nodes that are `down`, and returns it with the steps that replace it.
    ///
    /// `drain_refusal` returns the reason why a node's drain would be refused now.
    pub(super) fn replace_one<'n>(
        &self,
        down: &'n [NodeId],
        drain_refusal: impl Fn(&NodeId) -> Option<NodeStateError>,
    ) -> Option<(&'n NodeId, Vec<String>)> {
        // One drain may wait for another, so a node that needs a command comes before one that needs only time.
        let needs_command =
            |node: &&NodeId| self.order(node).is_none() || self.member_on(node).is_some();
        let node = down.iter().find(needs_command).or(down.first())?;
        let order = self.order(node);
        let refusal = if order.is_none() { drain_refusal(node) } else { None };
        let needs_node =
            matches!(refusal, Some(NodeStateError::Needed { .. } | NodeStateError::NoOther { .. }));

        let mut steps = self.move_coordinator(node, needs_node);
        let is_node_started = self.member_on(node).is_some()
            && !self.is_halfway()
            && self.waiting_coordinator().is_none();
        if needs_node && !is_node_started {
            steps.push(NEW_NODE.to_owned());
        }
        if let Some(refusal) = refusal.filter(|_| !needs_node) {
            steps.push(format!("make a drain possible ({refusal})"));
        }
        match order {
            None => steps.push(format!("run `plinth nodes drain {node}`")),
            Some(order) => steps.extend(await_drain(order)),
        }
        Some((node, steps))
    }

    /// Returns true if a node can be replaced by starting it empty with `--join`, which gives coordinators virtual addresses.
    pub(super) fn can_rejoin_empty(&self, node: &NodeId) -> bool {
        let mut addresses = self.recorded.iter().filter_map(|it| it.address.as_deref());
        self.order(node).is_none() && addresses.any(|it| NodeId::of_virtual_address(it).is_some())
    }

    /// Returns the notices about drains, removed nodes that run, and a group of coordinators that is too small.
    pub(super) fn notices(&self, down: &[NodeId]) -> Vec<Finding> {
        let draining = self.nodes.ordered.iter().filter(|it| it.standing == NodeState::Draining);
        let drains = draining.map(|order| self.drain(order, down.contains(&order.node)));
        let removed = self.nodes.nodes.iter().filter_map(|it| self.removed_but_running(&it.node));
        drains.chain(removed).chain(self.few_coordinators()).collect()
    }

    fn removed_but_running(&self, node: &NodeId) -> Option<Finding> {
        if self.order(node)?.standing != NodeState::Removed {
            return None;
        }
        let cause = format!("{node} is running, although it was removed");
        let notice = Finding::new(FindingKind::RemovedNodeRunning, cause)
            .effect("it gets no copies or roles, even with a new disk")
            .action(format!(
                "stop {node}; to use it again instead, run `plinth nodes undrain {node}`"
            ));
        Some(notice.blaming([node]))
    }

    fn drain(&self, order: &ListedNode, is_down: bool) -> Finding {
        let node = &order.node;
        if order.drained {
            let action = format!(
                "run `plinth nodes remove {node}`; to use it again instead, run `plinth nodes undrain {node}`"
            );
            let notice = Finding::new(FindingKind::Drained, format!("{node} is drained"));
            return notice.blaming([node]).action(action);
        }
        let cause = format!("{node} is being drained; {} still on it", are(&order.remaining));
        let mut steps = self.move_coordinator(node, false);
        steps.extend(await_drain(order));
        // The finding about a node that is down has these steps already.
        let action = (!is_down && !steps.is_empty()).then(|| in_order(&steps));
        Finding { action, ..Finding::new(FindingKind::Draining, cause).blaming([node]) }
    }

    /// Returns a notice if the cluster keeps one copy of its data, although it has nodes for more.
    pub(super) fn single_copy(&self, replication: u32) -> Option<Finding> {
        let nodes = self.usable().filter(|it| it.kinds.contains(&ServiceKind::Storage)).count();
        (replication == 1 && nodes > 1).then(|| {
            let cause = format!("the cluster has {nodes} nodes but keeps one copy of its data");
            let action = if nodes < TOLERANT_GROUP {
                "start a third node"
            } else {
                "if this persists, run `plinth config set replication=3`"
            };
            let effect = "the loss of one disk loses data";
            Finding::new(FindingKind::SingleCopy, cause).effect(effect).action(action)
        })
    }

    fn few_coordinators(&self) -> Option<Finding> {
        let is_small = (1..TOLERANT_GROUP).contains(&self.members.len());
        (is_small && self.usable().count() >= TOLERANT_GROUP).then(|| {
            let cause = format!("{} the whole group of coordinators", are(self.members));
            Finding::new(FindingKind::FewCoordinators, cause)
                .effect("the loss of one coordinator can stop commits")
                .action(in_order(&self.add_coordinator(false)))
        })
    }

    /// Groups have an odd size, so an even one is halfway through the move of a coordinator.
    const fn is_halfway(&self) -> bool {
        self.members.len().is_multiple_of(2)
    }

    /// Returns the steps that move a node's coordinator elsewhere, which a drain never does.
    fn move_coordinator(&self, node: &NodeId, needs_node: bool) -> Vec<String> {
        let is_halfway = self.is_halfway();
        let waiting = self.waiting_coordinator().map(|(_, address)| address);
        let Some(member) = self.member_on(node) else {
            let is_addition_next = is_halfway && waiting.is_some();
            return if is_addition_next { self.add_coordinator(needs_node) } else { Vec::new() };
        };
        let mut steps = if is_halfway { Vec::new() } else { self.add_coordinator(needs_node) };
        // Two members cannot share an address, so a replacement that has taken over the old one joins second.
        let old = self.recorded.iter().find(|it| it.service == *member);
        let is_taken_over =
            waiting.is_some() && waiting == old.and_then(|it| it.address.as_deref());
        let position = if is_taken_over { 0 } else { steps.len() };
        steps.insert(position, format!("run `plinth members remove {member}`"));
        steps
    }

    /// Returns the steps that add a coordinator. With `needs_node`, the cluster also lacks a node for its other services.
    fn add_coordinator(&self, needs_node: bool) -> Vec<String> {
        if let Some((service, address)) = self.waiting_coordinator() {
            return vec![format!("run `plinth members add {service} {address}`")];
        }
        let has_spare = self.usable().any(|report| self.member_on(&report.node).is_none());
        let or_spare =
            if has_spare && !needs_node { ", or restart one that has no coordinator," } else { "" };
        vec![
            format!("{NEW_NODE}{or_spare} with `--coordinator HOST:PORT`"),
            "run `plinth members add coordinator-1@NODE HOST:PORT`".to_owned(),
        ]
    }

    /// Returns the name and address of a running coordinator whose node is in use and has no member.
    fn waiting_coordinator(&self) -> Option<(ServiceRef, &str)> {
        self.usable().filter(|report| self.member_on(&report.node).is_none()).find_map(|report| {
            let mut running = report.workers.iter().filter(|it| it.state == WorkerState::Up);
            let worker = running.find(|it| it.name.kind == ServiceKind::Coordinator)?;
            let address = worker.pid.as_ref()?.address.as_str();
            Some((ServiceRef::new(worker.name, report.node.clone()), address))
        })
    }

    /// Returns the nodes that report, and are neither drained nor removed.
    fn usable(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.nodes.iter().filter(move |report| self.order(&report.node).is_none())
    }

    fn order(&self, node: &NodeId) -> Option<&ListedNode> {
        self.nodes.ordered.iter().find(|order| order.node == *node)
    }

    fn member_on(&self, node: &NodeId) -> Option<&ServiceRef> {
        self.members.iter().find(|member| member.node == *node)
    }
}

/// Returns the step of waiting, unless the drain has moved everything that it can.
fn await_drain(order: &ListedNode) -> Option<String> {
    let is_moving = order.remaining.iter().any(|it| it.kind() != ServiceKind::Coordinator);
    is_moving.then(|| "wait for the drain, and add a node if it makes no progress".to_owned())
}

/// Formats steps as `a, then b`. Of a longer procedure it names only the next step, since the later ones depend on its result.
pub(super) fn in_order(steps: &[String]) -> String {
    match steps {
        [next, further @ ..] if further.len() > 1 => {
            format!("{next}; status then shows the next of {} further steps", further.len())
        }
        _ => steps.join(", then "),
    }
}

#[cfg(test)]
mod tests;
