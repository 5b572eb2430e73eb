//! A bounded summary of the changes that were evicted from the history.
//!
//! The summary maps disjoint key ranges to the newest version that changed them. When it is full, neighbours with the
//! longest common prefix are merged. It may therefore cover keys that never changed, but it keeps `config/` apart from
//! `blob/` however many keys are written below `blob/`.

use std::collections::BTreeMap;
use std::ops::Bound;

use plinth_api::storage::KeyChange;
use plinth_types::{Key, KeyRange, Version};

/// The most ranges. Merging halves their number.
const RANGES: usize = 1_024;
/// Longer keys are widened to the range of this prefix.
const KEY_BYTES: usize = 128;

#[derive(Clone, Debug, Default)]
pub(super) struct Evicted {
    /// The end and version of each range, by its start.
    ranges: BTreeMap<Key, (Key, Version)>,
    newest: Version,
}

impl Evicted {
    pub(super) fn newest(&self) -> Version {
        self.newest
    }

    /// Adds a change. Changes must come in the order of their versions.
    pub(super) fn add(&mut self, change: &KeyChange) {
        self.newest = change.version;
        let before = self.ranges.range_mut::<Key, _>(..=&change.key).next_back();
        let around = before.filter(|(_, (end, _))| change.key < *end);
        let mut start = match around {
            Some((_, (_, version))) if change.to.is_none() => return *version = change.version,
            Some((start, _)) => start.clone(),
            // Copy the key, which shares its buffer with a whole log entry.
            None => Key::from(prefix(&change.key)),
        };
        let mut end = match &change.to {
            None if change.key.0.len() <= KEY_BYTES => change.key.successor(),
            Some(to) if to.0.len() <= KEY_BYTES => Key::from(to.as_bytes()),
            long => {
                let last = Key::from(prefix(long.as_ref().unwrap_or(&change.key)));
                KeyRange::of_prefix(&last).to.unwrap_or(Key::from_static(b"\xff"))
            }
        };
        while let Some((other, (other_end, _))) = self.ranges.range::<Key, _>(..&end).next_back()
            && start < *other_end
        {
            let other = other.clone();
            (start, end) = (start.min(other.clone()), end.max(other_end.clone()));
            self.ranges.remove(&other);
        }
        self.ranges.insert(start, (end, change.version));
        if self.ranges.len() > RANGES {
            self.merge_neighbours();
        }
    }

    /// Returns false only if no evicted change after this version was within the range.
    pub(super) fn may_concern(&self, range: &KeyRange, after: Version) -> bool {
        let end = range.to.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let below = self.ranges.range::<Key, _>((Bound::Unbounded, end)).rev();
        let mut overlapping = below.take_while(|(_, (end, _))| range.from < *end);
        after < self.newest && overlapping.any(|(_, (_, version))| after < *version)
    }

    fn merge_neighbours(&mut self) {
        let ranges: Vec<_> = std::mem::take(&mut self.ranges).into_iter().collect();
        let shared = |index: &usize| {
            let (end, start) = (&ranges[index - 1].1.0, &ranges[*index].0);
            end.0.iter().zip(&start.0).take_while(|(a, b)| a == b).count()
        };
        // Gap n precedes range n. Close the narrower half of the gaps.
        let mut gaps: Vec<usize> = (1..ranges.len()).collect();
        gaps.sort_by_cached_key(shared);
        let mut is_closed = vec![false; ranges.len()];
        gaps[gaps.len() / 2..].iter().for_each(|gap| is_closed[*gap] = true);
        let mut merged: Vec<(Key, (Key, Version))> = Vec::new();
        for ((start, (end, version)), is_closed) in ranges.into_iter().zip(is_closed) {
            match merged.last_mut().filter(|_| is_closed) {
                Some((_, last)) => *last = (end, version.max(last.1)),
                None => merged.push((start, (end, version))),
            }
        }
        self.ranges = merged.into_iter().collect();
    }
}

fn prefix(key: &Key) -> &[u8] {
    key.0.get(..KEY_BYTES).unwrap_or(key.as_bytes())
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn keys() -> impl Strategy<Value = Key> {
        let long = prop_oneof![9 => Just(0), 1 => Just(KEY_BYTES - 2)];
        (0..40_u8, long, vec(any::<u8>(), 0..4))
            .prop_map(|(first, long, rest)| Key::from([vec![first; 1 + long], rest].concat()))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(8))]

        #[test]
        fn no_evicted_change_is_overlooked(changes in vec((keys(), 0..50_u8), 3 * RANGES)) {
            let mut evicted = Evicted::default();
            let changes: Vec<KeyChange> = changes.into_iter().zip(1..).map(|((key, kind), version)| {
                let to = (kind == 0).then(|| Key::from([key.as_bytes(), b"z"].concat()));
                KeyChange { version: Version(version), key, value: None, previous: None, to }
            }).collect();
            changes.iter().for_each(|change| evicted.add(change));
            prop_assert!(evicted.ranges.len() <= RANGES);
            for KeyChange { version, key, to, .. } in changes {
                let inside = Key::from([key.as_bytes(), b"y"].concat());
                for key in [key].into_iter().chain(to.map(|_| inside)) {
                    prop_assert!(evicted.may_concern(&KeyRange::single(&key), version.minus(1)));
                }
            }
        }
    }
}
