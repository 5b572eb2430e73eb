//! The latest report of each node. Reports are kept only in memory and expire, so a restarted coordinator knows no nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::coordinator::ProcessRow;
use plinth_api::foreman::{NodeReport, Worker, WorkerState};
use plinth_types::{
    ClusterId, Incarnation, NodeId, Pid, ServiceKind, ServiceName, ServiceRef, StoreId,
};
use tokio::time::Instant;

use super::holders::Holders;
use crate::config::{REPORT_LIFE, REPORT_ROUND};

/// How long an expired report is kept, for the addresses of workers that may have outlived their foreman.
const EXPIRED_KEPT: Duration = Duration::from_secs(7 * 24 * 3_600);

/// A standby director.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) service: ServiceRef,
    pub(crate) pid: Pid,
}

/// Node reports, each valid for [`REPORT_LIFE`].
#[derive(Debug, Default)]
pub(crate) struct Reports {
    reports: BTreeMap<NodeId, (Instant, NodeReport)>,
    holders: Holders,
    /// The foreman that was last refused a node's name.
    refused: BTreeMap<NodeId, Incarnation>,
    /// When the first report arrived after a time without any: after a start, a freeze or a partition.
    listening_since: Option<Instant>,
}

impl Reports {
    /// Stores a report. Returns true if it differs from the node's previous one in more than its measurements.
    pub(super) fn report(&mut self, now: Instant, report: NodeReport) -> bool {
        self.expire(now);
        if !self.is_listening(now) {
            self.listening_since = Some(now);
        }
        self.holders.record(&report);
        let before = self.reports.insert(report.node.clone(), (now, report.clone()));
        before.is_none_or(|(at, before)| {
            now.saturating_duration_since(at) >= REPORT_LIFE
                || NodeReport { resources: report.resources, ..before } != report
        })
    }

    /// Returns true if every running node has had the time to report. Before that, a missing report says nothing.
    pub(crate) fn has_listened(&self, now: Instant) -> bool {
        self.is_listening(now)
            && self.listening_since.is_some_and(|since| now >= since + REPORT_ROUND)
    }

    /// Returns false if no node at all has reported for two rounds, which points to this coordinator.
    fn is_listening(&self, now: Instant) -> bool {
        self.reports.values().any(|(at, _)| now < *at + 2 * REPORT_ROUND)
    }

    /// Returns the unexpired report of another foreman with the same node name.
    #[must_use]
    pub(crate) fn rival(&self, now: Instant, report: &NodeReport) -> Option<&NodeReport> {
        let mut nodes = self.nodes(now);
        nodes.find(|known| {
            known.node == report.node && known.foreman.incarnation != report.foreman.incarnation
        })
    }

    /// Returns the workers of other foremen whose stores a report claims, however long ago they were reported.
    pub(super) fn displaced_by(&self, report: &NodeReport) -> Vec<(ServiceRef, Pid)> {
        self.holders.displaced_by(report)
    }

    /// Removes an earlier report of the same foreman. Returns true if there was one.
    pub(super) fn withdraw(&mut self, report: &NodeReport) -> bool {
        let stored = self.reports.get(&report.node);
        stored.is_some_and(|(_, it)| it.foreman.incarnation == report.foreman.incarnation)
            && self.reports.remove(&report.node).is_some()
    }

    /// Records that a foreman was refused its node's name. Returns true unless the refusal is a repetition.
    pub(super) fn refuse(&mut self, report: &NodeReport) -> bool {
        let foreman = report.foreman.incarnation;
        self.refused.insert(report.node.clone(), foreman) != Some(foreman)
    }

    fn expire(&mut self, now: Instant) {
        self.reports.retain(|_, (at, _)| now.saturating_duration_since(*at) < EXPIRED_KEPT);
    }

    /// Returns the earliest time after `now` at which a report may expire.
    pub(super) fn next_expiry(&self, now: Instant) -> Instant {
        let ends = self.reports.values().map(|(at, _)| *at + REPORT_LIFE);
        ends.filter(|end| *end > now).min().unwrap_or(now + REPORT_LIFE)
    }

    /// Returns the last reports of the nodes that no longer report.
    pub(crate) fn expired(&self, now: Instant) -> impl Iterator<Item = &NodeReport> {
        self.reports
            .values()
            .filter(move |(at, _)| now.saturating_duration_since(*at) >= REPORT_LIFE)
            .map(|(_, report)| report)
    }

    /// Returns the unexpired reports, ordered by node.
    pub(crate) fn nodes(&self, now: Instant) -> impl Iterator<Item = &NodeReport> {
        self.reports
            .values()
            .filter(move |(at, _)| now.saturating_duration_since(*at) < REPORT_LIFE)
            .map(|(_, report)| report)
    }

    /// The problems that nodes report about their certificates, each prefixed with the node's name.
    pub(crate) fn certificate_problems(&self, now: Instant) -> Vec<String> {
        let mut problems = Vec::new();
        for NodeReport { node, certificate, .. } in self.nodes(now) {
            let reported = certificate.iter().flat_map(|certificate| &certificate.problems);
            problems.extend(reported.map(|problem| format!("{node}: {problem}")));
        }
        problems
    }

    /// The nodes of `wanted` that have not reported this cluster's id as written.
    #[must_use]
    pub(crate) fn without_id(
        &self,
        now: Instant,
        wanted: &BTreeSet<NodeId>,
        cluster: ClusterId,
    ) -> Vec<NodeId> {
        let written: BTreeSet<&NodeId> = self
            .nodes(now)
            .filter(|report| report.cluster == Some(cluster))
            .map(|report| &report.node)
            .collect();
        wanted.iter().filter(|node| !written.contains(node)).cloned().collect()
    }

    /// Returns the stores of the running workers.
    #[must_use]
    pub(crate) fn living_stores(&self, now: Instant) -> BTreeSet<StoreId> {
        let workers = self.nodes(now).flat_map(|report| &report.workers);
        let living = workers.filter(|worker| worker.state == WorkerState::Up);
        living.filter_map(|worker| worker.store).collect()
    }

    /// Returns true if a node has reported, but may still be starting workers.
    #[must_use]
    pub(crate) fn is_starting(&self, now: Instant, node: &NodeId) -> bool {
        self.nodes(now).any(|report| report.node == *node && !report.settled)
    }

    /// Returns true if a node has an unexpired report.
    #[must_use]
    pub(crate) fn has_reported(&self, now: Instant, node: &NodeId) -> bool {
        self.nodes(now).any(|report| report.node == *node)
    }

    /// Returns the stores of the running workers, with their processes.
    #[must_use]
    pub(crate) fn running_stores(&self, now: Instant) -> BTreeMap<StoreId, Pid> {
        let workers = self.nodes(now).flat_map(|report| &report.workers);
        let running = workers.filter(|worker| worker.state == WorkerState::Up);
        running.filter_map(|worker| Some((worker.store?, worker.pid.clone()?))).collect()
    }

    /// The directors that run, with their nodes and processes.
    pub(crate) fn directors(&self, now: Instant) -> impl Iterator<Item = (&NodeId, &Worker, &Pid)> {
        self.nodes(now)
            .flat_map(|report| report.workers.iter().map(move |worker| (&report.node, worker)))
            .filter(|(_, worker)| worker.name.kind == ServiceKind::Director)
            .filter(|(_, worker)| worker.state == WorkerState::Up)
            .filter_map(|(node, worker)| Some((node, worker, worker.pid.as_ref()?)))
    }

    /// Chooses a running director that is not `spent`, on the node with the least rank. A node without a rank is never chosen.
    #[must_use]
    pub(crate) fn candidate<R: Ord>(
        &self,
        now: Instant,
        spent: &BTreeSet<Incarnation>,
        rank: impl Fn(&NodeId) -> Option<R>,
    ) -> Option<Candidate> {
        let standbys = self.directors(now).filter(|(_, _, pid)| !spent.contains(&pid.incarnation));
        let ranked = standbys.filter_map(|(node, worker, pid)| {
            Some(((rank(node)?, ServiceRef::new(worker.name, node.clone())), pid))
        });
        let ((_, service), pid) = ranked.min_by(|(one, _), (other, _)| one.cmp(other))?;
        Some(Candidate { service, pid: pid.clone() })
    }

    /// Every living process that a foreman knows, and the foremen, in the order of node and name.
    #[must_use]
    pub(crate) fn processes(
        &self,
        now: Instant,
        scheme: &str,
        role: impl Fn(&ServiceRef, &Pid) -> &'static str,
    ) -> Vec<ProcessRow> {
        let row = |service: ServiceRef, pid: &Pid| ProcessRow {
            service: service.name.to_string(),
            node: service.node.clone(),
            os_pid: pid.os_pid,
            url: format!("{scheme}://{}", pid.address),
            role: role(&service, pid).to_owned(),
        };

        let mut rows = Vec::new();
        for report in self.nodes(now) {
            let mut living: Vec<(ServiceName, &Pid)> =
                vec![(ServiceName::new(ServiceKind::Foreman, 1), &report.foreman)];
            living.extend(
                report.workers.iter().filter(|worker| worker.state == WorkerState::Up).filter_map(
                    |worker: &Worker| worker.pid.as_ref().map(|pid| (worker.name, pid)),
                ),
            );
            living.sort_by_key(|(name, _)| name.to_string());
            rows.extend(
                living
                    .into_iter()
                    .map(|(name, pid)| row(ServiceRef::new(name, report.node.clone()), pid)),
            );
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use plinth_types::Zone;

    fn pid(node: &NodeId, incarnation: u64) -> Pid {
        Pid {
            node: node.clone(),
            os_pid: 1,
            incarnation: Incarnation(incarnation),
            address: format!("{node}:{incarnation}"),
        }
    }

    fn report(node: &str, directors: &[u64], cluster: Option<ClusterId>) -> NodeReport {
        let node: NodeId = node.parse().unwrap();
        let workers = directors
            .iter()
            .enumerate()
            .map(|(index, incarnation)| Worker {
                name: ServiceName::new(ServiceKind::Director, index as u32 + 1),
                state: WorkerState::Up,
                pid: Some(pid(&node, *incarnation)),
                store: None,
                announced: true,
                exits: 0,
                last_exit: None,
                restarts: None,
                format_level: None,
            })
            .collect();
        NodeReport {
            zone: Zone::of_node(&node),
            foreman: pid(&node, 1_000),
            node,
            cluster,
            kinds: vec![],
            workers,
            settled: true,
            format_level: None,
            requires_credentials: None,
            certificate: None,
            stopping: false,
            waits_to_stop: false,
            is_prepared: false,
            resources: None,
        }
    }

    #[test]
    fn another_foreman_of_a_node_is_a_rival_for_as_long_as_its_report_counts() {
        let mut reports = Reports::default();
        let now = Instant::now();
        let first = report("a", &[], None);
        let second = NodeReport { foreman: pid(&first.node, 1_001), ..first.clone() };
        assert_eq!(reports.rival(now, &first), None);
        reports.report(now, first.clone());
        assert_eq!(reports.rival(now, &first), None);
        assert_eq!(reports.rival(now, &second), Some(&first));
        assert_eq!(reports.rival(now + REPORT_LIFE, &second), None);
        assert!(reports.refuse(&second));
        assert!(!reports.refuse(&second));
    }

    #[test]
    fn a_report_counts_for_three_seconds() {
        let mut reports = Reports::default();
        let start = Instant::now();
        assert!(reports.report(start, report("a", &[1], None)));
        assert!(!reports.report(start + Duration::from_secs(2), report("a", &[1], None)));
        assert!(reports.report(start + Duration::from_secs(2), report("a", &[2], None)));
        assert_eq!(reports.next_expiry(start + REPORT_LIFE), start + Duration::from_secs(5));
        assert_eq!(reports.nodes(start + Duration::from_millis(4_999)).count(), 1);
        assert_eq!(reports.nodes(start + Duration::from_secs(5)).count(), 0);

        let later = start + Duration::from_secs(9);
        reports.report(later, report("b", &[], None));
        assert_eq!(reports.expired(later).count(), 1);
        assert!(reports.report(later, report("a", &[2], None)), "a node that returns is news");
    }

    #[test]
    fn silence_means_nothing_until_a_round_after_the_first_report() {
        let mut reports = Reports::default();
        let start = Instant::now();
        // The second time follows a freeze, in which only the older report expired.
        for first in [start, start + REPORT_LIFE] {
            assert!(!reports.has_listened(first));
            reports.report(first, report("a", &[], None));
            reports.report(first + REPORT_ROUND / 2, report("b", &[], None));
            assert!(!reports.has_listened(first + REPORT_ROUND / 2));
            assert!(reports.has_listened(first + REPORT_ROUND));
        }
    }

    #[test]
    fn directors_are_chosen_by_rank_and_never_twice() {
        let mut reports = Reports::default();
        let now = Instant::now();
        for (node, incarnation) in [("a", 1), ("b", 2), ("c", 3), ("d", 4)] {
            reports.report(now, report(node, &[incarnation], None));
        }
        let rank = |node: &NodeId| match node.as_str() {
            "a" => Some(1),
            "b" => None,
            _ => Some(0),
        };

        let mut spent = BTreeSet::new();
        let mut chosen = Vec::new();
        while let Some(candidate) = reports.candidate(now, &spent, rank) {
            spent.insert(candidate.pid.incarnation);
            chosen.push(candidate.pid.incarnation.0);
        }
        assert_eq!(chosen, [3, 4, 1]);
    }

    #[test]
    fn a_node_counts_only_with_this_clusters_id_written() {
        let mut reports = Reports::default();
        let now = Instant::now();
        reports.report(now, report("a", &[], Some(ClusterId(1))));
        reports.report(now, report("b", &[], None));
        reports.report(now, report("c", &[], Some(ClusterId(2))));
        let wanted: BTreeSet<NodeId> =
            ["a", "b", "c", "d"].map(|name| name.parse().unwrap()).into();
        let missing = reports.without_id(now, &wanted, ClusterId(1));
        assert_eq!(missing.iter().map(NodeId::as_str).collect::<Vec<_>>(), ["b", "c", "d"]);
    }
}
