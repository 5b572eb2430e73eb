//! Finds the leases that are due. No I/O.
//!
//! Leases with one TTL form a *class*. They expire in the order of their rows and new ones are appended, so a class
//! needs only a cursor and a timer for its first row. An empty class is read again after one TTL, because no lease
//! granted in the meantime can be due sooner.
//!
//! The same argument finds new classes. TTLs are divided into *bands* at powers of two, and each band is surveyed
//! twice within its shortest TTL. A survey reads only the gaps between known classes, and skips to the next TTL after
//! each page. Leases that are not due therefore cost almost nothing, however many there are.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::leases::Ttl;
use plinth_api::storage::{RangeAnswer, RangeRead};
use plinth_types::{Key, KeyRange};

use super::rows::Due;
use super::timeline::Timeline;

/// The first TTL of the last band, in seconds. Shorter classes are kept even when empty, because their cursors skip
/// many deleted rows. Longer ones are kept only while a lease is due within this time, which bounds memory.
const LONG: u64 = 4_096;
/// A transaction that granted at least this many leases of one class is a bulk write.
pub(super) const BULK: usize = 32;
/// The most rows of one class in a scan.
const CLASS_ROWS: usize = 512;
/// Rows of all classes in a scan, approximately.
const SCAN_ROWS: usize = 2_048;
/// Rows of one band in a scan.
const SURVEY_ROWS: usize = 256;

struct Class {
    /// Every row before this key has been handed out.
    cursor: Key,
    /// The size of the next read, which follows the number of rows that were due in the last one.
    rows: usize,
}

struct Band {
    first: u64,
    end: u64,
    /// The TTL at which the survey continues.
    position: u64,
    began_ms: u64,
    wake_ms: u64,
}

#[derive(Clone, Copy)]
enum Target {
    Class(u64),
    Gap { band: usize, end: u64 },
}

/// The reads that the schedule needs next. They must use a read version obtained after the scan was planned.
pub(super) struct Scan {
    pub(super) reads: Vec<RangeRead>,
    targets: Vec<Target>,
    planned_ms: u64,
}

/// The due leases that a scan found, each with its deadline.
#[derive(Default)]
pub(super) struct Overdue {
    /// Shortest TTL first.
    pub(super) leases: Vec<(Due, u64)>,
    /// The rows of bulk writes. Skipping them lets a scan reach a lock that was granted later with the same TTL.
    pub(super) bulk: Vec<(KeyRange, u64)>,
}

pub(super) struct Schedule {
    classes: BTreeMap<u64, Class>,
    /// Wake time and TTL. Each class is either here or in `ready`.
    timers: BTreeSet<(u64, u64)>,
    /// Wake times by TTL.
    ready: BTreeMap<u64, u64>,
    bands: Vec<Band>,
    /// Set once leases are being skipped. A survey would find their rows again, and report them as overdue.
    keeps_cursors: bool,
}

impl Schedule {
    pub(super) fn new() -> Schedule {
        let bands = (0..=LONG.ilog2()).map(|power| {
            let first = 1 << power;
            let end = if first == LONG { Ttl::LONGEST + 1 } else { 2 * first };
            Band { first, end, position: first, began_ms: 0, wake_ms: 0 }
        });
        let (classes, timers, ready) = Default::default();
        Schedule { classes, timers, ready, bands: bands.collect(), keeps_cursors: false }
    }

    /// Keeps the cursor of every class from now on, so that each lease is handed out only once.
    pub(super) fn keep_cursors(&mut self) {
        self.keeps_cursors = true;
    }

    /// Returns the earliest deadline among the classes that wait to be read.
    pub(super) fn oldest_ms(&self) -> Option<u64> {
        self.ready.values().min().copied()
    }

    /// Returns the next scan, if any is needed by now. If the scan fails, a later call plans it again.
    pub(super) fn plan(&mut self, now_ms: u64) -> Option<Scan> {
        while let Some(&(wake_ms, ttl)) = self.timers.first().filter(|(at, _)| *at <= now_ms) {
            self.timers.pop_first();
            self.ready.insert(ttl, wake_ms);
        }
        let mut scan = Scan { reads: Vec::new(), targets: Vec::new(), planned_ms: now_ms };
        let mut add = |target, from, end: u64, rows: usize| {
            let (range, limit) = (KeyRange::new(from, Due::start(end)), rows as u32);
            scan.reads.push(RangeRead { range, limit, reverse: false });
            scan.targets.push(target);
        };
        // Short leases go first, because a delay matters most to them.
        let mut rows = 0;
        for (ttl, class) in self.ready.keys().filter_map(|ttl| self.classes.get_key_value(ttl)) {
            add(Target::Class(*ttl), class.cursor.clone(), ttl + 1, class.rows);
            rows += class.rows;
            if rows >= SCAN_ROWS {
                break;
            }
        }
        for (index, band) in self.bands.iter_mut().enumerate() {
            if band.wake_ms > now_ms {
                continue;
            }
            if band.position == band.first {
                band.began_ms = now_ms;
            }
            while band.position < band.end && self.classes.contains_key(&band.position) {
                band.position += 1;
            }
            if band.position == band.end {
                (band.position, band.wake_ms) = (band.first, band.began_ms + band.first * 500);
                continue;
            }
            let next_class = self.classes.range(band.position..band.end).next();
            let end = next_class.map_or(band.end, |(ttl, _)| *ttl);
            add(Target::Gap { band: index, end }, Due::start(band.position), end, SURVEY_ROWS);
        }
        (!scan.reads.is_empty()).then_some(scan)
    }

    /// Takes the results of a scan. The caller must remove the leases returned, because they are not found again.
    pub(super) fn apply(
        &mut self,
        scan: Scan,
        pages: Vec<RangeAnswer>,
        timeline: &Timeline,
    ) -> Overdue {
        let mut overdue = Overdue::default();
        for (target, page) in scan.targets.into_iter().zip(pages) {
            let rows: Vec<Due> =
                page.items.iter().filter_map(|row| Due::from_key(&row.key)).collect();
            let more = page.more && !rows.is_empty();
            match target {
                Target::Class(ttl) => {
                    self.ready.remove(&ttl);
                    let Some(mut class) = self.classes.remove(&ttl) else { continue };
                    let next_ms = class.take_due(&rows, more, timeline, &mut overdue);
                    let wake_ms = next_ms.unwrap_or(scan.planned_ms + ttl * 1_000);
                    self.track(ttl, class, wake_ms, scan.planned_ms);
                }
                Target::Gap { band, end } => {
                    let classes = rows.chunk_by(|a, b| a.lease.ttl == b.lease.ttl);
                    for head in classes.filter_map(<[Due]>::first) {
                        let class = Class { cursor: head.key(), rows: BULK };
                        let wake_ms = timeline.deadline_ms(head.lease);
                        self.track(head.lease.ttl.seconds(), class, wake_ms, scan.planned_ms);
                    }
                    let last = rows.last().filter(|_| more);
                    self.bands[band].position = last.map_or(end, |it| it.lease.ttl.seconds() + 1);
                }
            }
        }
        overdue
    }

    /// Sets the timer of a class, unless a later survey will find the class in time.
    fn track(&mut self, ttl: u64, class: Class, wake_ms: u64, now_ms: u64) {
        if self.keeps_cursors || ttl < LONG || wake_ms < now_ms + LONG * 1_000 {
            self.classes.insert(ttl, class);
            self.timers.insert((wake_ms, ttl));
        }
    }
}

impl Class {
    /// Moves the cursor over the rows that are due. Returns when to read again, or `None` if no row is left.
    fn take_due(
        &mut self,
        rows: &[Due],
        more: bool,
        timeline: &Timeline,
        overdue: &mut Overdue,
    ) -> Option<u64> {
        let (before, mut next_ms) = (overdue.leases.len(), None);
        for commit in rows.chunk_by(|a, b| a.lease == b.lease) {
            let (first, last) = (commit[0], commit[commit.len() - 1]);
            let deadline_ms = timeline.deadline_ms(first.lease);
            if deadline_ms > timeline.now_ms() {
                (self.cursor, next_ms) = (first.key(), Some(deadline_ms));
                break;
            }
            if commit.len() >= BULK {
                self.cursor = Due::end_of_commit(first.lease);
                overdue.bulk.push((KeyRange::new(first.key(), self.cursor.clone()), deadline_ms));
            } else {
                // The rows that a batch of renewals leaves when it is dissolved must not be handed out a second time.
                let is_whole = !more || rows.last() != Some(&last);
                self.cursor =
                    if is_whole { Due::end_of_commit(last.lease) } else { last.key().successor() };
                overdue.leases.extend(commit.iter().map(|due| (*due, deadline_ms)));
            }
            next_ms = more.then_some(deadline_ms);
        }
        self.rows = (2 * (overdue.leases.len() - before)).clamp(BULK, CLASS_ROWS);
        next_ms
    }
}

#[cfg(test)]
mod tests {
    use plinth_api::leases::LeaseId;
    use plinth_api::storage::KeyValue;
    use plinth_types::{Value, Version, Versionstamp};
    use proptest::prelude::*;

    use super::super::rows::Lease;
    use super::super::rows::Mark;
    use super::*;

    /// A schedule over rows in memory. The version of a commit is the time in milliseconds.
    struct Model {
        rows: BTreeSet<Key>,
        schedule: Schedule,
        timeline: Timeline,
        ids: u128,
        /// Ranges and rows read so far.
        cost: usize,
    }

    impl Model {
        fn new() -> Model {
            let (rows, timeline) = Default::default();
            Model { rows, schedule: Schedule::new(), timeline, ids: 0, cost: 0 }
        }

        fn grant(&mut self, seconds: u64, count: usize) {
            let (version, index) = (Version(self.timeline.now_ms() + 1), self.ids as u16);
            let lease =
                Lease { ttl: Ttl::new(seconds).unwrap(), renewed: Versionstamp { version, index } };
            for _ in 0..count {
                self.ids += 1;
                self.rows.insert(Due { id: LeaseId(self.ids), lease }.key());
            }
        }

        /// Advances the clock, and removes the leases that the schedule finds. Returns how many were not bulk.
        fn advance(&mut self, ms: u64) -> usize {
            let time_ms = self.timeline.now_ms() + ms;
            self.timeline.advance(Mark { version: Version(time_ms), time_ms });
            let mut singles = 0;
            while let Some(scan) = self.schedule.plan(time_ms) {
                let pages = scan.reads.iter().map(|read| self.read(read)).collect();
                let Overdue { leases, bulk } = self.schedule.apply(scan, pages, &self.timeline);
                singles += leases.len();
                let mut keys: Vec<Key> = leases.iter().map(|(due, _)| due.key()).collect();
                for (range, _) in bulk {
                    keys.extend(self.rows.range::<Key, _>(range.bounds()).cloned());
                }
                for key in keys {
                    assert!(self.is_due(&key), "early: {key}");
                    assert!(self.rows.remove(&key), "found twice: {key}");
                }
            }
            singles
        }

        fn read(&mut self, read: &RangeRead) -> RangeAnswer {
            let mut rows = self.rows.range::<Key, _>(read.range.bounds());
            let row = |key: &Key| KeyValue { key: key.clone(), value: Value::default() };
            let items: Vec<_> = rows.by_ref().take(read.limit as usize).map(row).collect();
            self.cost += 1 + items.len();
            RangeAnswer { items, more: rows.next().is_some() }
        }

        fn is_due(&self, key: &Key) -> bool {
            self.timeline.deadline_ms(Due::from_key(key).unwrap().lease) <= self.timeline.now_ms()
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn every_lease_is_found_once_and_as_soon_as_it_is_due(
            steps in proptest::collection::vec((
                prop_oneof![1..10_u64, 1..200_u64, LONG - 3..LONG + 3, 1..20_000_u64],
                prop_oneof![4 => 0..3_usize, 1 => 0..80_usize],
                prop_oneof![8 => 1..1_500_u64, 1 => 1..3_000_000_u64],
            ), 1..80),
        ) {
            let mut model = Model::new();
            for (seconds, count, ms) in steps {
                model.grant(seconds, count);
                model.advance(ms);
                prop_assert_eq!(model.rows.iter().find(|key| model.is_due(key)), None);
            }
        }
    }

    #[test]
    fn leases_that_are_not_due_cost_no_reads_and_distant_ones_no_memory() {
        let mut model = Model::new();
        model.grant(3_600, 20_000);
        (0..20_000).for_each(|number| model.grant(86_400 + number, 1));
        model.advance(200);
        assert_eq!(model.schedule.classes.len(), 1);
        model.cost = 0;
        model.grant(3, 1);
        assert_eq!((0..300).map(|_| model.advance(200)).sum::<usize>(), 1);
        assert!(model.cost < 300, "{} in a minute", model.cost);
    }

    #[test]
    fn a_lock_is_found_without_reading_the_bulk_writes_before_it() {
        let mut model = Model::new();
        (0..20).for_each(|_| model.grant(3, 1_000));
        model.grant(3, 1);
        model.advance(200);
        assert_eq!(model.advance(3_000), 1);
        assert!(model.rows.is_empty() && model.cost < 1_000, "{}", model.cost);
    }

    #[test]
    fn skipped_long_lease_is_not_found_again_while_cursors_are_kept() {
        for (keeps_cursors, found_again) in [(true, 0), (false, 1)] {
            let mut model = Model::new();
            if keeps_cursors {
                model.schedule.keep_cursors();
            }
            model.grant(2 * LONG, 1);
            let rows = model.rows.clone();
            assert_eq!(model.advance(1_000) + model.advance(2 * LONG * 1_000), 1);
            // The removal was skipped, so the row is still there.
            model.rows = rows;
            assert_eq!(model.advance(LONG * 1_000), found_again);
        }
    }
}
