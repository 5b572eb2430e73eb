//! Computes how many failures the cluster still tolerates, from the configuration and the nodes' reports.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat_n;
use std::time::Duration;

use plinth_api::coordinator::ClusterHealth;
use plinth_api::diagnosis::{Census, spare_nodes};
use plinth_api::foreman::{NodeReport, WorkerState};
use plinth_system_config::{Layout, NodeEntry, SystemConfig};
use plinth_types::{NodeId, ServiceKind, ServiceRef, StoreId};

/// The facts from which the cluster's health is computed.
pub(crate) struct HealthInputs<'a> {
    /// The nodes that have reported lately.
    pub(crate) nodes: &'a [NodeReport],
    /// The voting coordinators.
    pub(crate) voters: &'a [ServiceRef],
    /// The voters that have lost their disk, and do not count towards a majority until their rejoin is complete.
    pub(crate) rejoining: &'a [ServiceRef],
    /// The voters that do not respond to the leader, whatever their foremen report.
    pub(crate) silent: &'a [ServiceRef],
    /// True if Raft hears from a majority. The reports may show fewer, because a coordinator outlives a foreman that hangs.
    pub(crate) has_majority: bool,
    /// The recorded configuration.
    pub(crate) config: Option<&'a SystemConfig<ServiceRef>>,
    /// Whether commits are accepted, and if not, why.
    pub(crate) ready: Result<(), String>,
    /// The time since an epoch was last ready, unless one is ready.
    pub(crate) recovering: Option<Duration>,
    /// False while this coordinator has just started and may not have heard from every node.
    pub(crate) is_settled: bool,
}

/// Interchangeable services, of which a minimum must be running.
struct ReplicaSet {
    /// The name to use in a reason, such as "coordinators".
    name: String,
    /// The minimum number of running services.
    needed: usize,
    /// The number of running services on each node.
    living: BTreeMap<NodeId, usize>,
}

impl ReplicaSet {
    /// Returns the number of nodes that may fail in the worst case, or `None` if too few services are running already.
    fn spare(&self) -> Option<u32> {
        let services = self.living.iter().flat_map(|(node, count)| repeat_n(node, *count));
        spare_nodes(services, self.needed)
    }
}

impl HealthInputs<'_> {
    fn reports(&self, node: &NodeId) -> bool {
        self.nodes.iter().any(|report| report.node == *node)
    }

    fn census(&self, config: &SystemConfig<ServiceRef>) -> Census {
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let is_up = |service: &ServiceRef, store| !self.is_settled || self.is_up(service, store);
        let reporting = self.nodes.iter().map(|report| &report.node);
        let nodes: BTreeSet<&NodeId> = expected_nodes(config).chain(reporting).collect();
        let down = nodes.iter().filter(|node| self.is_settled && !self.reports(node));

        let layout = &config.layout;
        let logs = layout.logs.iter().map(|log| (&log.service, Some(log.store)));
        let members = layout.storage_teams.iter().flat_map(|team| &team.members);
        let stopped: BTreeSet<&ServiceRef> = (self.voters.iter().map(|voter| (voter, None)))
            .chain(logs)
            .chain(members.map(|member| (&member.service, Some(member.store))))
            .filter(|(service, store)| self.reports(&service.node) && !is_up(service, *store))
            .map(|(service, _)| service)
            .collect();
        let write_nodes = layout.storage_teams.iter().map(|team| {
            let running =
                layout.logs_of(team.tag).filter(|log| is_up(&log.service, Some(log.store)));
            running.map(|log| &log.service.node).collect::<BTreeSet<_>>().len()
        });
        let can_vote = |voter: &&ServiceRef| is_up(voter, None) && !self.rejoining.contains(voter);
        let proven_voters = if self.has_majority { self.voters.len() / 2 + 1 } else { 0 };

        Census {
            down: down.map(|node| NodeId::clone(node)).collect(),
            nodes: nodes.into_iter().cloned().collect(),
            stopped: stopped.into_iter().cloned().collect(),
            coordinators: count(self.voters.len()),
            coordinators_up: count(self.voters.iter().filter(can_vote).count().max(proven_voters)),
            replication: config.parameters.replication,
            write_nodes: count(write_nodes.min().unwrap_or(0)),
            recovering_ms: self.recovering.map(|time| time.as_millis() as u64),
        }
    }

    fn is_up(&self, service: &ServiceRef, store: Option<StoreId>) -> bool {
        self.nodes.iter().filter(|report| report.node == service.node).any(|report| {
            report.workers.iter().any(|worker| {
                worker.name == service.name
                    && worker.state == WorkerState::Up
                    && (store.is_none() || worker.store == store)
            })
        })
    }

    /// A group of named services. Each missing one becomes a reason, unless its whole node is missing.
    fn group<'s>(
        &self,
        name: String,
        needed: usize,
        services: impl Iterator<Item = (&'s ServiceRef, Option<StoreId>)>,
        reasons: &mut Vec<String>,
    ) -> ReplicaSet {
        let mut living = BTreeMap::new();
        for (service, store) in services {
            if self.is_up(service, store) {
                *living.entry(service.node.clone()).or_default() += 1;
            } else if self.reports(&service.node) {
                let reason = format!("{service} is not running");
                if !reasons.contains(&reason) {
                    reasons.push(reason);
                }
            }
        }
        ReplicaSet { name, needed, living }
    }

    /// The groups that each must keep enough members for no data to be lost. The logs that a recovery must lock are the
    /// fewest that are sure to have every commit between them.
    fn data(&self, layout: &Layout<ServiceRef>, reasons: &mut Vec<String>) -> Vec<ReplicaSet> {
        let mut groups = Vec::new();
        for team in &layout.storage_teams {
            let tag = team.tag;
            let members = team.members.iter().map(|member| (&member.service, Some(member.store)));
            groups.push(self.group(format!("storages of tag {tag}"), 1, members, reasons));
            let logs = layout.logs_of(tag).map(|log| (&log.service, Some(log.store)));
            let needed = layout.locks_needed(tag);
            groups.push(self.group(format!("logs of tag {tag}"), needed, logs, reasons));
        }
        groups
    }

    /// The further groups without which no epoch becomes ready.
    fn availability(
        &self,
        config: &SystemConfig<ServiceRef>,
        reasons: &mut Vec<String>,
    ) -> Vec<ReplicaSet> {
        let majority = |all: usize| all / 2 + 1;
        let voters = self.voters.iter().map(|voter| (voter, None));
        let team = config.layout.config_team();
        let members = team.iter().map(|member| (&member.service, Some(member.store)));

        let mut directors = BTreeMap::new();
        for report in self.nodes {
            let is_director = |worker: &&plinth_api::foreman::Worker| {
                worker.name.kind == ServiceKind::Director && worker.state == WorkerState::Up
            };
            let living = report.workers.iter().filter(is_director).count();
            directors.insert(report.node.clone(), living);
        }
        if directors.values().sum::<usize>() == 1 && expected_nodes(config).count() != 1 {
            reasons.push("there is no standby director".to_owned());
        }

        let mut coordinators =
            self.group("coordinators".to_owned(), majority(self.voters.len()), voters, reasons);
        for voter in self.silent.iter().filter(|voter| self.is_up(voter, None)) {
            reasons.push(format!("{voter} does not respond to the leader"));
            if let Some(living) = coordinators.living.get_mut(&voter.node) {
                *living -= 1;
            }
        }
        if self.has_majority {
            coordinators.needed = coordinators.needed.min(coordinators.living.values().sum());
        }

        let foremen = self.nodes.iter().map(|report| (report.node.clone(), 1)).collect();
        vec![
            coordinators,
            self.group(
                "storages of the configuration".to_owned(),
                majority(team.len()),
                members,
                reasons,
            ),
            ReplicaSet { name: "directors".to_owned(), needed: 1, living: directors },
            ReplicaSet { name: "foremen".to_owned(), needed: 1, living: foremen },
        ]
    }
}

/// The nodes that should be running. A drained node may be switched off.
fn expected_nodes(config: &SystemConfig<ServiceRef>) -> impl Iterator<Item = &NodeId> {
    let is_expected = |(node, entry): &(&NodeId, &NodeEntry)| {
        entry.standing.is_in_use() || !config.remaining_on(node).is_empty()
    };
    config.nodes.iter().filter(is_expected).map(|(node, _)| node)
}

/// Computes how many failures the cluster still tolerates.
pub(crate) fn assess(inputs: &HealthInputs<'_>) -> ClusterHealth {
    let mut reasons: Vec<String> = inputs.ready.as_ref().err().cloned().into_iter().collect();
    let Some(config) = inputs.config else {
        reasons.push("no configuration is recorded yet".to_owned());
        return ClusterHealth {
            healthy: false,
            may_lose_for_data: None,
            may_lose_for_availability: None,
            reasons,
            census: None,
        };
    };

    for node in expected_nodes(config).filter(|node| !inputs.reports(node)) {
        reasons.push(format!("{node} does not report"));
    }

    // A voluntary move leaves every copy in place until the new one is complete.
    let teams = config.layout.storage_teams.iter();
    for team in teams.filter(|team| config.sharding.move_of(team.tag).is_none()) {
        for newcomer in &team.joining {
            let (service, tag) = (&newcomer.service, team.tag);
            reasons.push(format!("{service} is receiving a copy of tag {tag}"));
        }
    }

    // Data survives while each tag keeps one storage and enough logs.
    let copies = usize::try_from(config.parameters.replication).unwrap_or(usize::MAX);
    let data = inputs.data(&config.layout, &mut reasons);
    for group in &data {
        let living: usize = group.living.values().sum();
        if living < copies {
            reasons.push(format!("only {living} of {copies} {} are running", group.name));
        }
    }
    let spare = |groups: &[ReplicaSet]| {
        groups
            .iter()
            .map(ReplicaSet::spare)
            .try_fold(u32::MAX, |least, spare| Some(least.min(spare?)))
    };
    let may_lose_for_data = spare(&data);

    // Availability also needs everything that a recovery does.
    let others = inputs.availability(config, &mut reasons);
    for group in others.iter().filter(|group| group.spare().is_none()) {
        reasons.push(format!("too few {} are running", group.name));
    }
    let available = match (may_lose_for_data, spare(&others)) {
        (Some(data), Some(others)) if inputs.ready.is_ok() => Some(data.min(others)),
        _ => None,
    };

    ClusterHealth {
        healthy: reasons.is_empty(),
        may_lose_for_data,
        may_lose_for_availability: available,
        reasons,
        census: Some(inputs.census(config)),
    }
}

#[cfg(test)]
mod tests;
