//! Decides when an empty node adopts a cluster file, and when it creates one (invariant 11).
//!
//! | hazard | rule |
//! |---|---|
//! | A silent node has data. | Every listed host must respond, as the expected node, and be empty. |
//! | Nodes start at the same time, perhaps with different lists. | All must have the same list, and only the first by name founds. |
//! | An unlisted node has data. | Members greet the listed hosts every second, and the founder waits longer than that. |
//! | The founder crashes. | The file is durable before it is sent. |
//! | The founder loses its disk while the file is in flight. | Before the cold start, the file is taken only from responses, which time out within the founder's wait. |
//! | The founder loses its disk after an unlisted node took the file. | Before the cold start, only initial nodes take it. |

use std::collections::BTreeMap;
use std::time::Duration;

use plinth_types::{Incarnation, NodeId};
use tokio::time::Instant;

use super::greeting::{Greeting, Seed};

/// How a greeting arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Request,
    Response,
}

/// Returns true if a node without a cluster file takes the one in `peer`.
pub(super) fn may_adopt(own: &NodeId, peer: &Greeting, direction: Direction) -> bool {
    peer.cluster_file.as_ref().is_some_and(|file| {
        peer.member_of.is_some()
            || (direction == Direction::Response && file.initial_nodes.contains(own))
    })
}

/// An unbroken series of responses in which one process was empty.
struct EmptyPeriod {
    node: NodeId,
    incarnation: Incarnation,
    first: Instant,
    last: Instant,
}

/// The evidence that no cluster exists yet.
pub(super) struct Survey {
    own: NodeId,
    wait: Duration,
    /// For each listed host, how long it has been empty, or why it does not count.
    seeds: BTreeMap<Seed, Result<EmptyPeriod, String>>,
    /// The last greeting of a node with a cluster, or else the start.
    quiet_since: Instant,
}

impl Survey {
    pub(super) fn new(own: NodeId, seeds: &[Seed], wait: Duration, now: Instant) -> Survey {
        let seeds = seeds.iter().map(|seed| (seed.clone(), Err("has not responded".to_owned())));
        Survey { own, wait, seeds: seeds.collect(), quiet_since: now }
    }

    /// Restarts the wait, because some node has a cluster.
    pub(super) fn note_cluster(&mut self, now: Instant) {
        self.quiet_since = now;
    }

    /// Records the outcome of greeting a listed host.
    pub(super) fn note(&mut self, seed: &Seed, response: Result<&Greeting, String>, now: Instant) {
        let period = response.and_then(|peer| {
            if peer.cluster().is_some() {
                return Err("is founding a cluster".to_owned());
            }
            if !self.seeds.keys().map(|seed| &seed.host).eq(&peer.seeds) {
                return Err("was started with a different --join".to_owned());
            }

            let first = match self.seeds.get(seed) {
                Some(Ok(period)) if period.incarnation == peer.incarnation => period.first,
                _ => now,
            };
            Ok(EmptyPeriod {
                node: peer.node.clone(),
                incarnation: peer.incarnation,
                first,
                last: now,
            })
        });
        self.seeds.insert(seed.clone(), period);
    }

    /// Returns the initial nodes if this node founds the cluster now, or else the reason to wait. `ignores_silence` is a
    /// deliberate fault for the simulation.
    pub(super) fn decide(&self, ignores_silence: bool) -> Result<Vec<NodeId>, String> {
        let obstacles = self.seeds.iter().filter_map(|(seed, period)| {
            period.as_ref().err().map(|reason| format!("{} {reason}", seed.host))
        });
        let obstacles: Vec<String> = obstacles.collect();
        if !obstacles.is_empty() && !ignores_silence {
            return Err(obstacles.join("; "));
        }

        // Shorter names come first, so that node-2 precedes node-10.
        let periods = || self.seeds.values().flatten();
        let mut nodes: Vec<NodeId> = periods().map(|period| period.node.clone()).collect();
        nodes.sort_by_key(|node| (node.as_str().len(), node.clone()));
        if let Some(pair) = nodes.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(format!("two entries of --join lead to node {}", pair[0]));
        }

        let begin = periods().map(|period| period.first).fold(self.quiet_since, Instant::max);
        let has_waited = periods().all(|period| period.last >= begin + self.wait);
        if has_waited && nodes.first() == Some(&self.own) {
            return Ok(nodes);
        }
        Err("all listed nodes are empty, and the first founds a cluster unless a member appears"
            .to_owned())
    }
}
