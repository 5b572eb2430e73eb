//! Finds the clients that still renew their leases at etcd directly. No I/O.
//!
//! The holder of a lock may write nothing for days, and etcd's alarm does not refuse its renewals.
//! After a switch it would keep its lock in etcd, while the lease ends here and a waiter gets the
//! lock too.
//!
//! A lease's remaining time tells when its TTL began last. A gateway must have reported the grant or
//! the renewal that explains this beginning. Without a report the lease counts as direct, because
//! nothing distinguishes a direct renewal from an earlier grant or an election in etcd. A client of a
//! gateway clears itself by its next renewal, and an abandoned lease by reaching half of its TTL.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

/// How long a TTL may seem to begin after its explanation. A renewal is reported before it is sent,
/// and etcd's new leader adds its election timeout to every lease.
const TOLERANCE: Duration = Duration::from_secs(5);

#[derive(Default)]
struct ObservedLease {
    /// When the lease was last granted or renewed through a gateway, as far as this job has heard.
    explained: Option<Instant>,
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

        // The report of a grant may overtake a list that lacks the lease.
        self.leases.retain(|id, lease| {
            ids.contains(id) || lease.explained.is_some_and(|at| now < at + TOLERANCE)
        });
        for id in ids {
            self.leases.entry(*id).or_default();
        }
    }

    /// Notes the leases whose grants or renewals a gateway has forwarded.
    pub(crate) fn claim(&mut self, ids: &BTreeSet<i64>, now: Instant) {
        for id in ids {
            self.leases.entry(*id).or_default().explained = Some(now);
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
            if lease.renewed > lease.explained.map(|at| at.max(self.elected) + TOLERANCE) {
                ids.push(*id);
            }
        }
        ids
    }
}

/// Returns true if a lease with these keys may stand for a lock. Kubernetes never renews the leases
/// of its events and endpoints, which last for up to an hour.
pub(crate) fn may_hold_lock(keys: &[Bytes]) -> bool {
    keys.iter().any(|key| !key.starts_with(b"/registry/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_renewal_without_an_explanation_is_direct() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut renewers = Renewers::new(start);
        renewers.claim(&[1].into(), start);
        renewers.list(&[1, 2, 3, 4].into(), 7, start);

        // The leases are direct after a forwarded grant, forwarded, abandoned, ended and new.
        renewers.claim(&[5].into(), at(98));
        renewers.list(&[1, 2, 3, 4].into(), 7, at(99));
        for (id, granted, remaining) in [(1, 60, 50), (2, 60, 50), (3, 60, 9), (4, 0, -1)] {
            renewers.measure(id, granted, remaining, at(100));
        }
        renewers.measure(5, 60, 58, at(100));
        assert_eq!(renewers.unexplained(), [1, 2]);
        renewers.claim(&[2].into(), at(101));
        assert_eq!(renewers.unexplained(), [1]);
    }

    #[test]
    fn neither_the_start_of_the_job_nor_an_election_hides_a_direct_holder() {
        let start = Instant::now() + Duration::from_secs(100);
        let at = |seconds| start + Duration::from_secs(seconds);
        let (mut renewers, ids) = (Renewers::new(start), BTreeSet::from([1, 2]));
        renewers.list(&ids, 7, start);
        renewers.claim(&[2].into(), start);
        renewers.measure(1, 600, 550, start);
        assert_eq!(renewers.unexplained(), [1]);

        renewers.list(&ids, 8, at(50));
        for id in ids {
            renewers.measure(id, 600, 599, at(51));
        }
        assert_eq!(renewers.unexplained(), [1]);
    }

    #[test]
    fn leases_without_keys_and_those_of_kubernetes_hold_no_lock() {
        assert!(!may_hold_lock(&[]) && !may_hold_lock(&["/registry/events/a".into()]));
        assert!(may_hold_lock(&["/registry/events/a".into(), "lock/1".into()]));
    }
}
