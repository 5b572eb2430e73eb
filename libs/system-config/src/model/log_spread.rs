//! Decides whether a log should move to another node, so that the logs are spread better over the zones.
//!
//! The director moves logs by this rule, and `/rejoined` waits by it. A stricter rule in the probe would make it wait for a
//! move that never happens.

use std::collections::BTreeMap;

use plinth_types::{NodeId, ServiceRef, Zone};

use crate::Parameters;

impl Parameters {
    /// Returns one of `logs` that a recovery would replace with a log on `node`, because its zone has too many.
    pub fn log_to_move<'a>(
        &self,
        logs: impl IntoIterator<Item = &'a ServiceRef>,
        node: &NodeId,
        zone_of: impl Fn(&NodeId) -> Zone,
    ) -> Option<&'a ServiceRef> {
        let logs: Vec<&ServiceRef> = logs.into_iter().collect();
        let mut zones: BTreeMap<Zone, usize> = BTreeMap::new();
        for log in &logs {
            *zones.entry(zone_of(&log.node)).or_default() += 1;
        }
        let in_zone = |node: &NodeId| zones.get(&zone_of(node)).copied().unwrap_or(0);

        // With the majority, a recovery prefers a node without a log to a better zone.
        if self.majority_commit != 0 && logs.iter().any(|log| log.node == *node) {
            return None;
        }

        // Surplus logs may stay in their zones, so beside them a recovery is only sure to fill a zone that has none.
        let wanted = self.logs as usize;
        if logs.len() > wanted && (in_zone(node) > 0 || zones.len() >= wanted) {
            return None;
        }

        logs.into_iter().find(|log| in_zone(&log.node) >= in_zone(node) + 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each node is named by two characters, of which the first is its zone.
    fn moves(parameters: &Parameters, logs: &str, node: &str) -> Option<String> {
        let logs = logs.split(' ').zip(1..).map(|(node, number)| format!("log-{number}@{node}"));
        let logs: Vec<ServiceRef> = logs.map(|log| log.parse().unwrap()).collect();
        let zone_of = |node: &NodeId| node.as_str()[..1].parse().unwrap();

        let moved = parameters.log_to_move(&logs, &node.parse().unwrap(), zone_of);
        moved.map(|log| log.node.to_string())
    }

    #[test]
    fn a_log_moves_only_if_the_zones_become_more_even() {
        let three = Parameters { logs: 3, ..Parameters::default() };

        assert_eq!(moves(&three, "a1 b1 b1", "c1").as_deref(), Some("b1"));
        assert_eq!(moves(&three, "a1 b1 b2", "a2"), None);
        assert_eq!(moves(&three, "a1 b1 c1", "d1"), None);
    }

    #[test]
    fn a_node_gets_no_second_log_with_the_majority() {
        let with =
            |majority_commit| Parameters { logs: 4, majority_commit, ..Parameters::default() };

        assert_eq!(moves(&with(0), "a1 b1 b2 b3", "a1").as_deref(), Some("b1"));
        assert_eq!(moves(&with(1), "a1 b1 b2 b3", "a1"), None);
        assert_eq!(moves(&with(1), "a1 b1 b2 b3", "a2").as_deref(), Some("b1"));
    }

    #[test]
    fn surplus_logs_move_only_until_the_wanted_ones_have_a_zone_each() {
        let two = Parameters { logs: 2, majority_commit: 1, ..Parameters::default() };

        assert_eq!(moves(&two, "b1 b1 b2", "a1").as_deref(), Some("b1"));
        assert_eq!(moves(&two, "c1 b1 b1", "a1"), None);
    }
}
