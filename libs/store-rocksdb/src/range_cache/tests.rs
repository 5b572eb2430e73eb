use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::memory::Memory;

const TABLE: Table = "t";
const ALL: ScanLimit = ScanLimit { rows: usize::MAX, bytes: usize::MAX };

/// A cache in front of a map.
struct Cached {
    cache: RangeCache,
    stored: BTreeMap<Bytes, Bytes>,
}

impl Cached {
    fn new(memory: usize) -> Cached {
        let share = Share::new(&Memory::new(memory), FileSizes::default());
        Cached { cache: RangeCache::new(TABLE, share), stored: BTreeMap::new() }
    }

    /// Creates a cache that knows its table to be empty.
    fn complete(memory: usize) -> Cached {
        let cached = Cached::new(memory);
        cached.scan((b"", None), Direction::Forward, ALL);
        cached
    }

    /// Checks a lookup, and returns true if the cache has answered it.
    fn get(&self, key: &[u8]) -> bool {
        let (expected, mut is_hit) = (self.stored.get(key).cloned(), true);
        let read = || {
            is_hit = false;
            Ok(expected.clone())
        };
        assert_eq!(self.cache.get(key, read), Ok(expected));
        is_hit
    }

    /// Checks a scan, and returns true if the cache has answered it.
    fn scan(&self, range: Bounds<'_>, direction: Direction, limit: ScanLimit) -> bool {
        let ticket = self.cache.ticket();
        let rows =
            self.stored.range::<[u8], _>((Included(range.0), range.1.map_or(Unbounded, Excluded)));
        let rows = rows.map(|(key, value)| (key.clone(), value.clone()));
        let expected =
            if direction == Direction::Forward { limit.take(rows) } else { limit.take(rows.rev()) };
        let cached = self.cache.scan(range, direction, limit);
        match &cached {
            Some(cached) => assert_eq!(*cached, expected),
            None => drop(self.cache.offer(ticket, range, direction, &expected)),
        }
        cached.is_some()
    }

    /// Writes a batch. `during` runs before the store has it.
    fn write(&mut self, changes: Vec<Change>, succeeds: bool, during: impl FnOnce(&Cached)) {
        let batch = Batch(changes);
        let outcome = self.cache.write(&[&batch], || {
            during(self);
            if succeeds { Ok(()) } else { Err(StoreError::Full { path: String::new() }) }
        });
        for change in batch.0.into_iter().filter(|it| outcome.is_ok() && it.table() == TABLE) {
            match change {
                Change::Put(_, key, value) => drop(self.stored.insert(key, value)),
                Change::Delete(_, key) => drop(self.stored.remove(&key)),
                Change::DeleteRange(_, from, to) => {
                    self.stored.retain(|key, _| !(from <= *key && *key < to))
                }
            }
        }
    }

    fn fill(&mut self, numbers: std::ops::Range<u32>) {
        let put = |number| Change::Put(TABLE, key(number), vec![7; 100].into());
        self.write(numbers.map(put).collect(), true, |_| ());
    }

    fn pages(&self) -> usize {
        self.cache.trim();
        assert!(self.cache.pages().bytes() <= self.cache.capacity());
        self.cache.pages().assert_invariants()
    }
}

fn key(number: u32) -> Bytes {
    format!("key/{number:06}").into()
}

#[derive(Clone, Debug)]
enum Read {
    Get(Bytes),
    Scan(Bytes, Option<Bytes>, Direction, ScanLimit),
}

impl Read {
    fn check(&self, cached: &Cached) {
        match self {
            // Twice, so that the row is admitted.
            Read::Get(key) => drop([cached.get(key), cached.get(key)]),
            Read::Scan(from, to, direction, limit) if to.as_ref().is_none_or(|to| from < to) => {
                cached.scan((from, to.as_deref()), *direction, *limit);
            }
            Read::Scan(..) => {}
        }
    }
}

/// Few keys, which are prefixes and successors of each other. Some share a long prefix.
fn keys() -> impl Strategy<Value = Bytes> {
    let (long, byte) =
        (prop_oneof![3 => Just(0), 1 => Just(700)], prop::sample::select(&[0_u8, 1, 255][..]));
    (long, vec(byte, 0..4)).prop_map(|(long, rest)| [vec![1; long], rest].concat().into())
}

fn reads() -> impl Strategy<Value = Read> {
    let direction = prop_oneof![Just(Direction::Forward), Just(Direction::Reverse)];
    let limit = (0..30_usize, 1..30_000_usize).prop_map(|(rows, bytes)| ScanLimit { rows, bytes });
    let scan = (keys(), prop::option::of(keys()), direction, limit);
    let scan = scan.prop_map(|(from, to, direction, limit)| Read::Scan(from, to, direction, limit));
    prop_oneof![keys().prop_map(Read::Get), scan]
}

fn changes() -> impl Strategy<Value = Change> {
    let length = prop_oneof![10 => 0..3_usize, 30 => 0..1_500_usize, 1 => 4_000..4_200_usize];
    let value = (any::<u8>(), length).prop_map(|(byte, length)| Bytes::from(vec![byte; length]));
    prop_oneof![
        24 => (keys(), value).prop_map(|(key, value)| Change::Put(TABLE, key, value)),
        8 => keys().prop_map(|key| Change::Delete(TABLE, key)),
        1 => keys().prop_map(|key| Change::Delete("other", key)),
        1 => (keys(), keys()).prop_map(|(from, to)| Change::DeleteRange(TABLE, from, to)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn dense_runs_of_puts_and_deletes_agree_with_the_store(
        memory in prop_oneof![Just(32 << 10), Just(1 << 20)],
        runs in vec((0..1_500_u32, 1..900_u32, 1..4_usize, prop::option::of(0..120_usize), prop::bool::weighted(0.9)), 8),
    ) {
        let mut cached = Cached::complete(memory);
        for (first, count, step, length, succeeds) in runs {
            let change = |number| match length {
                Some(_) if number == 1_000 => Change::Put(TABLE, key(number), vec![0; 5_000].into()),
                Some(length) => Change::Put(TABLE, key(number), vec![first as u8; length].into()),
                None => Change::Delete(TABLE, key(number)),
            };
            let check = |cached: &Cached| {
                for from in (0..2_400).step_by(50) {
                    cached.scan((&key(from), Some(&key(from + 50))), Direction::Forward, ALL);
                }
            };

            cached.write((first..first + count).step_by(step).map(change).collect(), succeeds, check);
            check(&cached);
            cached.pages();
        }
    }

    #[test]
    fn reads_agree_with_the_store_before_during_and_after_writes(
        memory in prop_oneof![Just(16 << 10), Just(1 << 20)],
        steps in vec((vec(changes(), 0..12), prop::bool::weighted(0.9), vec(reads(), 0..8)), 30),
    ) {
        let mut cached = Cached::new(memory);
        for (changes, succeeds, reads) in steps {
            let check = |cached: &Cached| reads.iter().for_each(|read| read.check(cached));
            check(&cached);
            cached.write(changes, succeeds, check);
            check(&cached);
            cached.pages();
        }
    }
}

#[test]
fn a_table_that_fits_stays_cached_and_its_pages_merge_as_it_empties() {
    let mut cached = Cached::complete(4 << 20);
    cached.fill(0..10_000);
    assert!((140..170).contains(&cached.pages()), "{}", cached.pages());
    assert!(cached.get(&key(17)) && cached.get(b"absent"));
    assert!(cached.scan((b"", None), Direction::Reverse, ALL));

    let removals = (0..10_000).filter(|number| number % 500 != 0);
    cached.write(removals.map(|it| Change::Delete(TABLE, key(it))).collect(), true, |_| ());
    assert!(cached.pages() < 25, "{}", cached.pages());
    cached.write(vec![Change::DeleteRange(TABLE, key(0), key(10_000))], true, |_| ());
    assert_eq!(cached.pages(), 1);
    assert!(cached.scan((b"", None), Direction::Forward, ALL));
}

#[test]
fn pages_stay_well_filled_while_their_rows_grow() {
    let mut cached = Cached::complete(16 << 20);
    cached.fill(0..10_000);
    for length in [115, 130, 200] {
        let put =
            |step: u32| Change::Put(TABLE, key(step * 7_919 % 10_000), vec![7; length].into());
        cached.write((0..10_000).map(put).collect(), true, |_| ());
        cached.pages();
        let per_row = cached.cache.pages().bytes() / 10_000;
        assert!(per_row < length * 4 / 3, "{per_row} bytes for a value of {length}");
    }
}

#[test]
fn a_write_hides_only_its_own_pages() {
    let mut cached = Cached::complete(4 << 20);
    cached.fill(0..1_000);
    for succeeds in [true, false] {
        let change = Change::Put(TABLE, key(0), format!("{succeeds}").into());
        cached.write(vec![change], succeeds, |it| assert!(!it.get(&key(0)) && it.get(&key(999))));
        assert_eq!(cached.get(&key(0)), succeeds);
    }
}

#[test]
fn a_read_that_a_write_overtakes_is_not_admitted() {
    let cached = Cached::new(1 << 20);
    let batch = Batch(vec![Change::Put(TABLE, key(1), "new".into())]);
    let overtaken = || cached.cache.write(&[&batch], || Ok(())).map(|()| Some("old".into()));
    for _ in 0..2 {
        cached.cache.get(&key(1), overtaken).unwrap();
    }
    assert_eq!(cached.pages(), 0);
}

#[test]
fn a_full_cache_keeps_the_rows_that_are_read_often() {
    let mut cached = Cached::new(256 << 10);
    cached.fill(0..50_000);
    let hot = || (0..100).map(|number| key(number * 499));
    let hits = |cached: &Cached| hot().filter(|key| cached.get(key)).count();
    // A second miss admits a row, unless another key has taken its slot since the first.
    // The marks are short random hashes, so in about one run of a thousand a key's first miss passes for its second.
    let lookups: Vec<_> = hot().map(|key| [(); 3].map(|()| cached.get(&key))).collect();
    assert!(lookups.iter().all(|hits| matches!(hits, [false, _, true])), "{lookups:?}");
    assert!(lookups.iter().filter(|hits| hits[1]).count() <= 2, "{lookups:?}");
    for first in (0..50_000).step_by(100) {
        cached.scan((&key(first), None), Direction::Forward, ScanLimit { rows: 100, ..ALL });
        assert!(hits(&cached) >= 95, "after {first} rows");
    }
    cached.pages();
}

#[test]
fn a_bulk_load_leaves_the_other_rows_in_the_cache() {
    let key = |prefix: &str, number: usize| Bytes::from(format!("{prefix}/{number:08}"));
    let puts = |prefix, numbers: std::ops::Range<usize>, fill: u8| -> Vec<Change> {
        numbers.map(|it| Change::Put(TABLE, key(prefix, it), vec![fill; 100].into())).collect()
    };
    let mut cached = Cached::complete(2 << 20);
    cached.write(puts("hot", 0..6_000, 0), true, |_| {});
    for first in (0..30_000).step_by(10_000) {
        let changes = [puts("load", first..first + 10_000, 0), puts("system", 0..1, 0)].concat();
        cached.write(changes, true, |_| {});
        assert!(cached.get(&key("load", first + 10_000)), "the next key is known to be absent");
    }
    // Ascending puts among cached rows are no bulk load.
    cached.write(puts("hot", 0..6_000, 1), true, |_| {});

    // The last page of the hot rows has bordered on the load.
    assert!((0..5_900).all(|number| cached.get(&key("hot", number))));
    assert!((0..30_000).step_by(100).all(|number| !cached.get(&key("load", number))));
}

#[test]
fn packed_puts_appear_with_their_write_and_keep_the_rows_among_them() {
    let check = |cached: &Cached| cached.scan((b"", None), Direction::Forward, ALL);
    for succeeds in [true, false] {
        let mut cached = Cached::complete(4 << 20);
        cached.fill(1_501..1_502);
        let puts = (0..2_000).map(|it| Change::Put(TABLE, key(2 * it), vec![1; 100].into()));
        cached.write(puts.collect(), succeeds, |it| assert!(!it.get(&key(500)) && !check(it)));
        assert_eq!((cached.get(&key(500)), check(&cached)), (succeeds, succeeds));
        cached.pages();
    }
}
