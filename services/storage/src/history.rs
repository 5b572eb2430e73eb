//! What has changed lately: the committed changes of users' keys, in memory, for those who follow a range of them.
//!
//! How much is kept is counted in bytes alone. A reader that asks for more than is kept is told so: nothing is ever left out.
//! A summary of the evicted changes lets a reader of other keys continue however much has been written since.

mod evicted;

use std::collections::VecDeque;

use plinth_api::storage::{ChangesAnswer, KeyChange};
use plinth_types::{Key, KeyRange, Version};

use self::evicted::Evicted;
use crate::refusal::Refusal;

/// What a change costs beside its bytes.
const OVERHEAD: usize = 160;

/// The committed changes after some version.
#[derive(Clone, Debug, Default)]
pub struct History {
    changes: VecDeque<KeyChange>,
    bytes: usize,
    /// Nothing is known of the changes up to this version.
    since: Version,
    evicted: Evicted,
}

impl History {
    /// Nothing has happened after this version.
    #[must_use]
    pub fn since(version: Version) -> History {
        History { since: version, ..History::default() }
    }

    /// Adds later changes, in their order, and forgets the oldest where there are more than `limit` bytes.
    pub fn add(&mut self, changes: Vec<KeyChange>, limit: usize) {
        for change in changes {
            self.bytes += size(&change);
            self.changes.push_back(change);
        }
        while self.bytes > limit
            && let Some(oldest) = self.changes.pop_front()
        {
            self.bytes -= size(&oldest);
            self.evicted.add(&oldest);
        }
    }

    /// The changes of these ranges after a version, up to another one. Those of one version stay together, and after
    /// more than `limit` bytes the rest is left for the next answer.
    ///
    /// # Errors
    /// [`Refusal::HistoryGone`]: some of them are no longer kept.
    pub fn after(
        &self,
        after: Version,
        up_to: Version,
        ranges: &[KeyRange],
        limit: usize,
    ) -> Result<ChangesAnswer, Refusal> {
        if after < self.since || ranges.iter().any(|range| self.evicted.may_concern(range, after)) {
            let oldest = self.since.max(self.evicted.newest());
            return Err(Refusal::HistoryGone { asked: after, oldest });
        }
        let mut answer = ChangesAnswer { version: up_to.max(after), ..ChangesAnswer::default() };
        let first = self.changes.partition_point(|change| change.version <= after);
        let mut bytes = 0;
        for change in self.changes.range(first..).take_while(|change| change.version <= up_to) {
            let last = answer.changes.last().map(|last| last.version);
            if bytes > limit
                && let Some(last) = last.filter(|last| *last < change.version)
            {
                return Ok(ChangesAnswer { version: last, more: true, ..answer });
            }
            for told in ranges.iter().filter_map(|range| within(change, range)) {
                bytes += size(&told);
                answer.changes.push(told);
            }
        }
        Ok(answer)
    }
}

/// A change as far as it is about a range.
fn within(change: &KeyChange, range: &KeyRange) -> Option<KeyChange> {
    match &change.to {
        None => range.contains(change.key.as_bytes()).then(|| change.clone()),
        Some(to) => {
            let removed = KeyRange::new(change.key.clone(), to.clone());
            let KeyRange { from, to } = removed.intersection(range)?;
            Some(KeyChange { key: from, to, ..change.clone() })
        }
    }
}

fn size(change: &KeyChange) -> usize {
    let value =
        |value: &Option<plinth_types::Value>| value.as_ref().map_or(0, |value| value.0.len());
    let to = change.to.as_ref().map_or(0, |to: &Key| to.0.len());
    change.key.0.len() + to + value(&change.value) + value(&change.previous) + OVERHEAD
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(version: u64, key: &str) -> KeyChange {
        let (key, value) = (key.into(), Some("v".into()));
        KeyChange { version: Version(version), key, value, previous: None, to: None }
    }

    fn told(answer: ChangesAnswer) -> (Vec<(u64, String)>, u64, bool) {
        let changes = answer.changes.iter();
        let changes = changes.map(|change| (change.version.0, change.key.to_string()));
        (changes.collect(), answer.version.0, answer.more)
    }

    #[test]
    fn changes_are_told_in_order_and_by_range() {
        let mut history = History::since(Version(5));
        history.add(vec![change(10, "a"), change(10, "b"), change(20, "a")], usize::MAX);
        let range = |from: &str, to: &str| KeyRange::new(from.into(), to.into());
        let ask = |after, up_to, ranges: &[KeyRange]| {
            told(history.after(Version(after), Version(up_to), ranges, usize::MAX).unwrap())
        };
        let both = [range("a", "b"), range("b", "c")];
        let all = [(10, "a".to_owned()), (10, "b".to_owned()), (20, "a".to_owned())];
        assert_eq!(ask(5, 25, &both), (all.to_vec(), 25, false));
        assert_eq!(ask(5, 15, &both[1..]), (all[1..2].to_vec(), 15, false));
        assert_eq!(ask(10, 25, &both[1..]), (vec![], 25, false));
        assert_eq!(ask(30, 25, &both), (vec![], 30, false), "it never goes back");
    }

    #[test]
    fn a_version_is_told_whole_or_not_at_all() {
        let mut history = History::since(Version(5));
        history.add(vec![change(10, "a"), change(10, "b"), change(20, "a")], usize::MAX);
        let all = [KeyRange::all()];
        let first = told(history.after(Version(5), Version(25), &all, 1).unwrap());
        assert_eq!((first.0.len(), first.1, first.2), (2, 10, true));
        let rest = told(history.after(Version(10), Version(25), &all, 1).unwrap());
        assert_eq!((rest.0.len(), rest.1, rest.2), (1, 25, false));
        // One change of version 10 is forgotten, and with it the version.
        history.add(vec![], 2 * size(&change(10, "a")));
        for (after, is_kept) in [(5, false), (9, false), (10, true)] {
            let answer = history.after(Version(after), Version(25), &all, usize::MAX);
            assert_eq!(answer.is_ok(), is_kept, "after {after}");
        }
    }

    #[test]
    fn a_quiet_range_can_be_followed_after_any_number_of_changes_elsewhere() {
        let mut history = History::since(Version(5));
        for version in 10..20_000 {
            let key = format!("{}/{version}", ["blob", "data"][version as usize % 2]);
            history.add(vec![change(version, &key)], 1_000);
        }
        history.add(vec![change(20_000, "config/a")], 1_000);
        let ask = |prefix: &str| {
            let ranges = [KeyRange::of_prefix(&prefix.into())];
            history.after(Version(5), Version(20_000), &ranges, usize::MAX).map(told)
        };
        assert_eq!(ask("config/").unwrap(), (vec![(20_000, "config/a".to_owned())], 20_000, false));
        assert!(ask("blob/10").is_err() && ask("").is_err());
    }

    #[test]
    fn a_removed_range_is_told_as_far_as_it_concerns() {
        let mut history = History::default();
        let removed = KeyChange { to: Some("m".into()), value: None, ..change(10, "c") };
        history.add(vec![removed], usize::MAX);
        let ranges = [KeyRange::new("a".into(), "f".into()), KeyRange::new("x".into(), "z".into())];
        let answer = history.after(Version(0), Version(10), &ranges, usize::MAX).unwrap();
        let [told] = answer.changes.as_slice() else { panic!("{answer:?}") };
        assert_eq!((&told.key, told.to.as_ref()), (&"c".into(), Some(&"f".into())));
    }
}
