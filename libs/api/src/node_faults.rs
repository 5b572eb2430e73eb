//! The nodes' recent faults: the table that the coordinators and the director share, and its rules.
//!
//! A node that ends an epoch is *excluded*: it gets no role while other nodes can serve, and no recovery waits for it. It is
//! readmitted once it has passed every test for a time, which grows with each relapse. Weaker evidence only *warns* a node,
//! and excludes it the second time.
//!
//! Exclusion does not help if all nodes are slow, and each recovery adds to their load. Timeouts that no single node explains
//! therefore lengthen the epoch's timeouts ([`NodeFaults::timeout_ms`]).
//!
//! The table is advice. It is not stored, and no invariant depends on it: if it is lost, the next failure rebuilds it.

use std::collections::BTreeSet;
use std::time::Duration;

use plinth_types::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

use crate::director::FaultyNode;
use crate::shortcomings::Shortcoming;
use crate::{CallError, Endpoint, ErrorCode, Nothing, TransportError};

/// How long a node must pass its tests, after its first exclusion and after each further one. The first is short because a
/// restart is routine. The second ensures that no node causes more than three recoveries in a minute.
const PROBATIONS: [Duration; 4] = [
    Duration::from_secs(2),
    Duration::from_secs(30),
    Duration::from_secs(120),
    Duration::from_secs(600),
];
/// How long a warning lasts, and how much longer than its probation a readmitted node is remembered.
const MEMORY: Duration = Duration::from_secs(60);
/// No timeout grows beyond this.
const MAX_TIMEOUT_MS: u64 = 3_000;

/// The table of a running director, for the coordinators to keep.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FaultsReport {
    /// The director's epoch. The report is ignored once that epoch has ended.
    pub epoch: Epoch,
    /// The nodes with recent faults. The node with the latest fault is last.
    pub faulty_nodes: Vec<FaultyNode>,
}

/// `PUT /v1/node_faults`, at each coordinator.
pub const REPORT_FAULTS: Endpoint<FaultsReport, Nothing> = Endpoint::put("/v1/node_faults");

/// Returns true if a call has failed because its process no longer exists. The caller must have its own, shorter time limit,
/// since a connection that times out looks like a refused one.
#[must_use]
pub fn is_gone(error: &CallError) -> bool {
    use TransportError::{Broken, Connect};
    matches!(error, CallError::Transport(Connect { .. } | Broken { .. }))
        || error.code() == Some(ErrorCode::WrongIncarnation)
}

/// Returns how many of the running nodes the commit path can avoid.
#[must_use]
pub const fn max_avoided(running: usize) -> usize {
    running.saturating_sub(1) / 2
}

/// The result of one test of an excluded node. A reason is a clause such as `it cannot connect to node-2`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TestResult {
    /// The node could serve an epoch.
    Passed,
    /// The node is not running, or is still starting. Its probation begins again.
    Down,
    /// The node is running, but could not serve an epoch. Its probation begins again.
    Failed(String),
    /// The node is slow. Healthy machines have such moments too, so this only postpones the readmission a little.
    Slow(String),
}

#[derive(Clone, Debug)]
struct Entry {
    node: NodeId,
    reason: String,
    is_excluded: bool,
    /// True if the node was running at its last test, and did not pass or was still held.
    is_impaired: bool,
    exclusions: u32,
    /// The epochs that the node has ended by a timeout. Each was a false alarm, unless the node turns out to be down.
    timeouts: u32,
    /// The end of an excluded node's probation, or the time at which any other is forgotten.
    until: Duration,
}

impl Entry {
    fn is_remembered(&self, now: Duration) -> bool {
        self.is_excluded || self.until > now
    }

    fn readmit(&mut self, now: Duration) {
        self.is_excluded = false;
        self.is_impaired = false;
        self.until = now + MEMORY + self.probation();
    }

    fn probation(&self) -> Duration {
        let index = usize::try_from(self.exclusions.saturating_sub(1)).unwrap_or(usize::MAX);
        PROBATIONS[index.min(PROBATIONS.len() - 1)]
    }
}

/// The nodes with recent faults, ordered by their latest fault. `now` is always the time since an origin of the caller's choice.
#[derive(Clone, Debug, Default)]
pub struct NodeFaults(Vec<Entry>);

impl NodeFaults {
    /// Takes over the table of another process.
    #[must_use]
    pub fn inherit(nodes: &[FaultyNode], now: Duration) -> NodeFaults {
        let longest = MEMORY + PROBATIONS[PROBATIONS.len() - 1];
        let entry = |node: &FaultyNode| Entry {
            node: node.node.clone(),
            reason: node.reason.clone(),
            is_excluded: node.excluded,
            is_impaired: false,
            exclusions: node.exclusions,
            timeouts: node.timeouts,
            until: now + Duration::from_millis(node.remaining_ms).min(longest),
        };
        NodeFaults(nodes.iter().map(entry).collect())
    }

    /// Returns the table for another process.
    #[must_use]
    pub fn hand_over(&self, now: Duration) -> Vec<FaultyNode> {
        let node = |entry: &Entry| FaultyNode {
            node: entry.node.clone(),
            reason: entry.reason.clone(),
            excluded: entry.is_excluded,
            exclusions: entry.exclusions,
            timeouts: entry.timeouts,
            remaining_ms: u64::try_from(entry.until.saturating_sub(now).as_millis())
                .unwrap_or(u64::MAX),
        };
        self.0.iter().filter(|entry| entry.is_remembered(now)).map(node).collect()
    }

    fn remembered(&self, node: &NodeId, now: Duration) -> Option<&Entry> {
        self.0.iter().find(|entry| entry.node == *node && entry.is_remembered(now))
    }

    /// Removes a node from the table.
    pub fn forget(&mut self, node: &NodeId) {
        self.0.retain(|entry| entry.node != *node);
    }

    /// Records a fault that may be that of a single process, or of the other end of a connection.
    pub fn warn(&mut self, node: &NodeId, reason: String, now: Duration) {
        if self.remembered(node, now).is_some() {
            return self.exclude(node, reason, now);
        }

        self.forget(node);
        self.0.push(Entry {
            node: node.clone(),
            reason,
            is_excluded: false,
            is_impaired: false,
            exclusions: 0,
            timeouts: 0,
            until: now + MEMORY,
        });
    }

    /// Records a fault of a whole node. It counts as a relapse only if the node has been readmitted since the last one.
    pub fn exclude(&mut self, node: &NodeId, reason: String, now: Duration) {
        let exclusions = self
            .remembered(node, now)
            .map_or(1, |entry| entry.exclusions.saturating_add(u32::from(!entry.is_excluded)));
        let mut entry = Entry {
            node: node.clone(),
            reason,
            is_excluded: true,
            is_impaired: false,
            exclusions,
            timeouts: self.remembered(node, now).map_or(0, |entry| entry.timeouts),
            until: now,
        };
        entry.until += entry.probation();
        if let Some(earlier) = self.remembered(node, now).filter(|earlier| earlier.is_excluded) {
            entry.until = entry.until.max(earlier.until);
        }

        self.forget(node);
        self.0.push(entry);
    }

    /// Records that an excluded node has ended another epoch. That counts as a relapse, and as the latest fault.
    pub fn exclude_again(&mut self, node: &NodeId, now: Duration) {
        let Some(index) = self.0.iter().position(|entry| entry.node == *node && entry.is_excluded)
        else {
            return;
        };
        let mut entry = self.0.remove(index);
        entry.exclusions = entry.exclusions.saturating_add(1);
        entry.until = now + entry.probation();
        self.0.push(entry);
    }

    /// Keeps an excluded node out until this time, unless it goes down. This is for a fault that a single test can miss.
    pub fn hold(&mut self, node: &NodeId, until: Duration) {
        let entry = self.0.iter_mut().find(|entry| entry.node == *node && entry.is_excluded);
        if let Some(entry) = entry {
            entry.until = entry.until.max(until);
        }
    }

    /// Readmits a node without a probation. Its relapses and timeouts are remembered as usual.
    pub fn readmit(&mut self, node: &NodeId, now: Duration) {
        if let Some(entry) = self.0.iter_mut().find(|entry| entry.node == *node) {
            entry.readmit(now);
        }
    }

    /// Returns the time for which a node must pass its tests once it is excluded.
    #[must_use]
    pub fn probation(&self, node: &NodeId) -> Duration {
        let entry = self.0.iter().find(|entry| entry.node == *node);
        entry.map_or(PROBATIONS[0], Entry::probation)
    }

    /// Records that a node's latest fault was a timeout. The node must have been warned or excluded for it.
    pub fn count_timeout(&mut self, node: &NodeId) {
        if let Some(entry) = self.0.iter_mut().find(|entry| entry.node == *node) {
            entry.timeouts = entry.timeouts.saturating_add(1);
        }
    }

    /// Returns a configured timeout, doubled for each recent false alarm that leaving out one node would not have prevented.
    /// The result is at most 3 s, unless more is configured. `running` is the number of running nodes.
    #[must_use]
    pub fn timeout_ms(&self, configured_ms: u64, running: usize, now: Duration) -> u64 {
        let remembered = self.0.iter().filter(|entry| entry.is_remembered(now));
        let counts = remembered.map(|entry| entry.timeouts);
        let total = counts.clone().fold(0, u32::saturating_add);

        // One slow node must be noticed as quickly as ever. Below three nodes none is avoided, so any repetition counts.
        let explained = if running >= 3 { counts.max().unwrap_or(0) } else { 1 };
        let factor = 2_u64.saturating_pow(total.saturating_sub(explained));
        configured_ms.saturating_mul(factor).min(MAX_TIMEOUT_MS).max(configured_ms)
    }

    /// Remembers the false alarms for another minute, because a longer timeout has just prevented the next one.
    pub fn renew_timeouts(&mut self, now: Duration) {
        for entry in &mut self.0 {
            // An excluded node is remembered anyway, and its time is the end of its probation.
            if entry.timeouts > 0 && !entry.is_excluded && entry.is_remembered(now) {
                entry.until = entry.until.max(now + MEMORY);
            }
        }
    }

    /// Records the result of a test. Returns true if the node is readmitted.
    pub fn tested(&mut self, node: &NodeId, result: TestResult, now: Duration) -> bool {
        let entry = self.0.iter_mut().find(|entry| entry.node == *node && entry.is_excluded);
        let Some(entry) = entry else { return false };
        entry.is_impaired = matches!(result, TestResult::Failed(_) | TestResult::Slow(_));

        let probation = entry.probation();
        match result {
            TestResult::Passed if entry.until <= now => entry.readmit(now),
            TestResult::Passed => entry.is_impaired = entry.until > now + probation,
            TestResult::Down => (entry.timeouts, entry.until) = (0, now + probation),
            TestResult::Failed(reason) => {
                (entry.reason, entry.until) = (reason, entry.until.max(now + probation));
            }
            TestResult::Slow(reason) => {
                (entry.reason, entry.until) = (reason, entry.until.max(now + PROBATIONS[0]));
            }
        }
        !entry.is_excluded
    }

    /// Returns the excluded nodes. The node with the latest fault is last.
    pub fn excluded(&self) -> impl DoubleEndedIterator<Item = &NodeId> {
        self.0.iter().filter(|entry| entry.is_excluded).map(|entry| &entry.node)
    }

    /// Returns the excluded nodes that are running and fail their tests.
    pub fn impaired(&self) -> impl Iterator<Item = &NodeId> {
        self.0.iter().filter(|entry| entry.is_impaired).map(|entry| &entry.node)
    }

    /// Returns which of the `running` nodes to keep the commit path off. They are always fewer than half: otherwise the fault
    /// is hardly theirs, and every log could end up on one node. The latest faults come first, since the node that has just
    /// ended an epoch is the likeliest to end the next one.
    #[must_use]
    pub fn avoided(&self, running: &BTreeSet<&NodeId>) -> BTreeSet<NodeId> {
        let excluded = self.excluded().rev().filter(|node| running.contains(node));
        excluded.take(max_avoided(running.len())).cloned().collect()
    }

    /// Describes the exclusions that an operator should know of. A node that has merely been restarted once is not among them.
    #[must_use]
    pub fn describe(&self, avoided: &BTreeSet<NodeId>) -> Vec<(&NodeId, Shortcoming)> {
        let excluded = self.0.iter().filter(|entry| entry.is_excluded);
        let notable = excluded.filter(|entry| entry.is_impaired || entry.exclusions > 1);
        let descriptions = notable.map(|entry| {
            let node = entry.node.clone();
            let mut reason = entry.reason.clone();
            if entry.exclusions > 1 {
                reason += &format!("; it has failed {} times in a row", entry.exclusions);
            }

            let shortcoming = if avoided.contains(&node) {
                let probation_seconds = entry.probation().as_secs();
                Shortcoming::AvoidedNode { node, probation_seconds, reason }
            } else {
                let description = format!(
                    "too few healthy nodes remain for commits to avoid {node}, although {reason}"
                );
                Shortcoming::ImpairedNodes { nodes: vec![node], description }
            };
            (&entry.node, shortcoming)
        });
        descriptions.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn node(number: u32) -> NodeId {
        format!("node-{number}").parse().unwrap()
    }

    /// Passes one test each second, and returns the number of tests until the readmission.
    fn pass_tests(faults: &mut NodeFaults, now: &mut Duration) -> u32 {
        let mut tests = 0;
        loop {
            (*now, tests) = (*now + SECOND, tests + 1);
            if faults.tested(&node(1), TestResult::Passed, *now) {
                return tests;
            }
            assert!(tests < 1_000, "the node is never readmitted");
        }
    }

    #[test]
    fn the_second_warning_within_a_minute_excludes() {
        let mut faults = NodeFaults::default();
        for (second, excluded) in [(0, 0), (100, 0), (130, 1)] {
            faults.warn(&node(1), "silent".to_owned(), second * SECOND);
            assert_eq!(faults.excluded().count(), excluded, "at {second} s");
        }
    }

    #[test]
    fn each_relapse_lengthens_the_probation_across_processes() {
        let (mut faults, mut now) = (NodeFaults::default(), Duration::ZERO);
        for seconds in [2, 30, 120, 600, 600] {
            // A second report of the same outage is no relapse.
            faults.exclude(&node(1), "it was silent".to_owned(), now);
            faults.exclude(&node(1), "it was down".to_owned(), now);

            faults = NodeFaults::inherit(&faults.hand_over(now), Duration::ZERO);
            now = Duration::ZERO;
            assert_eq!(faults.describe(&BTreeSet::new()).len(), usize::from(seconds > 2));
            assert_eq!(pass_tests(&mut faults, &mut now), seconds);
        }
        assert_eq!(faults.hand_over(now + 660 * SECOND), []);
    }

    #[test]
    fn a_failure_restarts_the_probation_and_a_slow_moment_does_not() {
        let failed = TestResult::Failed("it cannot connect to node-2".to_owned());
        let slow = TestResult::Slow("its disk is slow".to_owned());
        for (result, is_impaired, seconds) in
            [(TestResult::Down, false, 30), (failed, true, 30), (slow, true, 10)]
        {
            let (mut faults, mut now) = (NodeFaults::default(), Duration::ZERO);
            faults.exclude(&node(1), "it was down".to_owned(), now);
            pass_tests(&mut faults, &mut now);
            faults.exclude(&node(1), "it was down".to_owned(), now);

            now += 20 * SECOND;
            assert!(!faults.tested(&node(1), result, now));
            assert_eq!(faults.impaired().count(), usize::from(is_impaired));
            assert_eq!(pass_tests(&mut faults, &mut now), seconds);
        }
    }

    #[test]
    fn a_held_node_stays_excluded_and_named_although_it_passes() {
        let (mut faults, mut now) = (NodeFaults::default(), Duration::ZERO);
        faults.exclude(&node(1), "it responds slowly".to_owned(), now);
        faults.hold(&node(1), 20 * SECOND);
        faults = NodeFaults::inherit(&faults.hand_over(now), now);
        faults.exclude(&node(1), "it was silent".to_owned(), now);

        faults.tested(&node(1), TestResult::Passed, now);
        assert_eq!(faults.describe(&BTreeSet::new()).len(), 1);
        assert_eq!(pass_tests(&mut faults, &mut now), 20);
    }

    fn time_out(faults: &mut NodeFaults, number: u32) {
        faults.warn(&node(number), "it was silent".to_owned(), Duration::ZERO);
        faults.count_timeout(&node(number));
    }

    #[test]
    fn timeouts_grow_only_if_no_single_node_explains_the_false_alarms() {
        let (mut faults, now) = (NodeFaults::default(), Duration::ZERO);
        let timeouts = [1, 1, 1, 2, 3, 2].map(|number| {
            time_out(&mut faults, number);
            faults = NodeFaults::inherit(&faults.hand_over(now), now);
            [3, 2].map(|running| faults.timeout_ms(400, running, now))
        });
        assert_eq!(timeouts.map(|it| it[0]), [400, 400, 400, 800, 1_600, 3_000]);
        assert_eq!(timeouts.map(|it| it[1]), [400, 800, 1_600, 3_000, 3_000, 3_000]);
        assert_eq!(faults.timeout_ms(5_000, 3, now), 5_000);

        // A node that is down has raised no false alarm.
        faults.tested(&node(2), TestResult::Down, now);
        assert_eq!(faults.timeout_ms(400, 3, now), 800);
    }

    #[test]
    fn timeouts_stay_long_only_while_they_are_needed() {
        let mut faults = NodeFaults::default();
        time_out(&mut faults, 1);
        time_out(&mut faults, 2);

        faults.renew_timeouts(50 * SECOND);
        assert_eq!(faults.timeout_ms(400, 3, 100 * SECOND), 800);
        faults.renew_timeouts(110 * SECOND);
        assert_eq!(faults.timeout_ms(400, 3, 110 * SECOND), 400);
    }

    #[test]
    fn only_a_minority_with_the_latest_faults_is_avoided() {
        let (mut faults, all) = (NodeFaults::default(), [1, 2, 3, 4, 5].map(node));
        for number in [2, 5, 4, 1, 3, 2] {
            faults.exclude(&node(number), "it was silent".to_owned(), Duration::ZERO);
        }

        let faults = NodeFaults::inherit(&faults.hand_over(SECOND), SECOND);
        let avoided = |count| Vec::from_iter(faults.avoided(&all.iter().take(count).collect()));
        assert_eq!(avoided(2), []);
        assert_eq!(avoided(3), [node(2)]);
        assert_eq!(avoided(5), [node(2), node(3)]);
    }
}
