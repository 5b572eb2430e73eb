//! The history of events has every ready epoch and every acknowledged change once and in order, and the beginnings and
//! ends of each finding alternate.

use std::collections::BTreeSet;

use plinth_api::events::{CONFIG, ClusterEvent, RECOVERY};
use plinth_system_config::Stamp;
use plinth_types::Epoch;

/// The invariant's name.
pub const NAME: &str = "events_are_complete";

/// Returns the violations. `events` is ordered oldest first, and must not have been trimmed.
#[must_use]
pub fn check(events: &[ClusterEvent], ready: &[Epoch], changes: &[Stamp]) -> Vec<String> {
    let mut violations = Vec::new();
    let stamp = |it: &ClusterEvent| Stamp { epoch: it.epoch, config_version: it.config_version };
    if !events.is_sorted_by_key(stamp) {
        violations.push("the events are not in the order of their configurations".to_owned());
    }

    for epoch in ready {
        let count = events.iter().filter(|it| it.kind == RECOVERY && it.epoch == *epoch).count();
        if count != 1 {
            violations.push(format!("epoch {epoch} was ready, and has {count} recovery events"));
        }
    }

    for change in changes {
        let authored = events.iter().filter(|it| it.kind == CONFIG && it.author.is_some());
        let count = authored.filter(|it| stamp(it) == *change).count();
        if count != 1 {
            violations.push(format!("the change of {change} has {count} events with an author"));
        }
    }

    let mut open = BTreeSet::new();
    for event in events {
        let Some(finding) = &event.finding else { continue };
        let alternates = if event.ended { open.remove(finding) } else { open.insert(finding) };
        if !alternates {
            violations.push(format!("a finding begins or ends twice: {event:?}"));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_repeated_events_are_found() {
        let stamp = Stamp::default();
        let recovery = || ClusterEvent::new(RECOVERY, stamp, 0, 0, "");
        assert!(check(&[recovery()], &[stamp.epoch], &[]).is_empty());
        assert_eq!(check(&[recovery(), recovery()], &[stamp.epoch, Epoch(9)], &[stamp]).len(), 3);
    }
}
