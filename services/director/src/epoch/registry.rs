//! The coordinators' registry of nodes, as the director asks it: where is this worker, and is there
//! any use in waiting for it?

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::foreman::{NodeReport, Worker, WorkerState};
use plinth_api::handover::nodes_to_vacate;
use plinth_system_config::Recorded;
use plinth_types::{NodeId, Pid, ServiceKind, ServiceRef, StoreId, Zone};

/// The nodes that have reported lately, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Registry {
    nodes: BTreeMap<NodeId, NodeReport>,
    /// The last reports of the nodes that no longer report.
    expired: BTreeMap<NodeId, NodeReport>,
    /// The workers of those nodes that have just responded.
    orphans: Vec<Orphan>,
}

/// A log or storage whose foreman no longer reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Orphan {
    pub(super) service: ServiceRef,
    pub(super) store: StoreId,
    pub(super) pid: Pid,
}

/// Where a durable worker is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WorkerStatus<'a> {
    /// It runs.
    Up(&'a Pid),
    /// It does not run yet; its foreman may still bring it.
    Coming,
    /// Its foreman says that it does not run, or that its directory is gone.
    Lost(String),
    /// Neither its node has reported lately, nor has the worker responded. It may still run: workers outlive their foreman.
    Unknown,
}

impl Registry {
    pub(crate) fn new(reports: Vec<NodeReport>) -> Registry {
        let nodes = reports.into_iter().map(|node| (node.node.clone(), node)).collect();
        Registry { nodes, ..Registry::default() }
    }

    /// Returns a registry in which no node reports yet.
    pub(crate) fn of_expired(reports: &[NodeReport]) -> Registry {
        let expired = reports.iter().map(|node| (node.node.clone(), node.clone())).collect();
        Registry { expired, ..Registry::default() }
    }

    /// Returns the registry with the coordinators' current reports. Those of all other nodes have expired.
    pub(crate) fn with_reports(&self, reports: Vec<NodeReport>) -> Registry {
        let nodes = Registry::new(reports).nodes;
        let known = self.expired.iter().chain(&self.nodes);
        let expired = known.filter(|(node, _)| !nodes.contains_key(*node));
        let expired = expired.map(|(node, report)| (node.clone(), report.clone())).collect();
        Registry { nodes, expired, orphans: Vec::new() }.adopt(self.orphans.clone())
    }

    /// Returns the registry with the orphans that have just responded.
    pub(super) fn with_orphans(&self, orphans: Vec<Orphan>) -> Registry {
        self.clone().adopt(orphans)
    }

    /// A foreman that reports again speaks for its workers.
    fn adopt(mut self, mut orphans: Vec<Orphan>) -> Registry {
        orphans.retain(|orphan| self.expired.contains_key(&orphan.service.node));
        self.orphans = orphans;
        self
    }

    /// Returns the logs and storages that were running according to the expired reports.
    pub(super) fn possible_orphans(&self) -> Vec<Orphan> {
        let mut orphans = Vec::new();
        for report in self.expired.values() {
            for worker in &report.workers {
                if let (ServiceKind::Log | ServiceKind::Storage, Some(store), Some(pid)) =
                    (worker.name.kind, worker.store, worker.pid.clone())
                {
                    let service = ServiceRef::new(worker.name, report.node.clone());
                    orphans.push(Orphan { service, store, pid });
                }
            }
        }
        orphans
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.values()
    }

    /// Returns the last reports of the nodes that no longer report.
    pub(crate) fn expired(&self) -> impl Iterator<Item = &NodeReport> {
        self.expired.values()
    }

    pub(crate) fn node(&self, node: &NodeId) -> Option<&NodeReport> {
        self.nodes.get(node)
    }

    /// What a node fails together with. One that nobody knows is its own zone.
    pub(crate) fn zone(&self, node: &NodeId) -> Zone {
        let report = self.node(node).or_else(|| self.expired.get(node));
        report.map_or_else(|| Zone::of_node(node), |report| report.zone.clone())
    }

    /// Returns true if a node reports less than twice its reserve of free space.
    pub(crate) fn is_nearly_full(&self, node: &NodeId) -> bool {
        let disk = self.node(node).and_then(|report| report.resources?.disk);
        disk.is_some_and(|disk| disk.free_bytes < 2 * disk.reserve())
    }

    /// Whether the node has reported, and all that it may bring is there.
    pub(crate) fn is_settled(&self, node: &NodeId) -> bool {
        self.node(node).is_some_and(|report| report.settled)
    }

    /// Returns the stopping nodes if the others can take over their roles, and otherwise none.
    pub(crate) fn vacated(&self, recorded: &Recorded) -> BTreeSet<NodeId> {
        nodes_to_vacate(&recorded.config, &self.nodes().collect::<Vec<_>>()).unwrap_or_default()
    }

    fn worker(&self, service: &ServiceRef) -> Option<&Worker> {
        self.node(&service.node)?.workers.iter().find(|worker| worker.name == service.name)
    }

    /// The process that has this name, whatever its directory.
    pub(crate) fn named(&self, service: &ServiceRef) -> Option<&Pid> {
        self.worker(service)?.pid.as_ref()
    }

    /// Where the worker with this name *and* this directory is. Another directory under the same
    /// name is another, empty worker.
    pub(crate) fn find(&self, service: &ServiceRef, store: StoreId) -> WorkerStatus<'_> {
        let Some(node) = self.node(&service.node) else {
            let orphan = self.orphans.iter().find(|it| it.service == *service && it.store == store);
            return orphan.map_or(WorkerStatus::Unknown, |orphan| WorkerStatus::Up(&orphan.pid));
        };

        match self.worker(service) {
            Some(Worker { store: Some(other), .. }) if *other != store => {
                WorkerStatus::Lost(format!("another directory, {other}, has its name"))
            }
            Some(Worker { state: WorkerState::Up, pid: Some(pid), store: Some(_), .. }) => {
                WorkerStatus::Up(pid)
            }
            Some(Worker { state: WorkerState::Down, .. }) if node.settled => {
                WorkerStatus::Lost("it does not run".to_owned())
            }
            None if node.settled => WorkerStatus::Lost("its node has no such worker".to_owned()),
            Some(_) | None => WorkerStatus::Coming,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{node, pid, service, worker};

    const STORE: StoreId = StoreId(1);

    fn find(workers: Vec<Worker>, settled: bool) -> String {
        let registry =
            Registry::new(vec![NodeReport { workers, settled, ..node("node-1", "a", &[]) }]);
        match registry.find(&service("log-1@node-1"), STORE) {
            WorkerStatus::Up(pid) => format!("up {}", pid.incarnation.0),
            WorkerStatus::Coming => "coming".to_owned(),
            WorkerStatus::Lost(reason) => format!("lost: {reason}"),
            WorkerStatus::Unknown => "unknown".to_owned(),
        }
    }

    #[test]
    fn a_worker_of_a_silent_foreman_is_up_only_while_it_responds() {
        let (log, process) = (service("log-1@node-1"), pid("node-1", 7));
        let workers = vec![worker("log-1", Some(STORE), Some(process.clone()))];
        let report = NodeReport { workers, ..node("node-1", "a", &[]) };

        let silent = Registry::new(vec![report.clone()]).with_reports(Vec::new());
        assert_eq!(silent.find(&log, STORE), WorkerStatus::Unknown);
        assert_eq!(silent.zone(&log.node), report.zone);

        let confirmed = silent.with_orphans(silent.possible_orphans()).with_reports(Vec::new());
        assert_eq!(confirmed.find(&log, STORE), WorkerStatus::Up(&process));
        assert_eq!(confirmed.find(&log, StoreId(2)), WorkerStatus::Unknown);
        assert_eq!(confirmed.with_reports(vec![report.clone()]), Registry::new(vec![report]));
    }

    #[test]
    fn a_worker_is_its_name_and_its_directory() {
        let up = worker("log-1", Some(STORE), Some(pid("node-1", 7)));
        let down = worker("log-1", Some(STORE), None);
        let wiped = worker("log-1", Some(StoreId(2)), Some(pid("node-1", 7)));
        for settled in [true, false] {
            assert_eq!(find(vec![up.clone()], settled), "up 7");
            assert!(find(vec![wiped.clone()], settled).starts_with("lost: another directory"));
        }
        assert_eq!(find(vec![down.clone()], true), "lost: it does not run");
        assert_eq!(find(vec![down], false), "coming");
        assert_eq!(find(vec![], true), "lost: its node has no such worker");
        assert_eq!(find(vec![], false), "coming");
        let elsewhere = Registry::new(vec![node("node-2", "a", &[])]);
        assert_eq!(elsewhere.find(&service("log-1@node-1"), STORE), WorkerStatus::Unknown);
    }
}
