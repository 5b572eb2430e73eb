//! Judges each node by the delay that it adds to commits, compared with the other nodes. Pure.
//!
//! A node that runs for 15 ms in every 165 misses no timeout, and yet nearly every commit waits for it. Such *pauses* show in
//! the director's requests, whether the hypervisor, a quota or the network causes them. The other delay is a log's sync.
//!
//! Busy machines have such moments too, together or by turns. A delay therefore counts only if a node has it in most of the
//! recent rounds, while its peers have little even in their bad ones.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use plinth_api::log::SyncTimes;
use plinth_types::{NodeId, ServiceRef, Version};

/// The shortest pause, and the shortest sync, that make a node slow.
pub(super) const PAUSE_MS: u64 = 30;
pub(super) const SLOW_MS: u64 = 150;
/// How many times its peers' delay a slow node has.
const FACTOR: u64 = 5;
/// The factor for syncs that stay slow. It is lower because a sustained load lengthens the syncs of healthy disks too.
const LASTING_SYNC_FACTOR: u64 = 2;
/// The number of rounds that are compared.
const ROUNDS: usize = 15;

/// One measurement of the nodes.
#[derive(Default)]
pub(super) struct Round {
    /// How much too late the director woke up for it.
    pub(super) lateness_ms: u64,
    /// The pause before each node's response, as the director saw it.
    pub(super) pauses_ms: BTreeMap<NodeId, u64>,
    /// The nodes whose pauses would go with their roles to any other node.
    pub(super) busy: BTreeSet<NodeId>,
    pub(super) logs: Vec<(ServiceRef, SyncTimes)>,
    /// The newest version of any log.
    pub(super) end: Option<Version>,
    /// How long the slowest log took to respond.
    pub(super) round_trip: Duration,
}

/// One kind of delay of each node, in milliseconds, for the last [`ROUNDS`] rounds.
#[derive(Default)]
struct Series(VecDeque<BTreeMap<NodeId, u64>>);

impl Series {
    fn push(&mut self, round: BTreeMap<NodeId, u64>) {
        self.0.push_front(round);
        self.0.truncate(ROUNDS);
    }

    /// Returns the delay that a node has reached in more than `count` rounds.
    fn reached(&self, node: &NodeId, count: usize) -> u64 {
        let mut delays: Vec<u64> = self.0.iter().filter_map(|it| it.get(node).copied()).collect();
        delays.sort_unstable();
        delays.into_iter().nth_back(count).unwrap_or(0)
    }

    /// Returns a node's median delay, if that is at least `least_ms`, and `factor` times the upper quartile of most of its peers.
    fn excess(&self, node: &NodeId, least_ms: u64, factor: u64) -> Option<u64> {
        let peers = self.0.front()?.keys().filter(|peer| *peer != node);
        let mut peers: Vec<u64> =
            peers.map(|peer| self.reached(peer, (self.0.len() - 1) / 4)).collect();
        peers.sort_unstable();

        // One peer alone cannot show which of the two is at fault.
        let own = self.reached(node, ROUNDS / 2);
        (peers.len() > 1 && own >= least_ms.max(factor * peers[peers.len() / 2])).then_some(own)
    }
}

/// The delays that the nodes have recently had.
#[derive(Default)]
pub(super) struct Delays {
    latest: Round,
    pauses: Series,
    syncs: Series,
    /// The rounds for which each node's pauses may still be due to load.
    excused: BTreeMap<NodeId, usize>,
}

impl Delays {
    /// Adds a round that a director on the node `own` has measured.
    pub(super) fn record(&mut self, own: &NodeId, round: Round) {
        // The node that measures may be the one that pauses. It then wakes up late, or sees the same pause at all others.
        let mut pauses = round.pauses_ms.clone();
        let local = pauses.remove(own).unwrap_or(0);
        let shortest = pauses.values().copied().min().unwrap_or(0);
        let are_alike = pauses.values().all(|pause| *pause <= shortest + shortest / 4);
        let common = if are_alike && pauses.len() > 1 { shortest } else { 0 };
        for pause in pauses.values_mut() {
            *pause -= common;
        }
        pauses.insert(own.clone(), round.lateness_ms.max(local).max(common));
        self.pauses.push(pauses);

        // An idle log keeps reporting the same syncs.
        if round.end > self.latest.end {
            let median = |(log, syncs): &(ServiceRef, SyncTimes)| {
                Some((log.node.clone(), syncs.median_ms()?))
            };
            self.syncs.push(round.logs.iter().filter_map(median).collect());
        }

        self.excused.retain(|_, rounds| {
            *rounds -= 1;
            *rounds > 0
        });
        self.excused.extend(round.busy.iter().map(|node| (node.clone(), ROUNDS)));
        self.latest = round;
    }

    pub(super) const fn round_trip(&self) -> Duration {
        self.latest.round_trip
    }

    /// Returns a node's usual pause, if it keeps pausing and the others do not.
    pub(super) fn pause_ms(&self, node: &NodeId) -> Option<u64> {
        self.pauses.excess(node, PAUSE_MS, FACTOR)
    }

    /// Returns the nodes that keep pausing although they are not busy, each with its usual pause.
    pub(super) fn pausing(&self) -> Vec<(&NodeId, u64)> {
        let nodes = self.pauses.0.front().into_iter().flat_map(BTreeMap::keys);
        let nodes = nodes.filter(|node| !self.excused.contains_key(*node));
        nodes.filter_map(|node| Some((node, self.pause_ms(node)?))).collect()
    }

    /// Whether a sync of this length on `node` is slow. If all disks are, none is.
    pub(super) fn is_slow_sync(&self, node: &NodeId, ms: u64) -> bool {
        let others = self.latest.logs.iter().filter(|(log, _)| log.node != *node);
        let mut others: Vec<u64> = others.map(|(_, syncs)| syncs.latest_ms()).collect();
        others.sort_unstable();
        let usual = others.get(others.len().saturating_sub(1) / 2);
        usual.is_some_and(|usual| ms >= SLOW_MS.max(FACTOR * usual))
    }

    /// Returns a log with a slow disk, and the time of its syncs. If all of its latest syncs are slow, one round is enough.
    pub(super) fn slow_log(&self) -> Option<(&ServiceRef, u64)> {
        self.latest.logs.iter().find_map(|(log, syncs)| {
            let shortest = syncs.recent_ms.iter().copied().min()?;
            if syncs.recent_ms.len() >= SyncTimes::KEPT && self.is_slow_sync(&log.node, shortest) {
                Some((log, shortest))
            } else if syncs.median_ms()? >= SLOW_MS {
                Some((log, self.syncs.excess(&log.node, SLOW_MS, LASTING_SYNC_FACTOR)?))
            } else {
                None
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::service;

    fn log(number: usize) -> ServiceRef {
        service(&format!("log-1@node-{number}"))
    }

    /// Returns the first node that a director on `node-1` finds to pause within a minute. `measure` returns the director's
    /// lateness and its pauses with the other two nodes in a round. `node-1` is busy in the first `busy_rounds`.
    fn pausing(busy_rounds: u64, measure: impl Fn(u64) -> [u64; 3]) -> Option<(String, u64)> {
        let mut delays = Delays::default();
        (1..=60).find_map(|turn| {
            let [lateness_ms, second, third] = measure(turn);
            let pauses_ms = [(log(2).node, second), (log(3).node, third)].into();
            let busy = (turn <= busy_rounds).then(|| log(1).node).into_iter().collect();
            delays.record(&log(1).node, Round { lateness_ms, pauses_ms, busy, ..Round::default() });
            delays.pausing().first().map(|(node, _)| (node.to_string(), turn))
        })
    }

    #[test]
    fn only_a_node_that_alone_keeps_pausing_is_found() {
        let found = |node: &str| Some((node.to_owned(), 8));
        assert_eq!(pausing(0, |_| [70, 1, 2]), found("node-1"));
        assert_eq!(pausing(0, |_| [0, 70, 72]), found("node-1"));
        assert_eq!(pausing(0, |_| [1, 70, 2]), found("node-2"));

        let by_turns = |turn: u64| [0, 1, 2].map(|node| if turn / 3 % 3 == node { 200 } else { 0 });
        assert_eq!(pausing(0, by_turns), None);
        assert_eq!(pausing(0, |turn| [37, 59, 83].map(|step| turn * step % 150)), None);
        assert_eq!(pausing(0, |turn| [if turn < 8 { 300 } else { 0 }, 0, 0]), None);
        assert_eq!(pausing(20, |turn| [if turn <= 20 { 70 } else { 0 }, 0, 0]), None);
    }

    /// Returns the slow node after these syncs have been reported in 20 rounds, of which the first `active` had commits.
    fn slow_node(active: u64, recent: [[u64; 5]; 3]) -> Option<String> {
        let mut delays = Delays::default();
        for turn in 1..=20 {
            let logs = recent.iter().zip(1..).map(|(recent, number)| {
                (log(number), SyncTimes { recent_ms: recent.to_vec(), pending_ms: 0 })
            });
            let end = Some(Version(active.min(turn)));
            delays.record(&log(1).node, Round { logs: logs.collect(), end, ..Round::default() });
        }
        delays.slow_log().map(|(log, _)| log.node.to_string())
    }

    #[test]
    fn a_disk_is_slow_only_if_it_stays_much_slower_than_the_others() {
        assert_eq!(slow_node(1, [[2; 5], [400; 5], [3; 5]]).as_deref(), Some("node-2"));
        assert_eq!(slow_node(20, [[2; 5], [2, 2, 2, 2, 700], [3; 5]]), None);
        assert_eq!(slow_node(20, [[1; 5], [40; 5], [1; 5]]), None);
        assert_eq!(slow_node(20, [[300; 5], [400; 5], [200; 5]]), None);

        let under_load = [[100; 5], [400, 400, 20, 400, 400], [120; 5]];
        assert_eq!(slow_node(20, under_load).as_deref(), Some("node-2"));
        assert_eq!(slow_node(1, under_load), None);
    }
}
