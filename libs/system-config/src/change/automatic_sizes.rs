//! Lets `replication`, `logs`, `commit_proxies` and `config_team` follow the number of nodes. Pure.
//!
//! The configuration always stores the numbers in force, so nothing else needs to know that they are automatic.
//!
//! A size *grows* with the nodes that report, because they must be able to run it. It *shrinks* only with the nodes that
//! the operator has taken away. A node that fails or returns therefore changes nothing:
//!
//! | event in a cluster of 12 | reporting | known | `logs` |
//! |---|---|---|---|
//! | all are up | 12 | 12 | 6 |
//! | one fails, or is drained | 11 | 12 | 6 |
//! | it is removed | 11 | 11 | 4 |
//! | another one joins | 12 | 12 | 6 |
//!
//! Only a cluster that is [founded on](Parameters::founded_on) one node has fewer than three copies, logs and members
//! of the config team. They never shrink below three again, and `replication` does not shrink at all.

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::{NodeId, ServiceKind, Zone};

use crate::{NodeState, Parameters, Recorded, Supply};

/// From how many nodes on a cluster has how many logs and commit proxies. A change costs a recovery, so the steps are few.
/// Every batch of every proxy goes to every log, so more than the last row would add more work than they take over.
const STEPS: [(usize, u32, u32); 7] =
    [(0, 3, 1), (6, 3, 2), (9, 4, 3), (12, 6, 4), (18, 8, 6), (24, 12, 8), (36, 16, 12)];

/// The number of nodes from which a cluster survives the failure of any one, and the number of copies that it then keeps.
const FULL_SIZE: u32 = 3;
/// A config team that survives one failure.
const SMALL_TEAM: u32 = 3;
/// A config team that survives two failures, as three copies of a shard do.
const LARGE_TEAM: u32 = 5;

/// Returns the logs and commit proxies of a cluster with this many nodes.
fn pipeline(nodes: usize) -> (u32, u32) {
    let (_, logs, proxies) = STEPS.into_iter().rfind(|step| step.0 <= nodes).unwrap_or(STEPS[0]);
    (logs, proxies)
}

/// Returns the size of a config team whose members can be on nodes in these zones.
fn team<'a>(zones: impl Iterator<Item = &'a Zone>) -> u32 {
    let mut nodes: BTreeMap<&Zone, u32> = BTreeMap::new();
    zones.for_each(|zone| *nodes.entry(zone).or_default() += 1);
    // Three members in three zones survive the loss of any zone. Five do so only if no zone gets more than two.
    let places: u32 = nodes.values().map(|count| (*count).min(LARGE_TEAM / 2)).sum();
    let is_spread = places >= LARGE_TEAM || nodes.len() < SMALL_TEAM as usize;
    let has_nodes = nodes.values().sum::<u32>() >= LARGE_TEAM;
    if has_nodes && is_spread { LARGE_TEAM } else { SMALL_TEAM }
}

/// Values of `replication`, `logs`, `commit_proxies` and `config_team`.
type Sizes = [u32; 4];

/// The sizes of a cluster that is founded on one node.
const SINGLE: Sizes = [1; 4];

/// Returns the number of nodes whose foreman can start a worker of this kind.
fn makers(supply: &Supply, kind: ServiceKind) -> usize {
    supply.0.iter().filter(|node| node.makes.contains(&kind)).count()
}

/// Returns the smallest sizes for the nodes that report.
fn least(supply: &Supply) -> Sizes {
    // A second node changes nothing. A config team of two needs both members and cannot shrink again, and with a team of one,
    // a second copy of the data would not save the last commits.
    let has_hosts = |kind| supply.nodes(kind) >= u64::from(FULL_SIZE);
    let replication = match (has_hosts(ServiceKind::Storage), has_hosts(ServiceKind::Log)) {
        (true, true) => FULL_SIZE,
        (false, false) => return SINGLE,
        _ => 1,
    };

    // Workers that were started by hand do not count: after a failure, a foreman must be able to make up the number.
    let (logs, proxies) =
        (makers(supply, ServiceKind::Log), makers(supply, ServiceKind::CommitProxy));
    let storages = supply.0.iter().filter(|it| it.room(ServiceKind::Storage) > 0);
    [replication, pipeline(logs).0, pipeline(proxies).1, team(storages.map(|it| &it.zone))]
}

impl Parameters {
    /// Returns the defaults of a new cluster, whose sizes are automatic. In [`Parameters::default`] they are fixed, because
    /// that fills in what an older stored configuration leaves out.
    #[must_use]
    pub fn of_new_cluster() -> Parameters {
        Parameters {
            automatic_logs: 1,
            automatic_commit_proxies: 1,
            automatic_config_team: 1,
            automatic_replication: 1,
            majority_commit: 1,
            // Every five minutes, Kubernetes compacts to the revision of five minutes before. Any gateway may open
            // etcd's port later, so this does not depend on how the cluster is started.
            history_ms: 600_000,
            ..Parameters::default()
        }
    }

    /// Adapts the automatic sizes to the number of a new cluster's initial nodes, so that a single node keeps one copy.
    /// Reports cannot decide this, because a node of a larger cluster may be late.
    #[must_use]
    pub fn founded_on(&self, nodes: usize) -> Parameters {
        let asks_for_copies = self.automatic_replication == 0 && self.replication >= FULL_SIZE;
        if nodes > 1 || asks_for_copies {
            return self.bounded([FULL_SIZE, FULL_SIZE, 1, SMALL_TEAM], [u32::MAX; 4]);
        }
        self.bounded(SINGLE, SINGLE)
    }

    /// Returns these parameters with the automatic sizes that suit a cluster of exactly these nodes.
    #[must_use]
    pub fn sized_for(&self, supply: &Supply) -> Parameters {
        let least @ [_, logs, proxies, team] = least(supply);
        let most = [u32::MAX, logs.max(FULL_SIZE), proxies, team.max(SMALL_TEAM)];

        let mut next = self.bounded(least, most);
        next.cover_majority(supply);
        next
    }

    /// Moves each automatic size into its bounds. If they cross, `most` holds, because it does not depend on failures.
    fn bounded(&self, least: Sizes, most: Sizes) -> Parameters {
        let mut next = self.clone();
        for ((_, size, is_automatic), (least, most)) in
            next.sizes().into_iter().zip(least.into_iter().zip(most))
        {
            if *is_automatic != 0 {
                *size = (*size).max(least).min(most);
            }
        }

        // Each copy needs a log, so a fixed number of logs limits the growth.
        next.cover_replication();
        next.replication = next.replication.min(next.logs.max(self.replication));

        // The logs that a majority needs stay, whichever nodes report.
        next.logs = next.logs.max(self.logs.min(next.wanted_log_copies()));
        next
    }

    /// Raises an automatic number of logs to the number of copies.
    pub(crate) fn cover_replication(&mut self) {
        if self.automatic_logs != 0 {
            self.logs = self.logs.max(self.replication);
        }
    }

    /// Raises an automatic number of logs to the number that a majority needs, if foremen can start each on its own node.
    ///
    /// A recovery waits until it has every log. Without those foremen, commits therefore wait for all of fewer logs instead.
    pub(crate) fn cover_majority(&mut self, supply: &Supply) {
        let wanted = self.wanted_log_copies();
        if self.automatic_logs != 0 && makers(supply, ServiceKind::Log) >= wanted as usize {
            self.logs = self.logs.max(wanted);
        }
    }

    /// Makes each size automatic of which a new cluster's settings name neither the value nor the switch.
    pub fn automate_unnamed_sizes(&mut self, is_named: impl Fn(&str) -> bool) {
        for (name, _, is_automatic) in self.sizes() {
            if !is_named(name) && !is_named(&format!("automatic_{name}")) {
                *is_automatic = 1;
            }
        }
        self.cover_replication();
    }

    /// Sets parameters of a new cluster by name. A size that is named is no longer automatic.
    ///
    /// # Errors
    /// A name is unknown, or the resulting values are invalid.
    pub fn set_initial(&mut self, values: &[(String, u64)]) -> Result<(), crate::ParameterError> {
        let before = self.clone();
        for (name, value) in values {
            self.set(name, *value)?;
        }

        self.fix_named_sizes(&before, &values.iter().cloned().collect());
        self.cover_replication();
        self.problems().into_iter().next().map_or(Ok(()), Err)
    }

    /// Fixes each size that a change has set. `self` already has the change's values.
    pub(crate) fn fix_named_sizes(&mut self, before: &Parameters, named: &BTreeMap<String, u64>) {
        let mut before = before.clone();
        for ((name, size, is_automatic), (_, old_size, was_automatic)) in
            self.sizes().into_iter().zip(before.sizes())
        {
            // A program may send back all that it has read, with one size changed. That must not leave the size automatic.
            let overrides = *was_automatic == *is_automatic && *size != *old_size;
            let names_switch = named.contains_key(&format!("automatic_{name}"));
            if named.contains_key(name) && (overrides || !names_switch) {
                *is_automatic = 0;
            }
        }
    }

    /// Returns each size's name, value and switch.
    fn sizes(&mut self) -> [(&'static str, &mut u32, &mut u32); 4] {
        [
            ("replication", &mut self.replication, &mut self.automatic_replication),
            ("logs", &mut self.logs, &mut self.automatic_logs),
            ("commit_proxies", &mut self.commit_proxies, &mut self.automatic_commit_proxies),
            ("config_team", &mut self.config_team, &mut self.automatic_config_team),
        ]
    }
}

impl Recorded {
    /// Returns the parameters with the automatic sizes that suit the cluster now. `supply` has the nodes that report.
    #[must_use]
    pub fn resized(&self, supply: &Supply) -> Parameters {
        let config = &self.config;
        let reporting = supply.0.iter().map(|it| &it.node);
        let mut known: BTreeSet<&NodeId> = config.nodes.keys().chain(reporting).collect();
        known.retain(|node| config.node_state(node) != NodeState::Removed);
        let (logs, proxies) = pipeline(known.len());

        // The config team needs a node for each member, so it must shrink for a drain to finish.
        let kind = ServiceKind::Storage;
        let storages = config.layout.services().filter(|(of, _)| *of == kind);
        let storages: BTreeSet<&NodeId> = storages.map(|(_, service)| &service.node).collect();
        let mut hosts: BTreeMap<&NodeId, &Zone> = BTreeMap::new();
        for (node, entry) in &config.nodes {
            if entry.kinds.contains(&kind) || storages.contains(node) {
                hosts.insert(node, &entry.zone);
            }
        }
        hosts.extend(supply.0.iter().filter(|it| it.room(kind) > 0).map(|it| (&it.node, &it.zone)));
        hosts.retain(|node, _| config.node_state(node).is_in_use());

        let most = [u32::MAX, logs, proxies, team(hosts.into_values())];
        let usable = config.usable(supply);
        let mut next = config.parameters.bounded(least(&usable), most);
        next.cover_majority(&usable);
        next
    }
}
