//! The window's keys in order, for range reads and clears.
//!
//! One tree of all keys would be too large for the processor's caches, and each key would be inserted and removed there.
//! So a new *run* begins after every flush, and a key belongs to the run of its last change. A write touches only the newest
//! run, a current read needs only the runs that the disk does not have yet, and a run is evicted as a whole.
//!
//! Until then, a run still lists keys whose chains are gone. Callers compare each key's [`Slot`] with that of its chain.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use plinth_store::Direction;
use plinth_types::{KeyRange, Version};

/// The set in which a key is listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot {
    run: u64,
    /// True if the key's newest item is a value. A clear needs only these keys.
    is_present: bool,
}

#[derive(Clone, Debug, Default)]
struct Run {
    /// No key of this run or an earlier one has a later change.
    newest: Version,
    /// The absent keys, and the present ones. They are copies, so that an evicted key does not keep its log entry alive.
    keys: [BTreeSet<Box<[u8]>>; 2],
}

#[derive(Clone, Debug, Default)]
pub(super) struct Runs {
    runs: VecDeque<Run>,
    /// The number of the first run.
    first: u64,
    /// True if the last run accepts further keys.
    is_open: bool,
}

impl Runs {
    /// Makes the next change begin a new run.
    pub(super) fn close(&mut self) {
        self.is_open = false;
    }

    /// Lists a key that has changed at `version` in the newest run, and removes it from its previous slot.
    pub(super) fn record(
        &mut self,
        key: &[u8],
        previous: Option<Slot>,
        is_present: bool,
        version: Version,
    ) -> Slot {
        if !std::mem::replace(&mut self.is_open, true) {
            let newest = self.runs.back().map_or(version, |run| run.newest);
            self.runs.push_back(Run { newest, ..Run::default() });
        }
        let last = self.runs.len() - 1;
        self.runs[last].newest = self.runs[last].newest.max(version);
        let slot = Slot { run: self.first + last as u64, is_present };
        if previous != Some(slot) {
            let owned = previous.and_then(|previous| self.set(previous).take(key));
            self.set(slot).insert(owned.unwrap_or_else(|| key.into()));
        }
        slot
    }

    pub(super) fn remove(&mut self, key: &[u8], slot: Slot) {
        self.set(slot).remove(key);
    }

    fn set(&mut self, Slot { run, is_present }: Slot) -> &mut BTreeSet<Box<[u8]>> {
        assert!(run >= self.first, "a chain has outlived its run");
        &mut self.runs[(run - self.first) as usize].keys[usize::from(is_present)]
    }

    /// Drops the runs without a change after `oldest`. The chains of their keys must be gone.
    pub(super) fn evict(&mut self, oldest: Version) {
        while self.runs.pop_front_if(|run| run.newest <= oldest).is_some() {
            self.first += 1;
        }
        self.is_open &= !self.runs.is_empty();
    }

    /// Returns the keys of a range with their slots, in order. Every key with a change after `since` is among them, unless
    /// it is absent and `only_present` is set.
    pub(super) fn within<'a>(
        &'a self,
        range: &KeyRange,
        direction: Direction,
        since: Version,
        only_present: bool,
    ) -> impl Iterator<Item = (&'a [u8], Slot)> + use<'a> {
        let is_forward = direction == Direction::Forward;
        let to = range.to.as_ref().map_or(Bound::Unbounded, |to| Bound::Excluded(to.as_bytes()));
        let bounds = (Bound::Included(range.from.as_bytes()), to);
        let skipped = self.runs.partition_point(|run| run.newest <= since);

        // One cursor for each set that has a key in the range, with that key.
        let mut cursors = Vec::new();
        for (run, number) in self.runs.range(skipped..).zip(self.first + skipped as u64..) {
            for is_present in [true, false].into_iter().filter(|it| *it || !only_present) {
                let mut keys = run.keys[usize::from(is_present)].range::<[u8], _>(bounds);
                let mut next = move || if is_forward { keys.next() } else { keys.next_back() };
                cursors.extend(next().map(|head| (head, Slot { run: number, is_present }, next)));
            }
        }
        std::iter::from_fn(move || {
            let heads = cursors.iter().map(|(head, ..)| *head).zip(0..);
            let (key, index) = if is_forward { heads.min() } else { heads.max() }?;
            let (head, slot, next) = &mut cursors[index];
            let slot = *slot;
            match next() {
                Some(following) => *head = following,
                None => drop(cursors.swap_remove(index)),
            }
            Some((&**key, slot))
        })
    }
}
