//! Decides when a running node must stop, because a greeting shows that it should never have started. Pure.
//!
//! The checks at a node's start need the other side to be reachable. These rules apply once it is.
//!
//! | conflict | the node that stops |
//! |---|---|
//! | A data directory and its copy both run. | The one that started later. |
//! | A node lost its disk, and founded a cluster while the rest of its own was unreachable. | That node, if it is still alone. |
//!
//! Any other meeting of two clusters is only logged, because the live one cannot be told from a leftover disk.

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::{ClusterId, NodeId};

use super::greeting::Greeting;

/// The reason why a node stops.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Conflict {
    /// The sender has this node's identity, and started earlier.
    Copy,
    /// These nodes belong to a cluster that this node was part of before it lost its disk.
    SecondFounding(BTreeSet<NodeId>),
}

/// Collects the evidence against this node.
#[derive(Default)]
pub(super) struct Conflicts {
    /// The nodes that have greeted from each other cluster in which this node's name occurs.
    claimants: BTreeMap<ClusterId, BTreeSet<NodeId>>,
}

impl Conflicts {
    /// Examines the greeting of another process. `is_alone` is true if this node has never known another in its cluster.
    pub(super) fn note(
        &mut self,
        own: &Greeting,
        peer: &Greeting,
        is_alone: bool,
    ) -> Option<Conflict> {
        let (ours, theirs) = own.cluster().zip(peer.cluster())?;
        if peer.node == own.node {
            // A delay only makes the sender look younger, so the two never both stop.
            return (ours == theirs && peer.uptime_ms > own.uptime_ms).then_some(Conflict::Copy);
        }
        if ours == theirs || !is_alone || !peer.key_nodes().any(|node| *node == own.node) {
            return None;
        }

        // A single node may be a leftover disk, which must not stop a live cluster.
        let claimants = self.claimants.entry(theirs).or_default();
        claimants.insert(peer.node.clone());
        (claimants.len() > 1).then(|| Conflict::SecondFounding(claimants.clone()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::coordinators::Heard;

    fn greeting(node: &str, cluster: u128, founder: &str, uptime_ms: u64) -> Greeting {
        let file = json!({"cluster": ClusterId(cluster), "initial_nodes": [founder]});
        Greeting {
            node: node.parse().unwrap(),
            incarnation: plinth_types::Incarnation(1),
            host: node.to_owned(),
            seeds: BTreeSet::new(),
            cluster_file: Some(serde_json::from_value(file).unwrap()),
            member_of: None,
            coordinators: Heard::default(),
            peers: BTreeSet::new(),
            uptime_ms,
            intent: Default::default(),
        }
    }

    #[test]
    fn only_an_older_namesake_in_the_same_cluster_stops_a_node() {
        let own = greeting("a", 1, "a", 500);
        let note = |peer| Conflicts::default().note(&own, &peer, true);

        assert_eq!(note(greeting("a", 1, "a", 501)), Some(Conflict::Copy));
        assert_eq!(note(greeting("a", 1, "a", 500)), None);
        assert_eq!(note(greeting("a", 2, "a", 501)), None);
        assert_eq!(note(Greeting { cluster_file: None, ..greeting("a", 1, "a", 501) }), None);
    }

    #[test]
    fn only_a_lone_node_that_two_nodes_of_one_cluster_claim_has_founded_by_mistake() {
        let stops = |is_alone, peers: [(&str, u128, &str); 2]| {
            let (own, mut conflicts) = (greeting("a", 1, "a", 0), Conflicts::default());
            peers.into_iter().any(|(node, cluster, founder)| {
                conflicts.note(&own, &greeting(node, cluster, founder, 0), is_alone).is_some()
            })
        };

        assert!(stops(true, [("b", 2, "a"), ("c", 2, "a")]));
        assert!(!stops(false, [("b", 2, "a"), ("c", 2, "a")]));
        assert!(!stops(true, [("b", 2, "a"), ("b", 2, "a")]));
        assert!(!stops(true, [("b", 2, "a"), ("c", 3, "a")]));
        assert!(!stops(true, [("b", 2, "b"), ("c", 2, "b")]));
        assert!(!stops(true, [("b", 1, "a"), ("c", 1, "a")]));
    }
}
