//! Remembers who waits behind whom, so that a waiter's repeated request need not read the whole
//! queue. No I/O.
//!
//! A queue's keys are not sorted by arrival, so finding one place takes a read of all of them. That
//! read shows every other place too, and is kept here. A hint may be outdated: the caller checks it
//! in its transaction, and uses it only as a reason to keep waiting.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use plinth_types::{Key, Version};

/// The memory at which all hints are forgotten, since the gateway does not learn when a queue ends.
const CAPACITY_BYTES: usize = 32 << 20;
/// The memory for one queue, which suffices for twice the longest that the HTTP API allows.
const QUEUE_BYTES: usize = 2 << 20;
/// The memory of a contender or a queue beside its key, about.
const OVERHEAD_BYTES: usize = 72;

/// A contender's place when its queue was last read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PlaceHint {
    First,
    Behind(Key),
}

/// The contenders that one read of a queue has found.
#[derive(Default)]
pub(super) struct Arrivals {
    /// The version that created each key, and the key's part after `NAME/`. Sorted by key.
    keys: Vec<(Version, Box<[u8]>)>,
    bytes: usize,
}

impl Arrivals {
    /// Adds the next contender in the order of keys, unless the queue has used up its memory.
    pub(super) fn push(&mut self, created: Version, suffix: &[u8]) {
        if self.bytes < QUEUE_BYTES {
            self.bytes += suffix.len() + OVERHEAD_BYTES;
            self.keys.push((created, suffix.into()));
        }
    }
}

struct QueueOrder {
    arrivals: Arrivals,
    /// For each of the arrivals, the index of the one directly ahead.
    ahead: Vec<Option<usize>>,
}

impl QueueOrder {
    fn new(arrivals: Arrivals) -> QueueOrder {
        let keys = &arrivals.keys;
        let mut by_arrival: Vec<usize> = (0..keys.len()).collect();
        by_arrival.sort_by_key(|index| keys[*index].0);

        // Keys of one commit do not wait for each other.
        let mut ahead = vec![None; keys.len()];
        let mut previous = None;
        for commit in by_arrival.chunk_by(|a, b| keys[*a].0 == keys[*b].0) {
            for index in commit {
                ahead[*index] = previous;
            }
            previous = commit.last().copied();
        }
        QueueOrder { arrivals, ahead }
    }

    fn bytes(&self, name: &Key) -> usize {
        self.arrivals.bytes + name.0.len() + OVERHEAD_BYTES
    }
}

/// The last known order of the queues whose waiters use this gateway.
#[derive(Default)]
pub(crate) struct PlaceHints(Mutex<KnownQueues>);

#[derive(Default)]
struct KnownQueues {
    orders: BTreeMap<Key, QueueOrder>,
    bytes: usize,
}

impl PlaceHints {
    pub(super) fn remember(&self, name: &Key, arrivals: Arrivals) {
        let order = QueueOrder::new(arrivals);
        let mut known = self.0.lock();
        if let Some(outdated) = known.orders.remove(name) {
            known.bytes -= outdated.bytes(name);
        }
        if known.bytes + order.bytes(name) > CAPACITY_BYTES {
            *known = KnownQueues::default();
        }

        // The name is copied, because it may share the buffer of a whole request.
        known.bytes += order.bytes(name);
        known.orders.insert(Key::from(name.as_bytes().to_vec()), order);
    }

    /// Returns the last known place of `own`, a key below `NAME/`.
    pub(super) fn place(&self, name: &Key, own: &Key) -> Option<PlaceHint> {
        let suffix = &own.as_bytes()[name.0.len() + 1..];
        let known = self.0.lock();
        let QueueOrder { arrivals, ahead } = known.orders.get(name)?;
        let index = arrivals.keys.binary_search_by(|(_, other)| (**other).cmp(suffix)).ok()?;

        let Some(ahead) = ahead[index] else { return Some(PlaceHint::First) };
        let parts = [name.as_bytes(), b"/", &*arrivals.keys[ahead].1];
        Some(PlaceHint::Behind(Key::from(parts.concat())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_contender_is_behind_the_last_of_an_earlier_commit() {
        let mut arrivals = Arrivals::default();
        for (created, suffix) in [(7, b"a"), (5, b"b"), (7, b"c"), (9, b"d")] {
            arrivals.push(Version(created), suffix);
        }
        let hints = PlaceHints::default();
        hints.remember(&"job".into(), arrivals);

        let place = |key: &'static str| hints.place(&"job".into(), &key.into());
        let behind = |key: &'static str| Some(PlaceHint::Behind(key.into()));
        assert_eq!(
            ["job/a", "job/b", "job/c", "job/d", "job/e"].map(place),
            [behind("job/b"), Some(PlaceHint::First), behind("job/b"), behind("job/c"), None]
        );
    }

    #[test]
    fn the_memory_is_bounded() {
        let hints = PlaceHints::default();
        let long_suffix = vec![0; 10_000];
        for number in 0..40_u8 {
            let mut arrivals = Arrivals::default();
            for created in 0..1_000 {
                arrivals.push(Version(created), &long_suffix);
            }
            hints.remember(&Key::from(vec![number]), arrivals);

            let known = hints.0.lock();
            let keys = known.orders.values().flat_map(|order| &order.arrivals.keys);
            let bytes: usize = keys.map(|(_, suffix)| suffix.len()).sum();
            assert!((1..=CAPACITY_BYTES).contains(&bytes), "{bytes}");
        }
    }
}
