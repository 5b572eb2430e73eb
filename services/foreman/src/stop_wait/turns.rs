//! Decides which of the nodes that wait to stop may do so now. No I/O.
//!
//! A node may stop if the coordinators and each of its teams keep a majority without it. It never waits for what cannot
//! happen: if all other members of a group are in service, the group is as strong as it will get.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::foreman::{NodeReport, WorkerState};
use plinth_system_config::Recorded;
use plinth_types::{NodeId, ServiceRef, StoreId};
use tokio::time::Instant;

/// A cluster that has been out of service for this long is not waited for, since the restart may be its repair.
pub(super) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(20);

/// Services of which a majority should stay in service.
pub(super) struct Group {
    name: String,
    /// Each member, with the id of its directory if it is a storage.
    members: Vec<(ServiceRef, Option<StoreId>)>,
}

/// Returns the coordinators, those after a change in progress, and the teams.
pub(super) fn groups_of(recorded: &Recorded) -> Vec<Group> {
    let config = &recorded.config;
    let coordinators = [&config.coordinators, &config.next_coordinators].map(|members| Group {
        name: "the coordinators".to_owned(),
        members: members.iter().map(|it| (it.service.clone(), None)).collect(),
    });
    let teams = recorded.current_teams().map(|team| Group {
        name: format!("the copies of tag {}", team.tag),
        members: team.members.iter().map(|it| (it.service.clone(), Some(it.store))).collect(),
    });
    coordinators.into_iter().chain(teams).collect()
}

/// The other nodes that have not been signalled, each with the time at which its report was last seen.
#[derive(Default)]
pub(super) struct Stayers(BTreeMap<NodeId, Instant>);

impl Stayers {
    /// Records the current reports. A short gap in a node's reports does not make it leave.
    pub(super) fn update(&mut self, own: &NodeId, reports: &[NodeReport], now: Instant) {
        for report in reports.iter().filter(|it| it.node != *own) {
            if report.stopping || report.waits_to_stop {
                self.0.remove(&report.node);
            } else {
                self.0.insert(report.node.clone(), now);
            }
        }
        self.0.retain(|_, seen_at| now < *seen_at + OUTAGE_TIMEOUT);
    }

    /// Returns true if every other running node was signalled too, so that the whole cluster is meant to stop.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The groups, and the state of the nodes that have their members.
pub(super) struct Census<'a> {
    pub(super) groups: &'a [Group],
    pub(super) reports: &'a [NodeReport],
    /// The nodes that pass `/rejoined`.
    pub(super) rejoined: BTreeSet<NodeId>,
}

impl Census<'_> {
    /// Returns the reason why `own` must wait, if it must.
    ///
    /// All nodes grant the turns in the order of the names, so two do not each count on the other. A node that must wait
    /// does not hold up later ones: it may be waiting for the restart of one of them.
    pub(super) fn obstacle(mut self, own: &NodeId) -> Option<String> {
        let reports = self.reports;
        let waiting = reports.iter().filter(|it| it.waits_to_stop).map(|it| &it.node);
        let earlier: BTreeSet<&NodeId> = waiting.filter(|node| *node < own).collect();
        for node in earlier {
            if self.dependence_on(node).is_none() {
                self.rejoined.remove(node);
            }
        }
        self.dependence_on(own)
    }

    /// Describes the first group that needs `node` until one of its other members returns.
    fn dependence_on(&self, node: &NodeId) -> Option<String> {
        self.groups.iter().find_map(|group| {
            let others = || group.members.iter().filter(|(service, _)| service.node != *node);
            let absent: Vec<String> = others()
                .filter(|(service, store)| !self.is_in_service(service, *store))
                .map(|(service, _)| service.to_string())
                .collect();

            let (size, elsewhere) = (group.members.len(), others().count());
            let keeps_majority = 2 * (elsewhere - absent.len()) > size;
            (elsewhere < size && !absent.is_empty() && !keeps_majority).then(|| {
                format!("{} need this node until {} has rejoined", group.name, absent.join(" or "))
            })
        })
    }

    fn is_in_service(&self, service: &ServiceRef, store: Option<StoreId>) -> bool {
        let report = self.reports.iter().find(|it| it.node == service.node && !it.stopping);
        let mut workers = report.into_iter().flat_map(|it| &it.workers);
        self.rejoined.contains(&service.node)
            && workers.any(|it| {
                it.name == service.name
                    && it.state == WorkerState::Up
                    && (store.is_none() || it.store == store)
            })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the report of a node that is in service (`+`), waits to stop (`w`), is stopping (`s`), has not rejoined
    /// (`j`), has not rejoined and waits to stop (`x`), or has a crashed worker (`c`).
    fn report(number: usize, state: char) -> NodeReport {
        let node = format!("node-{number}");
        let foreman = plinth_types::Pid {
            node: node.parse().unwrap(),
            os_pid: 1,
            incarnation: plinth_types::Incarnation(1),
            address: format!("{node}:1"),
        };
        let worker_state = if state == 'c' { "down" } else { "up" };
        let report = json!({
            "node": node, "zone": node, "foreman": foreman, "kinds": [], "settled": true,
            "workers": [{"name": "storage-1", "state": worker_state, "announced": false, "exits": 0}],
            "stopping": state == 's', "waits_to_stop": "wx".contains(state),
        });
        serde_json::from_value(report).unwrap()
    }

    /// Returns the waiting nodes that may stop. `states` has a character for each node, with `-` for one that is down.
    fn turns(states: &str, groups: &[&str]) -> String {
        let member =
            |node: char| (format!("storage-1@node-{node}").parse::<ServiceRef>().unwrap(), None);
        let group = |nodes: &&str| Group {
            name: (*nodes).to_owned(),
            members: nodes.chars().map(member).collect(),
        };
        let groups: Vec<Group> = groups.iter().map(group).collect();
        let running = || states.char_indices().filter(|(_, state)| *state != '-');
        let reports: Vec<NodeReport> = running().map(|(at, state)| report(at, state)).collect();
        let rejoined = running().filter(|(_, state)| !"jx".contains(*state));
        let rejoined: BTreeSet<NodeId> = rejoined.map(|(at, it)| report(at, it).node).collect();

        let may_stop = |own: &NodeId| {
            let census = Census { groups: &groups, reports: &reports, rejoined: rejoined.clone() };
            let mut stayers = Stayers::default();
            stayers.update(own, &reports, Instant::now());
            stayers.is_empty() || census.obstacle(own).is_none()
        };
        let waiting = reports.iter().filter(|it| it.waits_to_stop).map(|it| &it.node);
        waiting.filter(|node| may_stop(node)).map(|node| &node.as_str()["node-".len()..]).collect()
    }

    #[test]
    fn a_node_waits_while_a_majority_depends_on_it() {
        assert_eq!(turns("++w", &["012"]), "2");
        for states in ["-+w", "j+w", "s+w", "c+w"] {
            assert_eq!(turns(states, &["012"]), "", "{states}");
        }

        assert_eq!(turns("-+++w", &["01234"]), "4");
        assert_eq!(turns("-+++w", &["012", "134"]), "4");
        assert_eq!(turns("-+++w", &["012", "034"]), "");
    }

    #[test]
    fn nodes_that_are_signalled_together_take_turns() {
        assert_eq!(turns("+ww", &["012"]), "1");
        assert_eq!(turns("+++ww", &["012", "013", "024"]), "34");
        assert_eq!(turns("+++www", &["012", "345"]), "3");
    }

    #[test]
    fn a_gap_in_the_reports_is_not_a_stop_of_the_cluster() {
        let (own, began) = (report(2, 'w').node, Instant::now());
        let mut stayers = Stayers::default();
        stayers.update(&own, &[report(1, '+')], began);

        stayers.update(&own, &[], began + OUTAGE_TIMEOUT / 2);
        assert!(!stayers.is_empty());
        stayers.update(&own, &[], began + OUTAGE_TIMEOUT);
        assert!(stayers.is_empty());
    }

    #[test]
    fn no_node_waits_in_vain() {
        assert_eq!(turns("w", &["0"]), "0");
        assert_eq!(turns("www", &["012"]), "012");
        assert_eq!(turns("-sw", &["012"]), "2");
        assert_eq!(turns("++w", &["012", "2", "12", ""]), "2");

        // The node that the other one waits for is restarted, whichever name comes first.
        assert_eq!(turns("x+w", &["012"]), "0");
        assert_eq!(turns("w+x", &["012"]), "2");
    }
}
