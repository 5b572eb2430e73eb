//! Decides when the compactor begins a round, and what the round includes.
//!
//! | the store | a round begins |
//! |---|---|
//! | has few deletions | when it is quiet, at most once a minute |
//! | has many, is quiet, and has not compacted for ten minutes | at once |
//! | has many, and has been quiet for a minute | at once |
//! | has a large deleted range, and is short of space | at once |
//! | has many deletions, and is short of space | after the rest |
//! | has many deletions | after a minute and the rest |
//!
//! Any change to the table with blob files counts as many deletions, because a single one can free much space.
//!
//! A load that comes in bursts thus counts as busy. Its expired records would otherwise cause compactions in every gap.
//!
//! The rest is a multiple of the previous round's duration. Compacting 1 MiB of a large store can rewrite gigabytes, and
//! the rest limits the time that this takes from a busy one.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use plinth_store::Table;

use crate::deleted_runs::DeletedKeys;

/// This many single deletions are worth a round.
const MANY_KEYS: usize = 1_000;
/// A table is flushed after this many deletions of ranges.
const MANY_RANGES: usize = 128;
/// A store is quiet after this long without a write.
pub(super) const QUIET: Duration = Duration::from_secs(5);
/// The usual time between rounds. An occasional write must not produce many small files.
const PAUSE: Duration = Duration::from_secs(60);
/// A busy store includes the cached table in one of this many rounds.
const CACHED_INTERVAL: u32 = 10;
const REST_FACTOR: u32 = 4;

/// The work that has accumulated since the last round.
#[derive(Default)]
pub(super) struct Pending {
    /// True if a [large range](crate::deleted_ranges) may be recorded.
    pub(super) has_ranges: bool,
    /// True if the table with [blob files](crate::blobs) may have new garbage.
    pub(super) has_garbage: bool,
    pub(super) singles: usize,
    /// The single deletions in the table with the range cache.
    pub(super) deleted_keys: DeletedKeys,
    /// The consecutive rounds that have skipped the cached table.
    pub(super) postponed: u32,
    /// The deletions of ranges in each table since the compactor last flushed it.
    pub(super) range_counts: BTreeMap<Table, usize>,
    /// The number of writes so far.
    pub(super) writes: u64,
    /// True if a memtable may hold anything.
    pub(super) is_unflushed: bool,
    pub(super) is_closed: bool,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Conditions {
    /// The time without a write.
    pub(super) quiet_for: Duration,
    pub(super) is_short_of_space: bool,
    /// The time for which something has been unflushed.
    pub(super) waited: Duration,
    /// True if this process has had no round yet.
    pub(super) is_first: bool,
    /// The latest round with many deletions, and the time since its end.
    pub(super) previous: Option<(Outcome, Duration)>,
}

#[derive(Clone, Copy)]
pub(super) struct Outcome {
    pub(super) duration: Duration,
    pub(super) has_failed_compaction: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    AllTables,
    /// The cached table is included only if it is its turn.
    Routine,
}

/// The work of one round, apart from the large ranges.
pub(super) struct Round {
    /// A table that is not flushed.
    pub(super) skipped: Option<Table>,
    has_garbage: bool,
    singles: usize,
    pub(super) deleted_keys: DeletedKeys,
}

impl Pending {
    /// Returns a table that has too many deleted ranges in memory.
    pub(super) fn crowded_table(&self) -> Option<Table> {
        self.range_counts.iter().find(|(_, count)| **count >= MANY_RANGES).map(|(table, _)| *table)
    }

    pub(super) fn has_many_deletions(&self) -> bool {
        self.has_ranges
            || self.has_garbage
            || self.singles.max(self.deleted_keys.count()) >= MANY_KEYS
    }

    /// Returns the scope of the round that is due now, if any is.
    pub(super) fn due(&self, conditions: Conditions) -> Option<Scope> {
        let Conditions { quiet_for, is_short_of_space, waited, is_first, previous } = conditions;
        // A compaction that fails has usually filled the disk, which the logs may share.
        if previous.is_some_and(|(outcome, ago)| outcome.has_failed_compaction && ago < PAUSE) {
            return None;
        }
        if !self.has_many_deletions() {
            return (quiet_for >= QUIET && (is_first || waited >= PAUSE))
                .then_some(Scope::AllTables);
        }
        let has_rested =
            previous.is_none_or(|(outcome, ago)| ago >= outcome.duration * REST_FACTOR);
        let is_rare = previous.is_none_or(|(_, ago)| ago >= PAUSE * CACHED_INTERVAL);
        let is_idle = quiet_for >= if is_rare { QUIET } else { PAUSE };
        if is_idle || (is_short_of_space && (self.has_ranges || has_rested)) {
            return Some(Scope::AllTables);
        }
        (has_rested && waited >= PAUSE).then_some(Scope::Routine)
    }

    /// Takes the work for a round. `cached` is the table with the range cache.
    pub(super) fn take(&mut self, cached: Option<Table>, scope: Scope) -> Round {
        let is_complete = scope == Scope::AllTables || self.postponed + 1 >= CACHED_INTERVAL;
        let skipped = cached.filter(|_| !is_complete);
        self.postponed = if skipped.is_some() { self.postponed + 1 } else { 0 };
        self.is_unflushed = skipped.is_some() || self.has_ranges;
        self.range_counts.retain(|table, _| Some(*table) == skipped);
        // A smaller sample keeps growing, so that a slow queue's run is found too.
        let takes_keys = is_complete && self.deleted_keys.count() >= MANY_KEYS;
        let deleted_keys =
            if takes_keys { take(&mut self.deleted_keys) } else { DeletedKeys::default() };
        let (has_garbage, singles) = (take(&mut self.has_garbage), take(&mut self.singles));
        Round { skipped, has_garbage, singles, deleted_keys }
    }

    /// Takes back the work of a round that could not be done.
    pub(super) fn restore(&mut self, round: Round, has_ranges: bool) {
        self.is_unflushed = true;
        self.has_ranges |= has_ranges;
        self.has_garbage |= round.has_garbage;
        self.singles += round.singles;
        if round.deleted_keys.count() > self.deleted_keys.count() {
            self.deleted_keys = round.deleted_keys;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(duration_s: u64, has_failed_compaction: bool, ago_s: u64) -> Conditions {
        let [duration, ago] = [duration_s, ago_s].map(Duration::from_secs);
        let previous = Some((Outcome { duration, has_failed_compaction }, ago));
        Conditions { waited: ago, previous, ..Conditions::default() }
    }

    #[test]
    fn a_busy_store_postpones_the_cached_table_for_a_bounded_time() {
        let mut pending = Pending::default();
        (0..MANY_KEYS).for_each(|_| pending.deleted_keys.add(b"key"));
        pending.range_counts.extend([("cached", 3), ("other", 4)]);
        for _ in 1..CACHED_INTERVAL {
            let round = pending.take(Some("cached"), Scope::Routine);
            assert_eq!((round.skipped, round.deleted_keys.count()), (Some("cached"), 0));
            assert!(pending.has_many_deletions() && pending.is_unflushed);
            assert_eq!(pending.range_counts, [("cached", 3)].into());
        }
        let round = pending.take(Some("cached"), Scope::Routine);
        assert_eq!((round.skipped, round.deleted_keys.count()), (None, MANY_KEYS));
        assert!(!pending.has_many_deletions() && !pending.is_unflushed);
        assert_eq!(pending.take(Some("cached"), Scope::AllTables).skipped, None);
    }

    #[test]
    fn the_deletions_of_a_slow_queue_add_up_across_rounds() {
        let mut pending = Pending::default();
        let taken = [(); 4].map(|()| {
            (0..MANY_KEYS / 4).for_each(|_| pending.deleted_keys.add(b"key"));
            pending.take(Some("cached"), Scope::AllTables).deleted_keys.count()
        });
        assert_eq!(taken, [0, 0, 0, MANY_KEYS]);
    }

    #[test]
    fn a_busy_store_rests_after_a_long_round() {
        let pending = Pending { singles: MANY_KEYS, ..Pending::default() };
        assert_eq!(pending.due(after(1, false, 59)), None);
        assert_eq!(pending.due(after(1, false, 60)), Some(Scope::Routine));
        assert_eq!(pending.due(after(100, false, 399)), None);
        assert_eq!(pending.due(after(100, false, 400)), Some(Scope::Routine));
    }

    #[test]
    fn the_gaps_between_bursts_do_not_each_cause_compactions() {
        let pending = Pending { singles: MANY_KEYS, ..Pending::default() };
        let due =
            |quiet_for, ago_s| pending.due(Conditions { quiet_for, ..after(1, false, ago_s) });
        assert_eq!(pending.due(Conditions::default()), None);
        let first_gap = Conditions { quiet_for: QUIET, ..Conditions::default() };
        assert_eq!(pending.due(first_gap), Some(Scope::AllTables));
        assert_eq!([due(QUIET, 40), due(QUIET, 60)], [None, Some(Scope::Routine)]);
        assert_eq!([due(PAUSE, 60), due(QUIET, 600)], [Some(Scope::AllTables); 2]);
    }

    #[test]
    fn a_nearly_full_store_rests_unless_a_large_range_was_deleted() {
        let mut pending = Pending { singles: MANY_KEYS, ..Pending::default() };
        let short = |ago_s| Conditions { is_short_of_space: true, ..after(10, false, ago_s) };
        assert_eq!([5, 40].map(|ago_s| pending.due(short(ago_s))), [None, Some(Scope::AllTables)]);
        pending.has_ranges = true;
        assert_eq!(pending.due(short(5)), Some(Scope::AllTables));
    }

    #[test]
    fn a_failed_compaction_is_retried_after_a_pause() {
        let pending = Pending { has_ranges: true, ..Pending::default() };
        let due =
            |ago_s| pending.due(Conditions { is_short_of_space: true, ..after(1, true, ago_s) });
        assert_eq!([5, 60].map(due), [None, Some(Scope::AllTables)]);
    }
}
