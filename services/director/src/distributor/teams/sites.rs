//! Facts about the nodes: their zones, their workers, and whether they can take a new one.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::foreman::{NodeReport, Worker, WorkerState};
use plinth_api::storage::Status;
use plinth_system_config::{NodeEntry, Recorded, StorageTeam};
use plinth_types::{Incarnation, NodeId, Pid, ServiceKind, ServiceName, ServiceRef, StoreId, Zone};

use crate::epoch::registry::Registry;

/// The nodes at one moment, as places for storages and other workers.
pub(crate) struct Sites<'a> {
    pub(crate) recorded: &'a Recorded,
    /// The reports of the nodes' foremen.
    pub(crate) registry: &'a Registry,
    /// The storages that have just responded, whether or not the layout names them.
    pub(crate) statuses: &'a BTreeMap<StoreId, Status>,
    /// Nodes whose foremen must not be asked for a worker now.
    pub(crate) unable: &'a BTreeSet<NodeId>,
    /// Nodes on probation, to which no service of an epoch is moved.
    pub(crate) excluded: &'a BTreeSet<NodeId>,
    /// Nodes on which a copy has recently been given up.
    pub(crate) unfit: &'a BTreeSet<NodeId>,
    /// Logs that are running, but that no epoch can use again.
    pub(crate) damaged: &'a BTreeSet<Incarnation>,
}

impl Sites<'_> {
    pub(super) fn zone(&self, node: &NodeId) -> Zone {
        match (self.registry.node(node), self.recorded.config.nodes.get(node)) {
            (Some(report), _) => report.zone.clone(),
            (None, Some(entry)) => entry.zone.clone(),
            (None, None) => Zone::of_node(node),
        }
    }

    /// Counts the given nodes in each zone. A node counts as often as it occurs.
    pub(super) fn count_by_zone<'n>(
        &self,
        nodes: impl IntoIterator<Item = &'n NodeId>,
    ) -> BTreeMap<Zone, usize> {
        let mut zones = BTreeMap::new();
        for node in nodes {
            *zones.entry(self.zone(node)).or_default() += 1;
        }
        zones
    }

    /// Returns true if a node is neither draining nor removed.
    pub(super) fn is_usable(&self, node: &NodeId) -> bool {
        self.recorded.config.node_state(node).is_in_use()
    }

    /// Returns the reports of the usable nodes.
    pub(super) fn usable(&self) -> impl Iterator<Item = &NodeReport> {
        self.registry.nodes().filter(|report| self.is_usable(&report.node))
    }

    /// Returns the nodes that have a blank storage or can create one.
    pub(super) fn for_storages(&self) -> impl Iterator<Item = &NodeId> {
        let can_create = |report: &NodeReport| {
            report.settled
                && report.kinds.contains(&ServiceKind::Storage)
                && !self.unable.contains(&report.node)
        };

        // A blank storage is no reason to try an unfit node again: the previous one was blank too.
        self.usable()
            .filter(|report| !self.unfit.contains(&report.node))
            .filter(move |report| can_create(report) || self.blank_storage(&report.node).is_some())
            .map(|report| &report.node)
    }

    /// Returns the storages that are running on a node.
    pub(super) fn storages_on(
        &self,
        node: &NodeId,
    ) -> impl Iterator<Item = (StoreId, ServiceName)> {
        let workers = self.registry.node(node).into_iter().flat_map(|report| &report.workers);
        workers
            .filter(|worker| worker.name.kind == ServiceKind::Storage)
            .filter(|worker| worker.state == WorkerState::Up)
            .filter_map(|worker| Some((worker.store?, worker.name)))
    }

    /// Returns a running storage that has never had data, and whose directory and name the layout does not use. The name
    /// of a member whose disk was wiped stands for the old directory until that member has left.
    pub(super) fn blank_storage(&self, node: &NodeId) -> Option<(StoreId, ServiceRef)> {
        let (layout, named) = (&self.recorded.config.layout, self.named_storages());
        self.storages_on(node)
            .map(|(store, name)| (store, ServiceRef::new(name, node.clone())))
            .filter(|(store, service)| !layout.names_store(*store) && !named.contains(service))
            .find(|(store, _)| self.statuses.get(store).is_some_and(|it| it.tags.is_empty()))
    }

    /// Returns the name for a new storage on a node.
    pub(super) fn new_storage(&self, node: &NodeId) -> Option<ServiceRef> {
        free_name(self.registry.node(node)?, ServiceKind::Storage, &self.named_storages())
    }

    fn named_storages(&self) -> BTreeSet<ServiceRef> {
        let storages = self.recorded.current_teams().flat_map(StorageTeam::everybody);
        storages.map(|(_, service)| service.clone()).collect()
    }

    /// Returns a worker's process, if the next epoch could use it.
    pub(super) fn usable_process(&self, worker: &Worker) -> Option<Pid> {
        let pid = worker.pid.as_ref().filter(|_| worker.state == WorkerState::Up);
        pid.filter(|pid| !self.damaged.contains(&pid.incarnation)).cloned()
    }

    /// Returns the configuration's entry for each node that reports.
    pub(crate) fn entries(&self) -> BTreeMap<NodeId, NodeEntry> {
        self.registry.nodes().map(|report| (report.node.clone(), report.entry())).collect()
    }
}

/// Returns the lowest name of a kind that is neither a worker's on the node nor in `named`.
pub(super) fn free_name(
    report: &NodeReport,
    kind: ServiceKind,
    named: &BTreeSet<ServiceRef>,
) -> Option<ServiceRef> {
    (1..=u32::MAX)
        .map(|number| ServiceName::new(kind, number))
        .filter(|name| report.workers.iter().all(|worker| worker.name != *name))
        .map(|name| ServiceRef::new(name, report.node.clone()))
        .find(|service| !named.contains(service))
}
