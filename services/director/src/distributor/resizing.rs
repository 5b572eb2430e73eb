//! Applies the automatic sizes ([`Recorded::resized`]) once the number of nodes has settled.

use plinth_api::config_change::ReportedNodes;
use plinth_system_config::{NodeEntry, Parameters, Proposal, Recorded};
use tokio::time::Instant;

use crate::config::RESIZE_AFTER;

/// The sizes that are due, and since when.
#[derive(Default)]
pub(super) struct Resizing {
    pending: Option<(Parameters, Instant)>,
}

impl Resizing {
    /// Returns the next configuration and its description, once the same sizes have been due for [`RESIZE_AFTER`]. Nodes
    /// that are added together then cause one recovery. Without `may_end_epoch`, only the config team changes, unless
    /// the data is due more copies: those are worth a slow recovery.
    pub(super) fn next(
        &mut self,
        recorded: &Recorded,
        nodes: &ReportedNodes,
        may_end_epoch: bool,
        now: Instant,
    ) -> Option<(Recorded, Proposal)> {
        let current = &recorded.config.parameters;
        let mut due = recorded.resized(&nodes.supply);
        self.pending.take_if(|(pending, _)| *pending != due);
        let (_, since) = self.pending.get_or_insert_with(|| (due.clone(), now));
        if !may_end_epoch && due.replication == current.replication {
            due = Parameters { config_team: due.config_team, ..current.clone() };
        }
        if due == *current || now - *since < RESIZE_AFTER {
            return None;
        }
        let mut next = recorded.with_parameters(due.clone());
        // A node that made the cluster grow must stay known if it fails, or the sizes would shrink again.
        for (node, entry) in &nodes.entries {
            NodeEntry::note(&mut next.config.nodes, node, entry.clone());
        }
        Some((next, Proposal::between(current, due)))
    }
}

#[cfg(test)]
mod tests {
    use plinth_api::foreman::NodeReport;
    use plinth_types::ServiceKind;

    use super::*;
    use crate::samples::{node, recorded};

    fn reporting(count: u32) -> ReportedNodes {
        let kinds = [ServiceKind::Log, ServiceKind::Storage, ServiceKind::CommitProxy];
        let report = |name: String| node(&name, &name, &kinds);
        let reports: Vec<NodeReport> = (1..=count).map(|n| report(format!("node-{n}"))).collect();
        reports.iter().collect()
    }

    #[test]
    fn full_logs_do_not_delay_more_copies() {
        let recorded = recorded().with_parameters(Parameters::of_new_cluster().founded_on(1));
        let (mut resizing, began) = (Resizing::default(), Instant::now());
        let mut next = |now| resizing.next(&recorded, &reporting(3), false, now);
        assert!(next(began).is_none());
        assert_eq!(next(began + RESIZE_AFTER).unwrap().1.parameters, Parameters::of_new_cluster());
    }

    #[test]
    fn sizes_change_once_the_nodes_have_settled() {
        let mut recorded = recorded();
        recorded.config.parameters = Parameters::of_new_cluster();
        let (mut resizing, began) = (Resizing::default(), Instant::now());
        let mut next = |nodes, may_end_epoch, periods| {
            let now = began + RESIZE_AFTER * periods;
            resizing.next(&recorded, &reporting(nodes), may_end_epoch, now)
        };
        assert!(next(6, true, 0).is_none());
        assert!(next(12, true, 1).is_none(), "more nodes restart the wait");
        let (_, live) = next(12, false, 2).unwrap();
        assert_eq!(
            (live.describe().as_str(), live.begins_epoch()),
            ("config_team from 3 to 5", false)
        );

        let (grown, all) = next(12, true, 2).unwrap();
        assert!(all.begins_epoch());
        assert_eq!(grown.resized(&reporting(3).supply), all.parameters, "failures shrink nothing");
    }
}
