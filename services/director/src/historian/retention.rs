//! Chooses the events to delete. Pure.
//!
//! Each class of event has its own quota, so frequent events cannot displace rare ones. Age plays no part, so a wrong clock
//! deletes nothing and an idle cluster has nothing to write.

use std::collections::BTreeMap;

use plinth_api::events::ClusterEvent;

/// The quota of each kind of finding.
const FINDINGS: usize = 100;
/// The quota of every other class.
const OTHERS: usize = 500;

/// Returns the events beyond their class's quota. `events` is ordered oldest first.
pub(super) fn surplus(events: &[ClusterEvent]) -> impl Iterator<Item = &ClusterEvent> {
    let mut counts = BTreeMap::new();
    events.iter().rev().filter(move |&event| {
        let finding = event.finding.as_ref().map(|finding| &finding.kind);
        let class = (&event.kind, event.planned, event.author.is_some(), finding);
        let count = counts.entry(class).or_insert(0);
        *count += 1;
        *count > if finding.is_some() { FINDINGS } else { OTHERS }
    })
}

#[cfg(test)]
mod tests {
    use plinth_api::events::{FINDING, FindingSubject, RECOVERY, SHARD};

    use super::*;

    #[test]
    fn frequent_events_displace_only_the_oldest_of_their_class() {
        let event = |kind: &str| ClusterEvent { kind: kind.to_owned(), ..ClusterEvent::default() };
        let finding = |kind: &str| {
            let subject =
                FindingSubject { kind: kind.to_owned(), severity: String::new(), nodes: vec![] };
            ClusterEvent { finding: Some(subject), ..event(FINDING) }
        };

        for (rare, frequent, quota) in [
            (event(RECOVERY), event(SHARD), OTHERS),
            (event(RECOVERY), ClusterEvent { planned: true, ..event(RECOVERY) }, OTHERS),
            (ClusterEvent { author: Some("a".to_owned()), ..event(SHARD) }, event(SHARD), OTHERS),
            (finding("disk_full"), finding("overloaded"), FINDINGS),
        ] {
            let mut events = vec![rare];
            events.extend(
                (0..quota + 2).map(|n| ClusterEvent { id: n.to_string(), ..frequent.clone() }),
            );
            assert_eq!(surplus(&events).map(|it| it.id.as_str()).collect::<Vec<_>>(), ["1", "0"]);
        }
    }
}
