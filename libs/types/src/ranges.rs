//! A set of keys, as the few ranges that make it up.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::{Key, KeyRange};

/// Keys, as ranges that neither overlap nor touch, however many were put in. Each costs a look-up
/// and the ranges that it swallows, so many cost no more than their number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeSet {
    /// The end of each range, by its first key.
    ends: BTreeMap<Key, Option<Key>>,
}

impl RangeSet {
    /// Adds the keys of a range.
    pub fn insert(&mut self, range: &KeyRange) {
        if range.is_empty() {
            return;
        }
        let KeyRange { mut from, mut to } = range.clone();
        // From the last to the first: what begins after the new range's end stays as it is.
        while let Some((start, end)) = self.last_up_to(to.as_ref()) {
            if end.as_ref().is_some_and(|end| *end < from) {
                break;
            }
            self.ends.remove(&start);
            from = from.min(start);
            to = to.zip(end).map(|(a, b)| a.max(b));
        }
        self.ends.insert(from, to);
    }

    /// The last range that begins at `key` or before.
    fn last_up_to(&self, key: Option<&Key>) -> Option<(Key, Option<Key>)> {
        let upper = key.map_or(Bound::Unbounded, Bound::Included);
        let last = self.ends.range::<Key, _>((Bound::Unbounded, upper)).next_back();
        last.map(|(start, end)| (start.clone(), end.clone()))
    }

    /// Whether no key is in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Of how many ranges it is made up.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether all of a range is in it.
    #[must_use]
    pub fn covers(&self, range: &KeyRange) -> bool {
        let before = self.ends.range::<Key, _>(..=&range.from).next_back();
        let covering = before.map(|(from, to)| KeyRange { from: from.clone(), to: to.clone() });
        range.is_empty() || covering.is_some_and(|covering| covering.covers(range))
    }

    /// Whether `key` is in it.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        let before = self.ends.range::<Key, _>(..=key).next_back();
        before.is_some_and(|(_, end)| end.as_ref().is_none_or(|end| key < end))
    }

    /// Returns the parts of a range that are not in the set, in order.
    #[must_use]
    pub fn gaps(&self, range: &KeyRange) -> Vec<KeyRange> {
        let (mut gaps, mut next) = (Vec::new(), Some(range.from.clone()));
        for KeyRange { from, to } in self.within(range) {
            gaps.extend(std::mem::replace(&mut next, to).map(|start| KeyRange::new(start, from)));
        }
        gaps.extend(next.map(|from| KeyRange { from, to: range.to.clone() }));
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }

    /// What it has of a range, in order.
    pub fn within<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = KeyRange> + 'a {
        let first = self.ends.range::<Key, _>(..=&range.from).next_back();
        let after = self.ends.range::<Key, _>((Bound::Excluded(&range.from), Bound::Unbounded));
        first
            .into_iter()
            .chain(after)
            .take_while(|(from, _)| range.to.as_ref().is_none_or(|to| *from < to))
            .filter_map(|(from, to)| {
                range.intersection(&KeyRange { from: from.clone(), to: to.clone() })
            })
    }
}

impl<'a> FromIterator<&'a KeyRange> for RangeSet {
    fn from_iter<T: IntoIterator<Item = &'a KeyRange>>(ranges: T) -> RangeSet {
        let mut set = RangeSet::default();
        ranges.into_iter().for_each(|range| set.insert(range));
        set
    }
}

impl IntoIterator for RangeSet {
    type Item = KeyRange;
    type IntoIter = std::iter::Map<
        std::collections::btree_map::IntoIter<Key, Option<Key>>,
        fn((Key, Option<Key>)) -> KeyRange,
    >;

    /// Its ranges, in order.
    fn into_iter(self) -> Self::IntoIter {
        self.ends.into_iter().map(|(from, to)| KeyRange { from, to })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn range(from: &str, to: &str) -> KeyRange {
        KeyRange::new(from.into(), to.into())
    }

    #[test]
    fn ranges_that_overlap_or_touch_are_one() {
        let open = KeyRange { from: "x".into(), to: None };
        let ranges =
            [range("c", "d"), range("a", "b"), range("b", "c"), range("f", "h"), range("g", "i")];
        let set: RangeSet = ranges.iter().chain([&open, &range("z", "zz"), &open]).collect();
        let part = range("c", "g");
        assert_eq!(set.within(&part).collect::<Vec<_>>(), [range("c", "d"), range("f", "g")]);
        assert_eq!(set.into_iter().collect::<Vec<_>>(), [range("a", "d"), range("f", "i"), open]);
    }

    fn key() -> impl Strategy<Value = Key> {
        prop::collection::vec(0..3_u8, 0..3).prop_map(Key::from)
    }

    fn any_range() -> impl Strategy<Value = KeyRange> {
        (key(), prop::option::of(key())).prop_map(|(from, to)| KeyRange { from, to })
    }

    proptest! {
        #[test]
        fn it_has_the_keys_of_its_ranges(
            ranges in prop::collection::vec(any_range(), 0..12),
            part in any_range(),
            keys in prop::collection::vec(key(), 1..20),
        ) {
            let set: RangeSet = ranges.iter().collect();
            let pieces: Vec<KeyRange> = set.clone().into_iter().collect();
            prop_assert!(pieces.iter().all(|piece| !piece.is_empty()));
            let apart = |two: &[KeyRange]| two[0].to.as_ref().is_some_and(|to| *to < two[1].from);
            prop_assert!(pieces.windows(2).all(apart));
            let within: Vec<KeyRange> = set.within(&part).collect();
            prop_assert!(within.iter().all(|piece| !piece.is_empty()));
            for key in keys {
                let bytes = key.as_bytes();
                let expected = ranges.iter().any(|range| range.contains(bytes));
                prop_assert_eq!(set.contains(&key), expected);
                let inside = within.iter().any(|piece| piece.contains(bytes));
                prop_assert_eq!(inside, expected && part.contains(bytes));
                let in_gap = set.gaps(&part).iter().any(|gap| gap.contains(bytes));
                prop_assert_eq!(in_gap, !expected && part.contains(bytes));
            }
        }
    }
}
