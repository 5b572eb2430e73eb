//! Finds the clients that still renew their leases at etcd directly. No I/O.
//!
//! The holder of a lock may write nothing for days, and etcd's alarm does not refuse its renewals.
//! After a switch it would keep its lock in etcd, while the lease ends here and a waiter gets the
//! lock too.
//!
//! A lease's remaining time tells when its TTL began last. Its grant, a forwarded renewal, or an
//! election in etcd must explain that beginning. The job knows of none before it has started, so
//! it notices a direct client only at its next renewal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// How long a TTL may seem to begin after its explanation. A renewal is reported before it is sent,
/// and etcd's new leader adds its election timeout to every lease.
const TOLERANCE: Duration = Duration::from_secs(5);

struct ObservedLease {
    /// When the lease was first listed, or a gateway last reported a renewal.
    explained: Instant,
    /// When its TTL began, if that was recent enough for a living holder at the last measurement.
    renewed: Option<Instant>,
}

/// The leases that etcd has, by id.
pub(crate) struct Renewers {
    leases: BTreeMap<i64, ObservedLease>,
    /// etcd's Raft term, and when the job first saw it.
    term: u64,
    elected: Instant,
}

impl Renewers {
    pub(crate) const fn new(now: Instant) -> Renewers {
        Renewers { leases: BTreeMap::new(), term: 0, elected: now }
    }

    /// Notes all of etcd's leases, and its term.
    pub(crate) fn list(&mut self, ids: &BTreeSet<i64>, term: u64, now: Instant) {
        if term != self.term {
            (self.term, self.elected) = (term, now);
        }
        self.leases.retain(|id, _| ids.contains(id));
        for id in ids {
            self.leases.entry(*id).or_insert(ObservedLease { explained: now, renewed: None });
        }
    }

    /// Notes the leases whose renewals a gateway has forwarded.
    pub(crate) fn claim(&mut self, ids: &BTreeSet<i64>, now: Instant) {
        for id in ids {
            if let Some(lease) = self.leases.get_mut(id) {
                lease.explained = now;
            }
        }
    }

    /// Notes a lease's full and remaining seconds, which were requested at `asked`.
    pub(crate) fn measure(&mut self, id: i64, granted: i64, remaining: i64, asked: Instant) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        lease.renewed = None;

        // Clients renew after a third or a half of the TTL. etcd rounds the remaining time down.
        let age = granted - remaining;
        if remaining >= 0 && (0..=granted / 2 + 1).contains(&age) {
            lease.renewed = asked.checked_sub(Duration::from_secs(age.unsigned_abs()));
        }
    }

    /// Returns the leases whose last measured renewal has no explanation so far.
    pub(crate) fn unexplained(&self) -> Vec<i64> {
        let mut ids = Vec::new();
        for (id, lease) in &self.leases {
            if lease.renewed > Some(lease.explained.max(self.elected) + TOLERANCE) {
                ids.push(*id);
            }
        }
        ids
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_renewal_without_an_explanation_is_direct() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut renewers = Renewers::new(start);
        renewers.list(&[1, 2, 3, 4].into(), 7, start);

        // The leases are direct, forwarded, abandoned, ended and new.
        let ids = BTreeSet::from([1, 2, 3, 4, 5]);
        renewers.list(&ids, 7, at(99));
        for (id, granted, remaining) in [(1, 60, 50), (2, 60, 50), (3, 60, 9), (4, 0, -1)] {
            renewers.measure(id, granted, remaining, at(100));
        }
        renewers.measure(5, 60, 59, at(100));
        assert_eq!(renewers.unexplained(), [1, 2]);
        renewers.claim(&[2].into(), at(101));
        assert_eq!(renewers.unexplained(), [1]);

        renewers.list(&ids, 8, at(102));
        assert!(renewers.unexplained().is_empty());
    }
}
