//! Finds a node that starves the commit path of processor time, while the other nodes have plenty.
//!
//! Heartbeats need little time, so such a node may never miss one. An overloaded node waits for its processors too, but its
//! load would follow the roles to any other. A node is therefore left only if each of the others could give many times what
//! it gets.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::resources::NodeResources;
use plinth_os::CpuQuota;
use plinth_types::NodeId;
use tokio::time::Instant;

use crate::epoch::registry::Registry;

/// The share of the time for which the node must wait.
const WAIT_PERCENT: u32 = 80;
/// The share below which another node is at ease. Nodes on one busy machine all exceed it.
const EASE_PERCENT: u32 = 20;
/// How many times the node's processor time each of the others must offer.
const ADVANTAGE: u32 = 8;
/// How long a node must have been starved before the other nodes' reports certainly cover the same time.
const CONFIRMED_SECONDS: u32 = 10;
/// The quota at or below which a node cannot carry commits at all, so that it is left without waiting for those reports.
const TINY_MILLICORES: u32 = 100;
/// The time until a foreman reports a new shortage. It measures periods of 5 s, and the shortage must fill half of one.
pub(super) const REPORT_DELAY: Duration = Duration::from_millis(7_500);

/// Returns true if the other nodes' reports are recent enough to be compared with these figures. A load or a new limit may
/// have reached all nodes at once.
pub(super) fn is_confirmed(own: NodeResources) -> bool {
    own.starved_seconds >= CONFIRMED_SECONDS
}

/// Returns true if a node with these figures is far worse off than all others that report.
pub(super) fn is_far_behind(nodes: &Registry, node: &NodeId, own: NodeResources) -> bool {
    let is_better = |other: NodeResources| {
        other.cpu_wait_percent < EASE_PERCENT
            && other.cpu_limit_millicores >= ADVANTAGE * own.cpu_millicores
    };
    let mut others = nodes.nodes().filter(|report| report.node != *node).peekable();
    own.cpu_wait_percent >= WAIT_PERCENT
        && others.peek().is_some()
        && others.all(|report| report.resources.is_some_and(is_better))
}

/// Finds the excluded nodes whose figures may be older than their fault.
///
/// Holds the time at which this director first saw each of them excluded. That is `None` once the node has been without figures,
/// because it was down or restarted. Any later ones are new.
#[derive(Default)]
pub(super) struct Exclusions(BTreeMap<NodeId, Option<Instant>>);

impl Exclusions {
    pub(super) fn update(&mut self, excluded: &BTreeSet<NodeId>, nodes: &Registry, now: Instant) {
        self.0.retain(|node, _| excluded.contains(node));
        for node in excluded {
            let since = self.0.entry(node.clone()).or_insert(Some(now));
            if nodes.node(node).is_none_or(|report| report.resources.is_none()) {
                *since = None;
            }
        }
    }

    pub(super) fn awaits_figures(&self, node: &NodeId, now: Instant) -> bool {
        self.0.get(node).copied().flatten().is_some_and(|since| now < since + REPORT_DELAY)
    }
}

/// Follows the quota of the director's own container.
///
/// The foremen's reports cover every cause of starvation, but take 10 to 15 s to confirm it. A shorter measurement could not tell
/// one slow node from a load that has just reached all of them. Only a tiny quota is known at once to be this node's own problem.
#[derive(Default)]
pub(super) struct Throttling {
    previous: Option<(Instant, CpuQuota)>,
}

impl Throttling {
    /// Returns the figures since the previous call, if there was a tiny quota at both.
    pub(super) fn measure(
        &mut self,
        now: Instant,
        quota: Option<CpuQuota>,
    ) -> Option<NodeResources> {
        let quota = quota.filter(|quota| quota.millicores <= TINY_MILLICORES);
        let previous = std::mem::replace(&mut self.previous, quota.map(|quota| (now, quota)));
        let ((then, before), quota) = previous.zip(quota)?;

        let throttled = quota.throttled.saturating_sub(before.throttled);
        let share = throttled.div_duration_f64(now - then);
        Some(NodeResources {
            cpu_millicores: quota.millicores,
            cpu_wait_percent: ((share * 1e2) as u32).min(100),
            ..NodeResources::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use plinth_api::foreman::NodeReport;

    use super::*;
    use crate::samples::node;

    /// Each pair has a node's millicores, and the share of the time for which it waits.
    fn is_left(own: (u32, u32), others: &[Option<(u32, u32)>]) -> bool {
        let figures = |(millicores, cpu_wait_percent)| NodeResources {
            cpu_millicores: millicores,
            cpu_limit_millicores: millicores,
            cpu_wait_percent,
            ..NodeResources::default()
        };
        let reports = ["node-2", "node-3"].into_iter().zip(others).map(|(name, other)| {
            NodeReport { resources: other.map(figures), ..node(name, name, &[]) }
        });
        is_far_behind(&Registry::new(reports.collect()), &"node-1".parse().unwrap(), figures(own))
    }

    #[test]
    fn a_node_is_left_only_if_all_others_are_far_better() {
        let ample = Some((2_000, 5));
        assert!(is_left((30, 95), &[ample, ample]));

        assert!(!is_left((30, 10), &[ample, ample]), "it is only idle");
        assert!(!is_left((200, 95), &[Some((200, 5)); 2]), "the load would follow");
        assert!(!is_left((30, 95), &[ample, Some((2_000, 60))]), "the whole machine is busy");
        assert!(!is_left((30, 95), &[ample, None]), "one node's figures are unknown");
        assert!(!is_left((30, 95), &[]), "there is no other node");
    }

    #[test]
    fn only_a_restarted_node_returns_before_its_figures_cover_its_fault() {
        let (start, name) = (Instant::now(), "node-1".parse::<NodeId>().unwrap());
        let held_seconds = |restarted_at: Option<u64>| {
            let mut exclusions = Exclusions::default();
            let is_held = |second: &u64| {
                let resources = (restarted_at != Some(*second)).then(NodeResources::default);
                let report = NodeReport { resources, ..node("node-1", "node-1", &[]) };
                let now = start + Duration::from_secs(*second);
                exclusions.update(
                    &BTreeSet::from([name.clone()]),
                    &Registry::new(vec![report]),
                    now,
                );
                exclusions.awaits_figures(&name, now)
            };
            (0..20).filter(is_held).count()
        };
        assert_eq!([held_seconds(None), held_seconds(Some(1))], [8, 1]);
    }

    #[test]
    fn throttling_is_measured_between_two_readings_of_a_quota() {
        let (start, mut throttling) = (Instant::now(), Throttling::default());
        let mut read = |at_ms, throttled_ms: Option<u64>| {
            let quota = |ms| CpuQuota { millicores: 30, throttled: Duration::from_millis(ms) };
            let now = start + Duration::from_millis(at_ms);
            throttling.measure(now, throttled_ms.map(quota)).map(|it| it.cpu_wait_percent)
        };

        assert_eq!([read(0, None), read(200, Some(5_000))], [None, None]);
        assert_eq!([read(400, Some(5_100)), read(600, Some(5_500))], [Some(50), Some(100)]);
    }

    /// All nodes may have got this quota since their last reports.
    #[test]
    fn a_usable_quota_is_left_to_the_reports() {
        let (start, mut throttling) = (Instant::now(), Throttling::default());
        for elapsed in [Duration::ZERO, Duration::from_secs(1)] {
            let quota = CpuQuota { millicores: 200, throttled: elapsed };
            assert_eq!(throttling.measure(start + elapsed, Some(quota)), None);
        }
    }
}
