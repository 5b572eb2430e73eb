//! Remembers how many keys follow each page of a listing. No I/O.
//!
//! Every page reports the count of the whole remaining range, so counting anew would make paging quadratic. A count at
//! a version never changes. If other gateways served the pages in between, only the keys of those pages are counted.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use plinth_types::{Key, KeyRange, Version};

/// Counts that are remembered. Each has two keys of at most 10 kB.
const CAPACITY: usize = 1_024;

/// The version, the end of the range, and its start. The pages of one listing are adjacent in this order.
type Position = (Version, Option<Key>, Key);

#[derive(Debug, Default)]
pub(crate) struct Counts(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    counts: BTreeMap<Position, u64>,
    /// The oldest is first.
    ages: VecDeque<Position>,
}

impl Counts {
    pub(super) fn remember(&self, version: Version, range: KeyRange, count: u64) {
        let (mut entries, position) = (self.0.lock(), (version, range.to, range.from));
        if entries.counts.insert(position.clone(), count).is_none() {
            entries.ages.push_back(position);
        }
        if entries.ages.len() > CAPACITY
            && let Some(oldest) = entries.ages.pop_front()
        {
            entries.counts.remove(&oldest);
        }
    }

    /// Returns the start and count of the smallest known range that contains `range` and has the same end.
    pub(super) fn nearest(&self, version: Version, range: &KeyRange) -> Option<(Key, u64)> {
        let position = |from| (version, range.to.clone(), from);
        let entries = self.0.lock();
        let mut before =
            entries.counts.range(position(Key::default())..=position(range.from.clone()));
        before.next_back().map(|((.., from), count)| (from.clone(), *count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(from: &str, to: &str) -> KeyRange {
        KeyRange::new(from.into(), to.into())
    }

    #[test]
    fn a_count_serves_later_pages_of_the_same_version_and_end() {
        let counts = Counts::default();
        counts.remember(Version(5), range("c", "z"), 30);
        counts.remember(Version(5), range("f", "z"), 20);
        let nearest = |version, from, to| counts.nearest(Version(version), &range(from, to));
        assert_eq!(nearest(5, "c", "z"), Some(("c".into(), 30)));
        assert_eq!(nearest(5, "m", "z"), Some(("f".into(), 20)));
        assert_eq!(
            [nearest(5, "a", "z"), nearest(6, "f", "z"), nearest(5, "f", "zz")],
            [None, None, None]
        );
    }

    #[test]
    fn the_oldest_count_is_forgotten() {
        let counts = Counts::default();
        (0..=CAPACITY as u64)
            .for_each(|version| counts.remember(Version(version), range("a", "z"), 1));
        let is_known = |version| counts.nearest(Version(version), &range("a", "z")).is_some();
        assert_eq!([0, 1].map(is_known), [false, true]);
    }
}
