//! Which version wrote each key last.
//!
//! Most writes change a single key, and cost one entry in a map of points. Writes of ranges make a step function over
//! the key space: a boundary says that from its key up to the next boundary, its version was the last to write. A read
//! looks at both. Memory grows with the distinct keys and ranges written within the window. What lies before the
//! window is forgotten step by step, so no batch pays for all.

use std::collections::BTreeMap;
use std::ops::Bound;

use plinth_types::{Key, KeyRange, RangeSet, Version};
use smallvec::SmallVec;

/// A key in the map of points. Most keys fit into the map's nodes, so a search does not miss the processor's cache for
/// each comparison.
type Point = SmallVec<u8, 64>;

/// Boundaries that an insertion looks at, to see whether they can go. Two are made at most, so
/// three keep the sweep ahead of the growth.
const SWEEP: usize = 3;

/// Points are swept once in so many insertions: to find the place costs more than to look at a point.
const POINTS_PER_SWEEP: usize = 64;

/// The last write of each key.
#[derive(Clone, Debug)]
pub struct ConflictSet {
    /// Keys that were written one by one.
    points: BTreeMap<Point, Version>,
    /// Where the sweep of points goes on.
    points_from: Point,
    /// Insertions since that sweep.
    insertions: usize,
    /// The version from each key on. Nothing before the first boundary counts as written.
    boundaries: BTreeMap<Key, Version>,
    /// Reads below it can't be judged.
    oldest: Version,
    /// Where the sweep goes on.
    sweep_from: Key,
}

impl ConflictSet {
    /// Nothing is known of what was written before `oldest`.
    #[must_use]
    pub fn new(oldest: Version) -> ConflictSet {
        ConflictSet {
            points: BTreeMap::new(),
            points_from: Point::new(),
            insertions: 0,
            boundaries: BTreeMap::new(),
            oldest,
            sweep_from: Key::default(),
        }
    }

    /// Reads below this version can't be judged.
    #[must_use]
    pub fn oldest(&self) -> Version {
        self.oldest
    }

    /// How many boundaries and points there are.
    #[must_use]
    pub fn boundaries(&self) -> usize {
        self.boundaries.len() + self.points.len()
    }

    /// Forgets, in time, what was written at or before `version`.
    pub fn forget(&mut self, version: Version) {
        self.oldest = self.oldest.max(version);
    }

    /// Whether a key of `ranges` was written after `version`, which must not be below the oldest. Each boundary
    /// or point that it looks at is one of `budget`. Without any left it says yes: a conflict that is none costs another
    /// try, one that is missed would cost the transaction's isolation.
    #[must_use]
    pub fn written_since(&self, ranges: &[KeyRange], version: Version, budget: &mut usize) -> bool {
        self.steps(ranges).any(|written| {
            let is_spent = *budget == 0;
            *budget = budget.saturating_sub(1);
            is_spent || written > version
        })
    }

    /// The versions that wrote the keys of `ranges` last. No part of the key space is walked twice,
    /// however often a transaction has read it.
    fn steps(&self, ranges: &[KeyRange]) -> impl Iterator<Item = Version> {
        let single = ranges.iter().filter_map(KeyRange::as_single);
        let single = single.map(|key| {
            self.at(key).max(self.points.get(key.as_bytes()).copied().unwrap_or_default())
        });
        let wide: RangeSet = ranges.iter().filter(|range| range.as_single().is_none()).collect();
        let wide = wide.into_iter().flat_map(move |range| {
            // The step that the range begins in, then every step that begins inside it.
            let first = self.boundaries.range::<Key, _>(..=&range.from).next_back();
            let end = range.to.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let inside = self.boundaries.range::<Key, _>((Bound::Excluded(&range.from), end));
            let bounds = (Bound::Included(range.from.as_bytes()), end.map(Key::as_bytes));
            let points = self.points.range::<[u8], _>(bounds).map(|(_, written)| written);
            first.into_iter().chain(inside).map(|(_, written)| written).chain(points).copied()
        });
        single.chain(wide)
    }

    /// Notes that `range` was written at `version`, which must not be below an earlier one.
    pub fn insert(&mut self, range: &KeyRange, version: Version) {
        if let Some(key) = range.as_single() {
            self.points.insert(Point::from(key.as_bytes()), version);
        } else if !range.is_empty() {
            self.insert_range(range, version);
        }
        self.insertions += 1;
        if self.insertions >= POINTS_PER_SWEEP {
            self.sweep_points();
            // Old boundaries must also go when no range is written any more.
            self.sweep();
        }
    }

    fn insert_range(&mut self, range: &KeyRange, version: Version) {
        let after = range.to.as_ref().map(|to| (to.clone(), self.at(to)));
        match &range.to {
            Some(to) => {
                let inside = range.from.clone()..to.clone();
                self.boundaries.extract_if(inside, |_, _| true).for_each(drop);
            }
            None => {
                self.boundaries.split_off(&range.from);
            }
        }
        self.boundaries.insert(range.from.clone(), version);
        if let Some((to, before)) = after {
            self.boundaries.entry(to).or_insert(before);
        }
        self.sweep();
    }

    /// Looks at the next points, and drops those that are too old to matter.
    fn sweep_points(&mut self) {
        let from = std::mem::take(&mut self.points_from);
        let count = SWEEP * std::mem::take(&mut self.insertions);
        let next = self.points.range::<Point, _>(&from..).nth(count).map(|(key, _)| key.clone());
        let swept = (Bound::Included(from), next.clone().map_or(Bound::Unbounded, Bound::Excluded));
        self.points.extract_if(swept, |_, written| *written <= self.oldest).for_each(drop);
        self.points_from = next.unwrap_or_default();
    }

    /// The version that last wrote a range with `key` in it.
    fn at(&self, key: &Key) -> Version {
        let step = self.boundaries.range::<Key, _>(..=key).next_back();
        step.map_or(Version::ZERO, |(_, version)| *version)
    }

    /// Looks at the next few boundaries. One goes if its step and the step before are both too old
    /// to matter: no read that can be judged tells them apart.
    fn sweep(&mut self) {
        let mut old_before = match self.boundaries.range::<Key, _>(..&self.sweep_from).next_back() {
            Some((_, version)) => *version <= self.oldest,
            None => true,
        };
        let mut gone: [Option<Key>; SWEEP] = Default::default();
        let mut seen = self.boundaries.range::<Key, _>(&self.sweep_from..);
        for slot in &mut gone {
            let Some((key, version)) = seen.next() else { break };
            let old = *version <= self.oldest;
            if old && old_before {
                *slot = Some(key.clone());
            }
            old_before = old;
        }
        let next = seen.next().map(|(key, _)| key.clone());
        for key in gone.into_iter().flatten() {
            self.boundaries.remove(&key);
        }
        self.sweep_from = next.unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Whether it was written, with as many looks as it takes.
    fn is_written(set: &ConflictSet, ranges: &[KeyRange], version: Version) -> bool {
        let mut budget = usize::MAX;
        set.written_since(ranges, version, &mut budget)
    }

    fn range(from: &str, to: &str) -> KeyRange {
        KeyRange::new(from.into(), to.into())
    }

    #[test]
    fn a_write_is_seen_by_older_reads_only() {
        let mut set = ConflictSet::new(Version(10));
        set.insert(&range("b", "d"), Version(20));
        assert!(is_written(&set, &[range("a", "c")], Version(19)));
        assert!(!is_written(&set, &[range("a", "c")], Version(20)));
        assert!(!is_written(&set, &[range("a", "b")], Version(10)));
        assert!(!is_written(&set, &[range("d", "e")], Version(10)));
        assert!(is_written(&set, &[KeyRange::all()], Version(10)));
        assert!(!is_written(&set, &[range("c", "c")], Version(10)));
    }

    #[test]
    fn what_was_overwritten_in_part_keeps_its_ends() {
        let mut set = ConflictSet::new(Version(0));
        set.insert(&range("a", "z"), Version(1));
        set.insert(&range("f", "g"), Version(2));
        set.insert(&KeyRange { from: "x".into(), to: None }, Version(3));
        assert!(!is_written(&set, &[range("g", "x")], Version(1)));
        assert!(is_written(&set, &[range("ff", "fz")], Version(1)));
        assert!(is_written(&set, &[range("zz", "zzz")], Version(2)));
    }

    #[test]
    fn what_is_read_many_times_is_walked_once() {
        let mut set = ConflictSet::new(Version(0));
        for number in 0..100 {
            let key = Key::from(format!("k{number:02}").as_str());
            set.insert(&KeyRange::single(&key), Version(number + 1));
        }
        let most = set.boundaries() + 1;
        let overlapping: Vec<KeyRange> =
            (0..100).map(|number| range(&format!("k{number:02}"), "l")).collect();
        for reads in [vec![KeyRange::all(); 100], overlapping] {
            let steps = set.steps(&reads).count();
            assert!((100..=most).contains(&steps), "{steps} steps for {most}");
        }
    }

    #[test]
    fn what_can_no_longer_be_looked_at_counts_as_written() {
        let mut set = ConflictSet::new(Version(0));
        for number in 0..100 {
            let key = Key::from(format!("k{number:02}").as_str());
            set.insert(&KeyRange::single(&key), Version(1));
        }
        let mut budget = 500;
        let mut is_written = || set.written_since(&[KeyRange::all()], Version(1), &mut budget);
        let answers: Vec<bool> = (0..10).map(|_| is_written()).collect();
        let (looked, refused) = answers.split_at(answers.iter().position(|yes| *yes).unwrap());
        assert!(looked.len() >= 4 && refused.iter().all(|yes| *yes), "{answers:?}");
    }

    #[test]
    fn long_keys_are_ordered_among_short_ones() {
        let long = Key::from(vec![b'b'; 100]);
        let mut set = ConflictSet::new(Version(0));
        set.insert(&KeyRange::single(&long), Version(2));
        set.insert(&KeyRange::single(&"c".into()), Version(1));
        assert!(is_written(&set, &[KeyRange::single(&long)], Version(1)));
        assert!(is_written(&set, &[range("b", "c")], Version(1)));
        assert!(!is_written(&set, &[range("bc", "d")], Version(1)));
    }

    #[test]
    fn memory_is_bounded_by_what_the_window_holds() {
        let mut set = ConflictSet::new(Version(0));
        for version in 1..=20_000u64 {
            let scattered = version.wrapping_mul(2_654_435_761) % 1_000_003;
            let key = Key::from(format!("{scattered:08}").as_str());
            set.forget(Version(version.saturating_sub(100)));
            set.insert(&KeyRange::single(&key), Version(version));
        }
        assert!(set.boundaries() < 1_500, "{}", set.boundaries());
    }

    /// Every key of a small space with the version that wrote it last.
    struct Naive {
        last: BTreeMap<Vec<u8>, Version>,
        keys: Vec<Vec<u8>>,
    }

    impl Naive {
        fn new() -> Naive {
            let letters = [0u8, 1, 2, 255];
            let mut keys = vec![vec![]];
            for a in letters {
                keys.push(vec![a]);
                keys.extend(letters.map(|b| vec![a, b]));
                keys.extend(letters.map(|b| vec![a, b, 0]));
            }
            Naive { last: BTreeMap::new(), keys }
        }
        fn covered<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Vec<u8>> {
            self.keys.iter().filter(|key| range.contains(key))
        }
        fn insert(&mut self, range: &KeyRange, version: Version) {
            let keys: Vec<_> = self.covered(range).cloned().collect();
            self.last.extend(keys.into_iter().map(|key| (key, version)));
        }
        fn written_since(&self, range: &KeyRange, version: Version) -> bool {
            self.covered(range).any(|key| self.last.get(key).is_some_and(|last| *last > version))
        }
    }

    fn keys() -> impl Strategy<Value = Key> {
        proptest::collection::vec(proptest::sample::select(vec![0u8, 1, 2, 255]), 0..3)
            .prop_map(Key::from)
    }

    fn ranges() -> impl Strategy<Value = KeyRange> {
        prop_oneof![
            keys().prop_map(|key| KeyRange::single(&key)),
            (keys(), keys())
                .prop_map(|(a, b)| KeyRange { from: a.clone().min(b.clone()), to: Some(a.max(b)) }),
            keys().prop_map(|from| KeyRange { from, to: None }),
        ]
    }

    proptest! {
        #[test]
        fn agrees_with_a_naive_model(
            steps in proptest::collection::vec(
                (ranges(), proptest::collection::vec(ranges(), 0..5), 0u64..12, 0u64..3),
                1..200,
            ),
            window in 1u64..20,
        ) {
            let (mut set, mut naive) = (ConflictSet::new(Version(0)), Naive::new());
            for (index, (write, reads, back, pause)) in (1u64..).zip(steps) {
                let now = Version(index * 3 + pause);
                let at = now.minus(back).max(set.oldest());
                let expected = reads.iter().any(|read| naive.written_since(read, at));
                prop_assert_eq!(is_written(&set, &reads, at), expected);
                set.forget(now.minus(window));
                set.insert(&write, now);
                naive.insert(&write, now);
            }
        }
    }
}
