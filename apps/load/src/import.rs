//! The order and the progress of an import, which its writers advance and a load can follow.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use parking_lot::{Mutex, MutexGuard};

use crate::data::shuffled;

/// The order in which an [`Import`] writes its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Ascending.
    Sorted,
    /// Shuffled: every batch is spread over the whole key range.
    Random,
}

/// An import of the keys `0..keys`. [`import_until`](crate::import_until) runs it in stages, and it
/// can be observed meanwhile.
#[derive(Debug)]
pub struct Import {
    keys: u64,
    order: Order,
    progress: Mutex<Progress>,
}

/// Positions count keys in the order in which they are written.
#[derive(Debug, Default)]
struct Progress {
    next: u64,
    /// The first position of each batch that is not yet acknowledged.
    in_flight: BTreeSet<u64>,
    retries: BTreeMap<String, u64>,
}

impl Import {
    /// An import that has written nothing yet.
    #[must_use]
    pub fn new(keys: u64, order: Order) -> Import {
        Import { keys: keys.max(1), order, progress: Mutex::default() }
    }

    /// Returns this import as it was after `count` keys.
    #[must_use]
    pub fn after(&self, count: u64) -> Import {
        let earlier = Import::new(self.keys, self.order);
        earlier.progress().next = count;
        earlier
    }

    /// The number of keys up to the first one that is not yet acknowledged.
    pub fn written(&self) -> u64 {
        let progress = self.progress();
        progress.in_flight.first().copied().unwrap_or(progress.next)
    }

    /// The number of batches that were retried, by error code.
    pub fn retries(&self) -> BTreeMap<String, u64> {
        self.progress().retries.clone()
    }

    pub(crate) fn key_at(&self, position: u64) -> u64 {
        match self.order {
            Order::Sorted => position,
            Order::Random => shuffled(position, self.keys),
        }
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock()
    }

    /// Hands out again any batches that a failed or cancelled stage left unacknowledged.
    pub(crate) fn begin_stage(&self) {
        let (next, retries) = (self.written(), self.retries());
        *self.progress() = Progress { next, retries, in_flight: BTreeSet::new() };
    }

    /// Returns the positions of the next batch of at most `batch` keys, among the first `count`.
    pub(crate) fn claim(&self, batch: u64, count: u64) -> Option<Range<u64>> {
        let end = count.min(self.keys);
        let mut progress = self.progress();
        let start = progress.next;
        if start >= end {
            return None;
        }
        progress.in_flight.insert(start);
        progress.next = end.min(start + batch);
        Some(start..progress.next)
    }

    /// Notes that the batch at `positions` is written.
    pub(crate) fn acknowledge(&self, positions: &Range<u64>) {
        self.progress().in_flight.remove(&positions.start);
    }

    pub(crate) fn count_retry(&self, code: String) {
        *self.progress().retries.entry(code).or_default() += 1;
    }
}
