//! Frees commits from a slow node that cannot be avoided, because other nodes are avoided for their broken links.
//!
//! Only a minority of the nodes is avoided, and the latest faults come first. A broken link counts against whichever end was
//! noticed, although avoiding the other end would do as well. That other end may be the slow node itself, or one node that
//! several avoided ones cannot reach. Excluding it instead leaves a place for the slow node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_types::NodeId;
use tokio::time::Instant;

use super::probation::Outcome;

/// A change of the avoided nodes that does not increase their number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Exchange {
    /// The node for which commits wait.
    pub(super) slow: NodeId,
    /// The other nodes to avoid from now on.
    pub(super) far_ends: BTreeSet<NodeId>,
    /// The avoided nodes whose only fault is that they cannot reach the slow node or the far ends.
    pub(super) released: BTreeSet<NodeId>,
}

impl Exchange {
    /// Looks for an exchange that avoids `slow`. `outcomes` has the latest test of each excluded node.
    pub(super) fn find(
        slow: &NodeId,
        avoided: &BTreeSet<NodeId>,
        outcomes: &BTreeMap<NodeId, Outcome>,
    ) -> Option<Exchange> {
        let mut cuts = BTreeMap::new();
        for (node, Outcome { cut_from, .. }) in outcomes {
            if avoided.contains(node) && !cut_from.is_empty() {
                cuts.insert(node, cut_from);
            }
        }

        // Trying one node's peers at a time suffices in a cluster of up to six nodes, which avoids at most two.
        for peers in cuts.values() {
            let far_ends: BTreeSet<NodeId> =
                peers.iter().filter(|peer| *peer != slow).cloned().collect();
            let mut released = BTreeSet::new();
            for (&node, peers) in &cuts {
                if peers.iter().all(|peer| peer == slow || far_ends.contains(peer)) {
                    released.insert(node.clone());
                }
            }
            if far_ends.len() < released.len() && far_ends.is_disjoint(avoided) {
                return Some(Exchange { slow: slow.clone(), far_ends, released });
            }
        }
        None
    }
}

/// Times how long the tests have suggested the same exchange.
#[derive(Default)]
pub(super) struct Proposal(Option<(Exchange, Instant)>);

impl Proposal {
    /// Records the result of a round of tests, and returns the time for which it has not changed.
    pub(super) fn update(&mut self, exchange: Option<&Exchange>, now: Instant) -> Duration {
        if self.0.as_ref().map(|(proposed, _)| proposed) != exchange {
            self.0 = exchange.map(|exchange| (exchange.clone(), now));
        }
        self.0.as_ref().map_or(Duration::ZERO, |(_, since)| now - *since)
    }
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

    /// Returns the far ends and the released nodes, if node 1 is slow, and nodes 2 and 3 are avoided with these outcomes.
    fn find(outcomes: [Outcome; 2]) -> Option<(BTreeSet<NodeId>, BTreeSet<NodeId>)> {
        let avoided = nodes(&[2, 3]);
        let outcomes = avoided.iter().cloned().zip(outcomes).collect();
        let exchange = Exchange::find(&"node-1".parse().unwrap(), &avoided, &outcomes)?;
        Some((exchange.far_ends, exchange.released))
    }

    #[test]
    fn the_far_ends_are_avoided_only_if_that_leaves_a_place_for_the_slow_node() {
        assert_eq!(find([cut_from(&[4]), cut_from(&[1, 4])]), Some((nodes(&[4]), nodes(&[2, 3]))));
        assert_eq!(find([cut_from(&[4]), cut_from(&[5])]), None);
        assert_eq!(find([cut_from(&[4, 5]), cut_from(&[4, 5])]), None);

        // A node with a fault of its own keeps its place.
        let slow = || TestResult::Slow("its disk is slow".to_owned()).into();
        assert_eq!(find([slow(), cut_from(&[1])]), Some((nodes(&[]), nodes(&[3]))));
        assert_eq!(find([slow(), cut_from(&[4])]), None);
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
