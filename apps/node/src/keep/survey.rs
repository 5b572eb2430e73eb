//! Reduces the configuration, the nodes' reports and the health to the facts that the plan needs. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::coordinator::{ClusterHealth, Nodes};
use plinth_api::foreman::{NodeReport, WorkerState};
use plinth_system_config::{NodeState, Parameters, Supply, SystemConfig, names_of};
use plinth_types::{NodeId, ServiceKind, ServiceRef, Tag, Zone};

/// The state of a cluster at one moment.
#[derive(Debug)]
pub struct Survey {
    /// Every node that reports or is in the configuration.
    pub(super) nodes: BTreeMap<NodeId, SurveyedNode>,
    /// The voting coordinators.
    pub members: Vec<ServiceRef>,
    /// The members after the change in progress; empty if there is none.
    pub(super) next_members: Vec<ServiceRef>,
    /// The parameters in force.
    pub parameters: Parameters,
    /// The node of each member of the config team.
    pub(super) config_team: Vec<NodeId>,
    /// True if an epoch is ready.
    pub(super) is_ready: bool,
    /// The copies or logs that the director has yet to add or spread.
    pub(super) shortfall: Option<String>,
}

#[derive(Debug)]
pub(super) struct SurveyedNode {
    pub(super) state: NodeState,
    pub(super) zone: Zone,
    pub(super) is_running: bool,
    /// The services that the cluster still needs on the node.
    pub(super) remaining: Vec<ServiceRef>,
    /// The node's coordinator, whether or not it is a member, with its address if it is running.
    pub(super) coordinator: Option<(ServiceRef, Option<String>)>,
}

impl Survey {
    /// Combines the responses of `/v1/config`, `/v1/nodes` and `/v1/cluster/health`.
    #[must_use]
    pub fn new(config: &SystemConfig<ServiceRef>, nodes: &Nodes, health: &ClusterHealth) -> Survey {
        let describe = |(name, zone): (&NodeId, &Zone)| {
            let report = nodes.nodes.iter().find(|report| report.node == *name);
            let node = SurveyedNode {
                state: config.node_state(name),
                zone: zone.clone(),
                is_running: report.is_some_and(|report| !report.stopping),
                remaining: config.remaining_on(name),
                coordinator: report.and_then(coordinator_of),
            };
            (name.clone(), node)
        };
        let recorded = config.nodes.iter().map(|(name, entry)| (name, &entry.zone));
        let reporting = nodes.nodes.iter().map(|report| (&report.node, &report.zone));
        let config_team = config.layout.config_team().iter();

        Survey {
            nodes: recorded.chain(reporting).map(describe).collect(),
            members: names_of(&config.coordinators).into_iter().collect(),
            next_members: names_of(&config.next_coordinators).into_iter().collect(),
            parameters: config.parameters.clone(),
            config_team: config_team.map(|member| member.service.node.clone()).collect(),
            is_ready: health.may_lose_for_availability.is_some(),
            shortfall: shortfall(config, &nodes.nodes),
        }
    }
}

fn coordinator_of(report: &NodeReport) -> Option<(ServiceRef, Option<String>)> {
    let worker = report.workers.iter().find(|it| it.name.kind == ServiceKind::Coordinator)?;
    let process = worker.pid.as_ref().filter(|_| worker.state == WorkerState::Up);
    let service = ServiceRef::new(worker.name, report.node.clone());
    Some((service, process.map(|pid| pid.address.clone())))
}

/// Describes the first copies or logs that are missing, although the nodes in use have room for them.
fn shortfall(config: &SystemConfig<ServiceRef>, reports: &[NodeReport]) -> Option<String> {
    let usable = || reports.iter().filter(|it| config.node_state(&it.node).is_in_use());
    let due = config.parameters.sized_for(&Supply(usable().map(NodeReport::supply).collect()));

    // Count zones, since the director spreads over those. Asking for more than it will do would make the wait endless.
    let is_short = |kind: ServiceKind, holders: Vec<&NodeId>, wanted: u32| {
        let hosts = || usable().filter(|report| report.kinds.contains(&kind));
        let offered: BTreeSet<&Zone> = hosts().map(|report| &report.zone).collect();
        let holding = reports.iter().filter(|report| holders.contains(&&report.node));
        let used: BTreeSet<&Zone> = holding.map(|report| &report.zone).collect();
        let wanted = wanted as usize;
        holders.len() < wanted.min(hosts().count()) || used.len() < wanted.min(offered.len())
    };

    // With the majority, a second log on a node adds no copy, and the director adds one on another node.
    let mut logs: Vec<&NodeId> = config.layout.logs.iter().map(|log| &log.service.node).collect();
    if due.majority_commit != 0 {
        logs.sort();
        logs.dedup();
    }
    if is_short(ServiceKind::Log, logs, due.log_copies()) {
        return Some(format!("logs on {} nodes", due.log_copies()));
    }

    let teams = config.layout.storage_teams.iter();
    teams.filter(|team| !config.sharding.is_retired(team.tag)).find_map(|team| {
        let wanted = if team.tag == Tag::SYSTEM { due.config_team } else { due.replication };
        let holders = team.members.iter().map(|member| &member.service.node).collect();
        is_short(ServiceKind::Storage, holders, wanted)
            .then(|| format!("copies of shard {} on {wanted} nodes", team.tag))
    })
}
