//! The newest committed changes, in memory.
//!
//! Only bytes limit how much is kept, so a watcher of a quiet cluster can resume after any time. A summary of the evicted
//! changes lets a watcher of other keys continue however much has been written since.

use std::collections::VecDeque;

use plinth_api::storage::{RowChange, RowChanges};
use plinth_store::Direction;
use plinth_types::{KeyRange, RangeVersions, Version};

use crate::format::history::feed_page::{FeedPage, memory};
use crate::refusal::Refusal;
use crate::shard::window::merge;

/// Room for so many changes is not worth returning.
const SPARE_CHANGES: usize = 1_024;

/// The committed changes after some version.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recent {
    changes: VecDeque<RowChange>,
    bytes: usize,
    /// Nothing is known of the changes up to this version.
    since: Version,
    evicted: RangeVersions,
}

impl Recent {
    /// Creates a history in which nothing has happened after `version`.
    pub(crate) fn since(version: Version) -> Recent {
        Recent { since: version, ..Recent::default() }
    }

    /// Returns the version after which every change has passed through here.
    pub(crate) fn start(&self) -> Version {
        self.since
    }

    /// Appends later changes, in order.
    pub(crate) fn add(&mut self, changes: impl IntoIterator<Item = RowChange>) {
        for change in changes {
            self.bytes += memory(&change);
            self.changes.push_back(change);
        }
    }

    /// Replaces the removal of a range by ascending changes of its keys, and merges them with the `recorded` changes before it.
    pub(crate) fn replace_range(
        &mut self,
        version: Version,
        range: &KeyRange,
        recorded: usize,
        changes: Vec<RowChange>,
    ) {
        let end = self.changes.partition_point(|change| change.version <= version);
        let is_removal = |change: &RowChange| {
            change.version == version && change.key == range.from && change.to == range.to
        };
        let Some(position) = self.changes.range(..end).rposition(is_removal) else {
            unreachable!("a deletion has left memory before its last slice");
        };

        let mut later = self.changes.split_off(position - recorded);
        self.changes.reserve(later.len() + changes.len());
        self.bytes += changes.iter().map(memory).sum::<usize>();
        let in_memory = later.drain(..recorded);
        let stored = changes.into_iter();
        self.changes.extend(merge(in_memory, stored, Direction::Forward, |change| &change.key));
        self.bytes -= later.pop_front().as_ref().map_or(0, memory);
        self.changes.append(&mut later);
    }

    /// Evicts the oldest changes down to `limit` bytes. Changes above `durable` stay, because the archive needs them.
    pub(crate) fn shrink(&mut self, limit: usize, durable: Version) {
        while self.bytes > limit
            && let Some(oldest) = self.changes.pop_front_if(|change| change.version <= durable)
        {
            self.bytes -= memory(&oldest);
            self.evicted.add(&oldest.key, oldest.to.as_ref(), oldest.version);
        }
        // A slow disk can leave many times the limit here, and the queue would keep that room.
        if self.changes.capacity() > 3 * self.changes.len() + SPARE_CHANGES {
            self.changes.shrink_to(self.changes.len() * 3 / 2);
        }
    }

    /// Returns the changes after `after`, up to `through`.
    pub(crate) fn between(
        &self,
        after: Version,
        through: Version,
    ) -> impl Iterator<Item = &RowChange> {
        let first = self.changes.partition_point(|change| change.version <= after);
        self.changes.range(first..).take_while(move |change| change.version <= through)
    }

    /// Returns about `limit` bytes of the changes of these ranges after `after`, up to `through`.
    ///
    /// # Errors
    /// [`Refusal::HistoryGone`] if some of them are no longer in memory.
    pub(crate) fn after(
        &self,
        after: Version,
        through: Version,
        ranges: &[KeyRange],
        limit: usize,
    ) -> Result<RowChanges, Refusal> {
        if after < self.since || ranges.iter().any(|range| self.evicted.is_after(range, after)) {
            let oldest = self.since.max(self.evicted.newest());
            return Err(Refusal::HistoryGone { asked: after, oldest, has_expired: false });
        }
        let mut page = FeedPage::new(ranges, after, limit);
        let _ = self.between(after, through).all(|change| page.add(change));
        Ok(page.finish(through))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(version: u64, key: &str) -> RowChange {
        let (version, key) = (Version(version), key.into());
        let row = Some(plinth_types::Row::new("v".into(), Some(version)));
        RowChange { version, key, row, previous: None, is_previous_lost: false, to: None }
    }

    fn told(answer: RowChanges) -> (Vec<(u64, String)>, u64, bool) {
        let changes = answer.changes.iter();
        let changes = changes.map(|change| (change.version.0, change.key.to_string()));
        (changes.collect(), answer.version.0, answer.more)
    }

    #[test]
    fn changes_are_told_in_order_and_by_range() {
        let mut history = Recent::since(Version(5));
        history.add(vec![change(10, "a"), change(10, "b"), change(20, "a")]);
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
        let mut history = Recent::since(Version(5));
        history.add(vec![change(10, "a"), change(10, "b"), change(20, "a")]);
        let all = [KeyRange::all()];
        let first = told(history.after(Version(5), Version(25), &all, 1).unwrap());
        assert_eq!((first.0.len(), first.1, first.2), (2, 10, true));
        let rest = told(history.after(Version(10), Version(25), &all, 1).unwrap());
        assert_eq!((rest.0.len(), rest.1, rest.2), (1, 25, false));
        // One change of version 10 is forgotten, and with it the version.
        history.shrink(2 * memory(&change(10, "a")), Version(20));
        for (after, is_kept) in [(5, false), (9, false), (10, true)] {
            let answer = history.after(Version(after), Version(25), &all, usize::MAX);
            assert_eq!(answer.is_ok(), is_kept, "after {after}");
        }
    }

    #[test]
    fn a_quiet_range_can_be_followed_after_any_number_of_changes_elsewhere() {
        let mut history = Recent::since(Version(5));
        for version in 10..20_000 {
            let key = format!("{}/{version}", ["blob", "data"][version as usize % 2]);
            history.add([change(version, &key)]);
            history.shrink(1_000, Version(version));
        }
        history.add(vec![change(20_000, "config/a")]);
        let ask = |prefix: &str| {
            let ranges = [KeyRange::of_prefix(&prefix.into())];
            history.after(Version(5), Version(20_000), &ranges, usize::MAX).map(told)
        };
        assert_eq!(ask("config/").unwrap(), (vec![(20_000, "config/a".to_owned())], 20_000, false));
        assert!(ask("blob/10").is_err() && ask("").is_err());
    }

    #[test]
    fn the_room_of_a_backlog_is_returned_once_it_is_durable() {
        let (mut history, limit) = (Recent::default(), 100 * memory(&change(1, "a")));
        history.add((1..=10_000).map(|version| change(version, "a")));
        history.shrink(limit, Version::ZERO);
        assert_eq!(history.changes.len(), 10_000);
        history.shrink(limit, Version(10_000));
        assert!(history.changes.len() == 100 && history.changes.capacity() < 200);
    }

    #[test]
    fn a_removed_range_is_told_as_far_as_it_concerns() {
        let mut history = Recent::default();
        let removed = RowChange { to: Some("m".into()), row: None, ..change(10, "c") };
        history.add(vec![removed]);
        let ranges = [KeyRange::new("a".into(), "f".into()), KeyRange::new("x".into(), "z".into())];
        let answer = history.after(Version(0), Version(10), &ranges, usize::MAX).unwrap();
        let [told] = answer.changes.as_slice() else { panic!("{answer:?}") };
        assert_eq!((&told.key, told.to.as_ref()), (&"c".into(), Some(&"f".into())));
    }
}
