//! Checks that the events of a watch continue the history that the cluster has copied. No I/O.
//!
//! A revision's number does not prove that. An etcd that is restored from a snapshot with its old
//! names keeps its cluster id, and uses the numbers after the snapshot again. If it reaches the
//! copied revision before the job reconnects, the copy would keep what the restore has undone.
//!
//! Each watch begins at a revision that is applied already, so the job remembers its newest event,
//! and expects that again.

use plinth_etcd::Event;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// Identifies the last event of a revision. A later revision's is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    revision: i64,
    digest: [u8; 8],
}

impl Fingerprint {
    pub(crate) fn of(event: &Event) -> Fingerprint {
        let mut digest = [0; 8];
        digest.copy_from_slice(&Sha256::digest(event.encode_to_vec())[..8]);
        Fingerprint { revision: revision_of(event), digest }
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}

/// Returns false if whole revisions contradict a known event, or skip a revision after `applied`.
/// Every revision has an event, but some releases of etcd lose deletions to a compaction.
pub(crate) fn continues(events: &[Event], applied: i64, known: Option<Fingerprint>) -> bool {
    let mut reached = applied;
    for whole in events.chunk_by(|left, right| revision_of(left) == revision_of(right)) {
        let Some(last) = whole.last() else { continue };
        let revision = revision_of(last);
        if revision > reached + 1 {
            return false;
        }
        reached = reached.max(revision);

        if let Some(known) = known
            && known.revision == revision
            && known != Fingerprint::of(last)
        {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use plinth_etcd::KeyValue;

    use super::*;

    fn put(mod_revision: i64, value: &'static str) -> Event {
        let pair = KeyValue { value: value.into(), mod_revision, ..KeyValue::default() };
        Event { kv: Some(pair), ..Event::default() }
    }

    #[test]
    fn another_event_at_a_known_revision_or_a_gap_ends_the_history() {
        let known = Some(Fingerprint::of(&put(6, "last")));
        assert!(continues(&[put(5, ""), put(6, "first"), put(6, "last"), put(7, "")], 5, known));
        assert!(continues(&[put(7, "")], 6, known));

        assert!(!continues(&[put(5, ""), put(6, "other"), put(7, "")], 5, known));
        assert!(!continues(&[put(7, ""), put(9, "")], 6, known));
        assert!(!continues(&[put(8, "")], 6, None));
    }
}
