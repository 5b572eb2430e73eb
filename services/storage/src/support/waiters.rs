//! Requests that wait for a version or a key, each until its deadline.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::ops::RangeBounds;
use std::time::Duration;

use tokio::time::Instant;

/// Returns the deadline of a request that asks to wait this long. No request waits more than 30 s.
pub(crate) fn deadline_after(wait_ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(wait_ms.min(30_000))
}

/// Requests of type `T`, indexed by the `K` that they wait for and by deadline.
pub(crate) struct Waiters<K, T> {
    /// The number orders the requests for one `K` by arrival.
    requests: BTreeMap<(K, u64), (Instant, T)>,
    deadlines: BTreeMap<(Instant, u64), K>,
    added: u64,
}

impl<K: Ord + Clone, T> Waiters<K, T> {
    pub(crate) fn new() -> Self {
        Waiters { requests: BTreeMap::new(), deadlines: BTreeMap::new(), added: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        debug_assert_eq!(self.requests.len(), self.deadlines.len());
        self.requests.len()
    }

    pub(crate) fn add(&mut self, awaited: K, deadline: Instant, request: T) {
        self.added += 1;
        self.deadlines.insert((deadline, self.added), awaited.clone());
        self.requests.insert((awaited, self.added), (deadline, request));
    }

    /// Removes the requests that wait for anything in a range.
    pub(crate) fn take(&mut self, range: impl RangeBounds<K>) -> Vec<T> {
        let (start, end) = (range.start_bound().cloned(), range.end_bound().cloned());
        let start_number = if matches!(start, Excluded(_)) { u64::MAX } else { 0 };
        let end_number = if matches!(end, Included(_)) { u64::MAX } else { 0 };
        let range = (start.map(|it| (it, start_number)), end.map(|it| (it, end_number)));
        let taken = self.requests.extract_if(range, |_, _| true);
        let taken = taken.map(|((_, number), (deadline, request))| {
            self.deadlines.remove(&(deadline, number));
            request
        });
        taken.collect()
    }

    /// Removes the requests whose deadline has come.
    pub(crate) fn take_expired(&mut self, now: Instant) -> Vec<T> {
        let expired = self.deadlines.extract_if(..=(now, u64::MAX), |_, _| true);
        let expired = expired.filter_map(|((_, number), it)| self.requests.remove(&(it, number)));
        expired.map(|(_, request)| request).collect()
    }

    /// Returns the earliest deadline.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadlines.first_key_value().map(|((deadline, _), _)| *deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_leave_by_range_or_by_deadline() {
        let at = |seconds: u64| deadline_after(seconds * 1_000);
        let mut waiters = Waiters::new();
        let requests = [(5, 3, 'a'), (7, 1, 'b'), (5, 2, 'c'), (9, 2, 'd'), (8, 2, 'e')];
        for (awaited, seconds, request) in requests {
            waiters.add(awaited, at(seconds), request);
        }
        assert_eq!(waiters.deadline(), Some(at(1)));
        assert!(waiters.take(..5).is_empty() && waiters.take_expired(at(0)).is_empty());
        assert_eq!(waiters.take(..=5), ['a', 'c']);
        assert_eq!(waiters.take(8..9), ['e']);
        assert_eq!(waiters.take_expired(at(1)), ['b']);
        assert_eq!((waiters.len(), waiters.deadline()), (1, Some(at(2))));
        assert_eq!(waiters.take(..), ['d']);
        assert_eq!(waiters.deadline(), None);
    }
}
