//! The nodes that slow down or end epochs although their services run. Pure.
//!
//! A node with a slow disk is excluded from the commit path at once. One that fails to respond gets a warning first,
//! because either end of the connection may be at fault, and is excluded if it happens again. After a delay, which
//! doubles with each exclusion, the node is tested and readmitted if it passes.
//!
//! Each director passes the list to the next through the coordinators' leader. It is not stored: if it is lost, the next
//! failure rebuilds it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::director::FaultyNode;
use plinth_types::NodeId;
use tokio::time::Instant;

/// The length of a first exclusion, and the time between two tests of a node that keeps failing them.
const FIRST_DELAY: Duration = Duration::from_secs(5);
const LONGEST_DELAY: Duration = Duration::from_secs(600);
/// How long a warning lasts.
const WARNING: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
struct Entry {
    reason: String,
    is_excluded: bool,
    exclusions: u32,
    /// When an excluded node is tested, or any other is forgotten.
    until: Instant,
}

fn delay(exclusions: u32) -> Duration {
    FIRST_DELAY.saturating_mul(1 << exclusions.saturating_sub(1).min(16)).min(LONGEST_DELAY)
}

/// The reason to exclude a node with a slow disk.
pub(crate) fn slow_disk(ms: u64) -> String {
    format!("its disk is slow (a sync took {ms} ms)")
}

/// The faults remembered about nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultyNodes(BTreeMap<NodeId, Entry>);

impl FaultyNodes {
    pub(crate) fn inherit(nodes: &[FaultyNode], now: Instant) -> FaultyNodes {
        let entry = |node: &FaultyNode| Entry {
            reason: node.reason.clone(),
            is_excluded: node.excluded,
            exclusions: node.exclusions,
            until: now + Duration::from_millis(node.remaining_ms).min(2 * LONGEST_DELAY),
        };
        FaultyNodes(nodes.iter().map(|node| (node.node.clone(), entry(node))).collect())
    }

    pub(crate) fn hand_over(&self, now: Instant) -> Vec<FaultyNode> {
        let remembered = self.0.iter().filter(|(_, entry)| entry.is_excluded || entry.until > now);
        let node = |(node, entry): (&NodeId, &Entry)| FaultyNode {
            node: node.clone(),
            reason: entry.reason.clone(),
            excluded: entry.is_excluded,
            exclusions: entry.exclusions,
            remaining_ms: u64::try_from((entry.until - now).as_millis()).unwrap_or(u64::MAX),
        };
        remembered.map(node).collect()
    }

    /// Records that a node did not respond, and excludes it if that is not its first fault.
    pub(crate) fn warn(&mut self, node: &NodeId, reason: String, now: Instant) {
        if self.0.get(node).is_some_and(|entry| entry.is_excluded || entry.until > now) {
            return self.exclude(node, reason, now);
        }
        self.0.insert(
            node.clone(),
            Entry { reason, is_excluded: false, exclusions: 0, until: now + WARNING },
        );
    }

    pub(crate) fn exclude(&mut self, node: &NodeId, reason: String, now: Instant) {
        let exclusions = match self.0.get(node) {
            Some(entry) if entry.is_excluded => entry.exclusions,
            Some(entry) if entry.until > now => entry.exclusions.saturating_add(1),
            Some(_) | None => 1,
        };
        self.0.insert(
            node.clone(),
            Entry { reason, is_excluded: true, exclusions, until: now + delay(exclusions) },
        );
    }

    /// The excluded nodes that are to be tested now.
    pub(crate) fn due(&self, now: Instant) -> Vec<NodeId> {
        let due = self.0.iter().filter(|(_, entry)| entry.is_excluded && entry.until <= now);
        due.map(|(node, _)| node.clone()).collect()
    }

    /// Records the result of a test. A node that passes is remembered for a while, in case the fault returns.
    pub(crate) fn tested(&mut self, node: &NodeId, result: Result<(), String>, now: Instant) {
        let Some(entry) = self.0.get_mut(node) else { return };
        match result {
            Ok(()) => {
                (entry.is_excluded, entry.until) = (false, now + WARNING + delay(entry.exclusions))
            }
            Err(reason) => (entry.reason, entry.until) = (reason, now + FIRST_DELAY),
        }
    }

    /// Returns which of the `running` nodes to keep the commit path off. They are always fewer than half: otherwise the
    /// fault is hardly theirs, and every log could end up on one node. Those with the most exclusions come first.
    pub(crate) fn avoided(&self, running: &BTreeSet<&NodeId>) -> BTreeSet<NodeId> {
        let excluded =
            self.0.iter().filter(|(node, entry)| entry.is_excluded && running.contains(node));
        let mut excluded: Vec<_> = excluded.collect();
        excluded.sort_by_key(|(_, entry)| std::cmp::Reverse((entry.exclusions, entry.until)));
        let most = running.len().saturating_sub(1) / 2;
        excluded.into_iter().take(most).map(|(node, _)| node.clone()).collect()
    }

    /// The excluded nodes, each with its reason.
    pub(crate) fn excluded(&self) -> impl Iterator<Item = (&NodeId, &str)> {
        let excluded = self.0.iter().filter(|(_, entry)| entry.is_excluded);
        excluded.map(|(node, entry)| (node, entry.reason.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u32) -> NodeId {
        format!("node-{number}").parse().unwrap()
    }

    #[test]
    fn the_second_fault_within_a_minute_excludes() {
        let (mut nodes, start) = (FaultyNodes::default(), Instant::now());
        for (second, excluded) in [(0, 0), (100, 0), (130, 1)] {
            nodes.warn(&node(1), "silent".to_owned(), start + Duration::from_secs(second));
            assert_eq!(nodes.excluded().count(), excluded, "at {second} s");
        }
    }

    #[test]
    fn each_relapse_doubles_the_delay_across_epochs() {
        let (mut nodes, mut now) = (FaultyNodes::default(), Instant::now());
        for seconds in [5, 10, 20, 40] {
            nodes.exclude(&node(1), "slow".to_owned(), now);
            nodes = FaultyNodes::inherit(&nodes.hand_over(now), now);
            now += Duration::from_secs(seconds);
            assert_eq!(nodes.due(now - Duration::from_millis(1)), []);
            assert_eq!(nodes.due(now), [node(1)]);
            nodes.tested(&node(1), Err("still slow".to_owned()), now);
            assert_eq!(nodes.excluded().next(), Some((&node(1), "still slow")));
            nodes.tested(&node(1), Ok(()), now);
        }
        assert_eq!(nodes.hand_over(now + Duration::from_secs(101)), []);
    }

    #[test]
    fn only_a_minority_is_avoided() {
        let (mut nodes, all) = (FaultyNodes::default(), [1, 2, 3, 4, 5].map(node));
        all.iter().for_each(|node| nodes.exclude(node, "slow".to_owned(), Instant::now()));
        let avoided =
            [1, 2, 3, 4, 5].map(|count| nodes.avoided(&all.iter().take(count).collect()).len());
        assert_eq!(avoided, [0, 0, 1, 1, 2]);
    }
}
