//! Chooses the nodes of an exchange from the tests of the excluded ones, and its time. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_types::NodeId;
use tokio::time::Instant;

use crate::watchdog::probation::Outcome;

/// The backlog that postpones an exchange by a second. A log copies about ten times as much in that time.
const BACKLOG_BYTES_PER_SECOND: u64 = 8 << 20;
/// The longest wait for a backlog. One that keeps growing would otherwise postpone the exchange for good.
const MAX_BACKLOG_WAIT: Duration = Duration::from_secs(60);

/// A change of the excluded nodes after which all of them can be avoided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Exchange {
    /// The node for which commits wait.
    pub(super) slow: NodeId,
    /// The other nodes to avoid from now on.
    pub(super) far_ends: BTreeSet<NodeId>,
    /// The excluded nodes whose only fault is that they cannot reach the slow node or the far ends.
    pub(super) released: BTreeSet<NodeId>,
}

impl Exchange {
    /// Looks for an exchange that avoids `slow`. `excluded` are the excluded nodes that run, and `outcomes` their latest tests.
    pub(super) fn find(
        slow: &NodeId,
        excluded: &BTreeSet<NodeId>,
        max_avoided: usize,
        outcomes: &BTreeMap<NodeId, Outcome>,
    ) -> Option<Exchange> {
        let mut cuts = BTreeMap::new();
        for (node, Outcome { cut_from, .. }) in outcomes {
            if node != slow && excluded.contains(node) && !cut_from.is_empty() {
                cuts.insert(node, cut_from);
            }
        }

        // Trying one node's peers at a time suffices in a cluster of up to six nodes, which has a place for only one far end.
        for peers in cuts.values() {
            let far_ends: BTreeSet<NodeId> =
                peers.iter().filter(|peer| *peer != slow).cloned().collect();
            let mut released = BTreeSet::new();
            for (&node, peers) in &cuts {
                let is_cured = peers.iter().all(|peer| peer == slow || far_ends.contains(peer));
                if is_cured && !far_ends.contains(node) {
                    released.insert(node.clone());
                }
            }

            let remaining: BTreeSet<&NodeId> =
                excluded.difference(&released).chain(&far_ends).chain([slow]).collect();
            if !released.is_empty() && remaining.len() <= max_avoided {
                return Some(Exchange { slow: slow.clone(), far_ends, released });
            }
        }
        None
    }
}

/// Times how long the tests have suggested the same exchange.
#[derive(Default)]
pub(crate) struct Proposal(Option<(Exchange, Instant)>);

impl Proposal {
    /// Records the result of a round of tests, and returns the time for which it has not changed.
    pub(super) fn update(&mut self, exchange: Option<&Exchange>, now: Instant) -> Duration {
        if self.0.as_ref().map(|(proposed, _)| proposed) != exchange {
            self.0 = exchange.map(|exchange| (exchange.clone(), now));
        }
        self.0.as_ref().map_or(Duration::ZERO, |(_, since)| now - *since)
    }
}

/// Returns how long slow commits are preferable to a pause in which a log copies this backlog. It may drain meanwhile.
pub(super) fn backlog_wait(bytes: u64) -> Duration {
    Duration::from_secs(bytes / BACKLOG_BYTES_PER_SECOND).min(MAX_BACKLOG_WAIT)
}

#[cfg(test)]
mod tests {
    use plinth_api::node_faults::TestResult;

    use super::*;

    fn nodes(numbers: &[u32]) -> BTreeSet<NodeId> {
        numbers.iter().map(|number| format!("node-{number}").parse().unwrap()).collect()
    }

    fn cut_from(peers: &[u32]) -> Outcome {
        Outcome {
            result: TestResult::Failed("it cannot connect".to_owned()),
            cut_from: nodes(peers),
        }
    }

    /// Returns the far ends and the released nodes, if node 1 of five is slow, and nodes 2 and 3 are excluded with these outcomes.
    fn find(outcomes: [Outcome; 2]) -> Option<(BTreeSet<NodeId>, BTreeSet<NodeId>)> {
        let excluded = nodes(&[2, 3]);
        let outcomes = excluded.iter().cloned().zip(outcomes).collect();
        let exchange = Exchange::find(&"node-1".parse().unwrap(), &excluded, 2, &outcomes)?;
        Some((exchange.far_ends, exchange.released))
    }

    #[test]
    fn the_far_ends_are_avoided_only_if_that_leaves_a_place_for_the_slow_node() {
        assert_eq!(find([cut_from(&[4]), cut_from(&[1, 4])]), Some((nodes(&[4]), nodes(&[2, 3]))));
        assert_eq!(find([cut_from(&[4]), cut_from(&[5])]), None);
        assert_eq!(find([cut_from(&[4, 5]), cut_from(&[4, 5])]), None);
        assert_eq!(find([cut_from(&[3]), cut_from(&[2])]), Some((nodes(&[3]), nodes(&[2]))));

        // A node with a fault of its own keeps its place.
        let slow = || TestResult::Slow("its disk is slow".to_owned()).into();
        assert_eq!(find([slow(), cut_from(&[1])]), Some((nodes(&[]), nodes(&[3]))));
        assert_eq!(find([slow(), cut_from(&[4])]), None);
    }

    #[test]
    fn a_backlog_postpones_an_exchange_by_at_most_a_minute() {
        let waits = [1 << 20, 64 << 20, 320 << 20, u64::MAX].map(backlog_wait);
        assert_eq!(waits.map(|wait| wait.as_secs()), [0, 8, 40, 60]);
    }

    #[test]
    fn a_proposal_begins_again_when_the_tests_change() {
        let slow = "node-1".parse().unwrap();
        let first = Exchange { slow, far_ends: nodes(&[]), released: nodes(&[2]) };
        let second = Exchange { released: nodes(&[3]), ..first.clone() };

        let (mut proposal, began) = (Proposal::default(), Instant::now());
        let rounds = [Some(&first), Some(&first), None, Some(&first), Some(&second), Some(&second)];
        let ages = rounds.into_iter().zip(0..).map(|(exchange, second)| {
            proposal.update(exchange, began + Duration::from_secs(second)).as_secs()
        });
        assert_eq!(ages.collect::<Vec<_>>(), [0, 1, 0, 0, 0, 1]);
    }
}
