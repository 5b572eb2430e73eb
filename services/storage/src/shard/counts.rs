//! The known numbers of keys in blocks of a tag's range, so that a count need not scan them. Pure.
//!
//! The blocks are a cache in memory. A count that scans a part of the range adds it, and each flush keeps the blocks exact
//! as of the durable version. A range that nobody counts has no blocks, and costs nothing.

use std::collections::BTreeMap;
use std::ops::Bound;

use plinth_types::{Key, KeyRange, Version};

/// The number of keys in a new block. A count scans up to two blocks, at the ends of its range.
pub(crate) const BLOCK_KEYS: u64 = 512;
/// A block that has grown by this factor is dropped. The next count scans it, and so divides it.
const GROWTH_LIMIT: u64 = 4;

#[derive(Clone, Debug)]
struct Block {
    to: Key,
    keys: u64,
    /// No key was created or deleted in the block after this version.
    stable_since: Version,
}

/// Disjoint blocks by their first key.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyCounts(BTreeMap<Key, Block>);

/// Adjacent blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) from: Key,
    pub(crate) to: Key,
    pub(crate) keys: u64,
}

impl Run {
    pub(crate) fn range(&self) -> KeyRange {
        KeyRange::new(self.from.clone(), self.to.clone())
    }
}

impl KeyCounts {
    /// Returns the range from the first block to the last, if there is any.
    pub(crate) fn span(&self) -> Option<KeyRange> {
        let ((from, _), (_, last)) = self.0.first_key_value().zip(self.0.last_key_value())?;
        Some(KeyRange::new(from.clone(), last.to.clone()))
    }

    /// Returns the runs of blocks that lie wholly within a range, and whose counts have not changed after a version.
    pub(crate) fn runs(&self, range: &KeyRange, since: Version) -> impl Iterator<Item = Run> {
        let onward = self.0.range::<Key, _>((Bound::Included(&range.from), Bound::Unbounded));
        let inside = onward.take_while(|(_, it)| range.to.as_ref().is_none_or(|to| it.to <= *to));
        let mut blocks = inside.filter(move |(_, it)| it.stable_since <= since).peekable();

        std::iter::from_fn(move || {
            let (from, mut last) = blocks.next()?;
            let mut keys = last.keys;
            while let Some((_, next)) = blocks.next_if(|(from, _)| **from == last.to) {
                (last, keys) = (next, keys + next.keys);
            }
            Some(Run { from: from.clone(), to: last.to.clone(), keys })
        })
    }

    /// Returns the next boundary of a block after a key.
    pub(crate) fn boundary_after(&self, key: &Key) -> Option<&Key> {
        let next = || self.0.range::<Key, _>((Bound::Excluded(key), Bound::Unbounded)).next();
        self.containing(key).map(|(_, it)| &it.to).or_else(|| next().map(|(from, _)| from))
    }

    pub(crate) fn starts_at(&self, key: &Key) -> bool {
        self.0.contains_key(key)
    }

    pub(crate) fn covers(&self, key: &Key) -> bool {
        self.containing(key).is_some()
    }

    fn containing(&self, key: &Key) -> Option<(&Key, &Block)> {
        self.0.range::<Key, _>(..=key).next_back().filter(|(_, block)| *key < block.to)
    }

    /// Adds a block where there is none. `durable` is the version at which it has that many keys.
    pub(crate) fn insert(
        &mut self,
        Run { from, to, keys }: Run,
        durable: Version,
        block_keys: u64,
    ) {
        debug_assert!(!self.covers(&from) && self.boundary_after(&from).is_none_or(|it| to <= *it));
        // A scanned key shares its buffer with other rows.
        let [from, to] = [from, to].map(|key| Key::from(key.as_bytes()));
        self.0.insert(from.clone(), Block { to, keys, stable_since: durable });
        self.merge_if_small(&from, block_keys);
    }

    /// Records that the flush up to `durable` has changed the number of keys at `key`, or may have.
    pub(crate) fn change(&mut self, key: &Key, by: Option<i64>, durable: Version, block_keys: u64) {
        let found = self.0.range_mut::<Key, _>(..=key).next_back();
        let Some((from, block)) = found.filter(|(_, block)| *key < block.to) else { return };

        let keys = by.and_then(|by| block.keys.checked_add_signed(by));
        let keys = keys.filter(|keys| *keys <= GROWTH_LIMIT * block_keys);
        (block.keys, block.stable_since) = (keys.unwrap_or(0), durable);

        if block.keys <= block_keys / 4 {
            let from = from.clone();
            match keys {
                Some(_) => self.merge_if_small(&from, block_keys),
                None => drop(self.0.remove(&from)),
            }
        }
    }

    /// Drops the blocks that overlap a range.
    pub(crate) fn forget(&mut self, range: &KeyRange) {
        let from = self.containing(&range.from).map_or(&range.from, |(from, _)| from).clone();
        let to = range.to.clone().map_or(Bound::Unbounded, Bound::Excluded);
        self.0.extract_if((Bound::Included(from), to), |_, _| true).for_each(drop);
    }

    /// Merges a small block with a neighbour, so that memory follows the number of keys.
    fn merge_if_small(&mut self, from: &Key, block_keys: u64) {
        let Some(block) = self.0.get(from).filter(|it| it.keys <= block_keys / 4) else { return };
        let fits = |other: &Block| block.keys + other.keys <= 2 * block_keys;
        let before = self.0.range::<Key, _>(..from).next_back();

        let (left, right) = match before.filter(|(_, it)| it.to == *from && fits(it)) {
            Some((left, _)) => (left.clone(), from.clone()),
            None if self.0.get(&block.to).is_some_and(fits) => (from.clone(), block.to.clone()),
            None if block.keys == 0 => return drop(self.0.remove(from)),
            None => return,
        };
        if let Some((right, left)) = self.0.remove(&right).zip(self.0.get_mut(&left)) {
            left.stable_since = left.stable_since.max(right.stable_since);
            (left.to, left.keys) = (right.to, left.keys + right.keys);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(from: &str, to: &str, keys: u64) -> Run {
        Run { from: from.into(), to: to.into(), keys }
    }

    fn three_blocks() -> KeyCounts {
        let mut counts = KeyCounts::default();
        for (from, to) in [("a", "c"), ("c", "e"), ("e", "g")] {
            counts.insert(run(from, to, 8), Version(1), 8);
        }
        counts
    }

    #[test]
    fn a_run_has_only_whole_blocks_that_were_stable() {
        let mut counts = three_blocks();
        counts.change(&"d".into(), Some(1), Version(2), 8);
        let runs = |from: &str, since| -> Vec<Run> {
            counts.runs(&KeyRange::new(from.into(), "g".into()), Version(since)).collect()
        };
        assert_eq!(runs("a", 2), [run("a", "g", 25)]);
        assert_eq!(runs("b", 2), [run("c", "g", 17)]);
        assert_eq!(runs("a", 1), [run("a", "c", 8), run("e", "g", 8)]);
    }

    #[test]
    fn emptied_blocks_are_merged_and_overgrown_ones_dropped() {
        let mut counts = three_blocks();
        counts.change(&"d".into(), Some(-7), Version(2), 8);
        assert_eq!(counts.0.len(), 2);
        counts.change(&"f".into(), Some(25), Version(3), 8);
        let runs: Vec<_> = counts.runs(&KeyRange::all(), Version(3)).collect();
        assert_eq!(runs, [run("a", "e", 9)]);
    }
}
