//! Finds the clients that still write to etcd directly. No I/O.
//!
//! The job sees every revision, and the gateways report those that they have caused. A revision
//! that nobody claims in time counts as direct. So does one whose response a gateway has lost. The
//! result only advises the operator: the switch is safe without it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_types::Key;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The time in which the report about a revision arrives.
pub(crate) const REPORT_TIME: Duration = Duration::from_secs(2);
/// How long the claim on a contender's key lasts.
const CONTENDER_TIME: Duration = Duration::from_secs(30);

/// The calls that one gateway has forwarded since its last report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) revisions: Vec<i64>,
    /// The keys that etcd writes for locks and elections, whose responses come much later. If etcd
    /// chooses the lease, only the folder is known.
    pub(crate) contenders: BTreeSet<Key>,
    /// The leases that were granted or renewed.
    pub(crate) renewals: BTreeSet<i64>,
    /// The calls that this cluster would have refused.
    pub(crate) refused_calls: u64,
    pub(crate) refused_call: Option<String>,
}

/// The revisions and claims that are not matched yet. Either may arrive first.
#[derive(Default)]
pub(crate) struct Writers {
    newest: i64,
    unclaimed: BTreeMap<i64, (Key, Instant)>,
    claimed: BTreeSet<i64>,
    contenders: BTreeMap<Key, Instant>,
}

impl Writers {
    /// Ignores the revisions up to `revision`, whose reports an earlier job may have taken.
    pub(crate) fn after(revision: i64) -> Writers {
        Writers { newest: revision, ..Writers::default() }
    }

    /// Notes a revision of etcd, with one of its keys.
    pub(crate) fn observe(&mut self, revision: i64, key: &Key, now: Instant) {
        if revision <= self.newest {
            return;
        }
        self.newest = revision;
        if !self.claimed.remove(&revision) {
            self.unclaimed.insert(revision, (key.clone(), now));
        }
    }

    pub(crate) fn claim(&mut self, report: &Report, now: Instant) {
        for revision in &report.revisions {
            if self.unclaimed.remove(revision).is_none() {
                self.claimed.insert(*revision);
            }
        }
        self.contenders.extend(report.contenders.iter().map(|key| (key.clone(), now)));
    }

    /// Returns one key of each revision whose report is overdue, and forgets those revisions.
    pub(crate) fn take_direct(&mut self, now: Instant) -> Vec<Key> {
        self.claimed = self.claimed.split_off(&self.newest);
        self.contenders.retain(|_, since| now < *since + CONTENDER_TIME);

        let mut direct = Vec::new();
        while let Some(oldest) = self.unclaimed.first_entry()
            && oldest.get().1 + REPORT_TIME <= now
        {
            let (key, _) = oldest.remove();
            let bytes = key.as_bytes();
            let folder = bytes.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
            let folder = Key::from(&bytes[..folder]);
            if !self.contenders.contains_key(&key) && !self.contenders.contains_key(&folder) {
                direct.push(key);
            }
        }
        direct
    }

    /// Returns true if a revision that was observed by then may still turn out to be direct.
    pub(crate) fn is_in_doubt(&self, then: Instant) -> bool {
        self.unclaimed.first_key_value().is_some_and(|(_, (_, observed))| *observed <= then)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_revisions_that_nobody_claims_in_time_are_direct() {
        let (mut writers, now) = (Writers::after(1), Instant::now());
        let contenders = ["lock/7".into(), "open/".into()].into();
        writers.claim(&Report { revisions: vec![2], contenders, ..Report::default() }, now);
        for (revision, key) in (1..).zip(["old", "early", "late", "lock/7", "lock/8", "open/9"]) {
            writers.observe(revision, &key.into(), now);
        }
        writers.claim(&Report { revisions: vec![3], ..Report::default() }, now);

        assert!(writers.take_direct(now).is_empty() && writers.is_in_doubt(now));
        assert_eq!(writers.take_direct(now + REPORT_TIME), [Key::from("lock/8")]);
        assert!(!writers.is_in_doubt(now));
    }
}
