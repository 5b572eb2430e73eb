//! A bounded map from disjoint key ranges to the newest version that affected them.
//!
//! When the map is full, neighbours with the longest common prefix are merged. It may therefore cover keys that were
//! never added, but it keeps `config/` apart from `blob/` however many keys are added below `blob/`.

use std::collections::BTreeMap;
use std::ops::Bound;

use plinth_types::{Key, KeyRange, Version};
use serde::{Deserialize, Serialize};

/// The most ranges. Merging halves their number.
const RANGES: usize = 1_024;
/// Longer keys are widened to the range of this prefix.
const KEY_BYTES: usize = 128;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RangeVersions {
    /// The end and version of each range, by its start.
    ranges: BTreeMap<Key, (Key, Version)>,
    newest: Version,
}

impl RangeVersions {
    pub(super) fn newest(&self) -> Version {
        self.newest
    }

    /// Raises the version of a key, or of the range from `key` to `to`.
    pub(super) fn add(&mut self, key: &Key, to: Option<&Key>, mut version: Version) {
        self.newest = self.newest.max(version);
        let before = self.ranges.range_mut::<Key, _>(..=key).next_back();
        let mut start = match before.filter(|(_, (end, _))| key < end) {
            Some((_, (_, own))) if to.is_none() => return *own = version.max(*own),
            Some((start, _)) => start.clone(),
            // Copy the key, which shares its buffer with a whole log entry.
            None => Key::from(prefix(key)),
        };
        let mut end = match to {
            None if key.0.len() <= KEY_BYTES => key.successor(),
            Some(to) if to.0.len() <= KEY_BYTES => Key::from(to.as_bytes()),
            long => {
                let last = long.unwrap_or(key);
                let widened = KeyRange::of_prefix(&Key::from(prefix(last))).to;
                widened.filter(|end| end > last).unwrap_or_else(|| last.successor())
            }
        };
        while let Some((other, (other_end, own))) = self.ranges.range::<Key, _>(..&end).next_back()
            && start < *other_end
        {
            let other = other.clone();
            (start, end) = (start.min(other.clone()), end.max(other_end.clone()));
            version = version.max(*own);
            self.ranges.remove(&other);
        }
        self.ranges.insert(start, (end, version));
        if self.ranges.len() > RANGES {
            self.merge_neighbours();
        }
    }

    pub(super) fn add_all(&mut self, other: &RangeVersions) {
        other
            .ranges
            .iter()
            .for_each(|(start, (end, version))| self.add(start, Some(end), *version));
    }

    /// Returns false only if no key of the range was added with a version above `version`.
    pub(super) fn is_after(&self, range: &KeyRange, version: Version) -> bool {
        let end = range.to.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let below = self.ranges.range::<Key, _>((Bound::Unbounded, end)).rev();
        let mut overlapping = below.take_while(|(_, (end, _))| range.from < *end);
        version < self.newest && overlapping.any(|(_, (_, own))| version < *own)
    }

    /// Removes the ranges up to a version. Returns true if there were any.
    pub(super) fn forget(&mut self, through: Version) -> bool {
        self.ranges.extract_if(.., |_, (_, version)| *version <= through).count() > 0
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
            let mut evicted = RangeVersions::default();
            let changes: Vec<_> = changes.into_iter().zip(1..).map(|((key, kind), version)| {
                let to = (kind == 0).then(|| Key::from([key.as_bytes(), b"z"].concat()));
                (Version(version), key, to)
            }).collect();
            changes.iter().for_each(|(version, key, to)| evicted.add(key, to.as_ref(), *version));
            prop_assert!(evicted.ranges.len() <= RANGES);
            for (version, key, to) in changes {
                let inside = Key::from([key.as_bytes(), b"y"].concat());
                for key in [key].into_iter().chain(to.map(|_| inside)) {
                    prop_assert!(evicted.is_after(&KeyRange::single(&key), version.minus(1)));
                }
            }
        }
    }
}
