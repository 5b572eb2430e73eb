//! Finds out from late heartbeats that the nodes are busy, before one is so late that the epoch ends. No I/O.
//!
//! A node that is short of processor time sends many heartbeats a little late, and now and then one very late. If several nodes
//! do, leaving one out would not help, so the timeouts should grow. One slow node alone must be noticed as quickly as ever.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use plinth_types::NodeId;
use tokio::time::Instant;

/// How long a late heartbeat counts against its node.
const MEMORY: Duration = Duration::from_secs(10);
/// The delays within that time that make a node slow. A retransmission now and then does not.
const DELAYS: usize = 3;

#[derive(Clone)]
struct NodeTimes {
    heard: Instant,
    /// The arrival of the node's last late heartbeat.
    late: Option<Instant>,
    /// The ends of the last [`DELAYS`] delays that were attributed to the node, oldest first.
    delays: VecDeque<Instant>,
}

impl NodeTimes {
    fn new(now: Instant) -> NodeTimes {
        NodeTimes { heard: now, late: None, delays: VecDeque::new() }
    }

    /// Records a delay, unless another component's heartbeat has shown the same one.
    fn add_delay(&mut self, gap: Duration, now: Instant) {
        if self.delays.back().is_none_or(|last| now - *last >= gap) {
            self.delays.push_back(now);
        }
        if self.delays.len() > DELAYS {
            self.delays.pop_front();
        }
    }

    fn is_slow(&self, now: Instant) -> bool {
        self.delays.len() == DELAYS && self.delays.iter().all(|end| now - *end < MEMORY)
    }
}

/// The recent late heartbeats of the nodes with a component.
pub(super) struct LateHeartbeats {
    /// The director's node.
    own: NodeId,
    nodes: BTreeMap<NodeId, NodeTimes>,
}

impl LateHeartbeats {
    pub(super) fn new(own: NodeId, now: Instant) -> LateHeartbeats {
        LateHeartbeats { nodes: BTreeMap::from([(own.clone(), NodeTimes::new(now))]), own }
    }

    /// Records a heartbeat that follows its component's previous one after `gap`. It is late if that is over half of `timeout`.
    ///
    /// Returns the nodes that have often been late recently, if this heartbeat is late and there are several. Otherwise returns none.
    pub(super) fn record(
        &mut self,
        node: &NodeId,
        gap: Duration,
        timeout: Duration,
        now: Instant,
    ) -> BTreeSet<NodeId> {
        let threshold = timeout / 2;
        let times = self.nodes.entry(node.clone()).or_insert_with(|| NodeTimes::new(now));
        times.heard = now;
        if gap <= threshold {
            return BTreeSet::new();
        }
        times.late = Some(now);

        // A pause of the director or of its network delays all heartbeats at once. Another node must have been on time.
        let has_witness = self.nodes.iter().any(|(other, times)| {
            let was_late = times.late.is_some_and(|late| now - late < gap);
            other != node && *other != self.own && now - times.heard <= threshold && !was_late
        });
        let culprit = if has_witness { node } else { &self.own };
        if let Some(times) = self.nodes.get_mut(culprit) {
            times.add_delay(gap, now);
        }

        let mut slow = BTreeSet::new();
        for (node, times) in &self.nodes {
            if times.is_slow(now) {
                slow.insert(node.clone());
            }
        }
        if slow.len() > 1 { slow } else { BTreeSet::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds 30 s of heartbeats to a director on `node-1`, and returns the largest number of slow nodes. Each pause names the
    /// nodes whose heartbeats are held back for 300 ms, and the seconds at which that begins.
    fn slow_nodes(pauses: &[(&[u32], &[u64])]) -> usize {
        let origin = Instant::now();
        let name = |number: u32| format!("node-{number}").parse::<NodeId>().unwrap();
        let mut heartbeats = LateHeartbeats::new(name(1), origin);
        let mut last = BTreeMap::new();
        let mut largest = 0;

        for ms in (0..30_000_u64).step_by(100) {
            for node in 1..=3 {
                let is_held = pauses.iter().any(|(nodes, seconds)| {
                    nodes.contains(&node) && seconds.contains(&(ms / 1_000)) && ms % 1_000 < 200
                });
                if !is_held {
                    let gap = Duration::from_millis(ms - last.insert(node, ms).unwrap_or(ms));
                    let now = origin + Duration::from_millis(ms);
                    let slow = heartbeats.record(&name(node), gap, Duration::from_millis(400), now);
                    largest = largest.max(slow.len());
                }
            }
        }
        largest
    }

    #[test]
    fn nodes_that_are_late_independently_are_slow() {
        assert_eq!(slow_nodes(&[(&[2], &[1, 3, 5]), (&[3], &[2, 4, 6])]), 2);
        assert_eq!(slow_nodes(&[(&[1], &[1, 4, 7]), (&[2], &[2, 5, 8]), (&[3], &[3, 6, 9])]), 3);
    }

    #[test]
    fn one_node_or_rare_delays_are_no_sign_of_a_slow_cluster() {
        assert_eq!(slow_nodes(&[(&[2], &[1, 2, 3, 4]), (&[3], &[5, 6])]), 0);
        assert_eq!(slow_nodes(&[(&[2], &[1, 7, 13]), (&[3], &[2, 8, 14])]), 0);
        assert_eq!(slow_nodes(&[(&[1, 2, 3], &[1, 2, 3]), (&[2, 3], &[4, 5, 6])]), 0);
    }
}
