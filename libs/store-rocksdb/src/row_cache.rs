//! Rows that were read lately. RocksDB's own row cache saves only the search in a table file, which is a small part of a
//! lookup.
//!
//! The cache never differs from the store. A write removes its rows before it begins, and a read that overlaps a write
//! adds nothing. Finding the rows of a deleted range would take a pass over the whole cache, so such a write makes all
//! cached rows of its table unreachable instead.
//!
//! A row is cached when it is read for the second time within a while. Most rows of a large store are read once, for
//! example just before they are overwritten, and to insert and evict them costs more than the cache saves.

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use foldhash::quality::RandomState;
use plinth_store::{Batch, Change, StoreError, Table};
use quick_cache::unsync::Cache;
use quick_cache::{Equivalent, Weighter};

/// Larger values are not cached: the lookup is a small part of what they cost.
const VALUE_LIMIT: usize = 4 << 10;
/// What a row takes beside its key and value, in bytes.
const OVERHEAD: usize = 160;

/// The table, its generation, and the key.
type RowKey = (Table, u64, Box<[u8]>);

/// A [`RowKey`] that is borrowed. Both hash alike.
#[derive(Hash)]
struct Lookup<'a>(Table, u64, &'a [u8]);

impl Equivalent<RowKey> for Lookup<'_> {
    fn equivalent(&self, (table, generation, key): &RowKey) -> bool {
        (self.0, self.1, self.2) == (*table, *generation, &**key)
    }
}

#[derive(Clone)]
struct Size;

impl Weighter<RowKey, Bytes> for Size {
    fn weight(&self, (.., key): &RowKey, value: &Bytes) -> u64 {
        (key.len() + value.len() + OVERHEAD) as u64
    }
}

struct State {
    rows: Cache<RowKey, Bytes, Size, RandomState>,
    /// A part of the hash of each row that missed lately, at an index that the rest of the hash selects.
    missed: Vec<u16>,
    hasher: RandomState,
    /// The number of ranges that were deleted in each table.
    generations: BTreeMap<Table, u64>,
    writes_begun: u64,
    writes_ended: u64,
}

impl State {
    fn lookup<'a>(&self, table: Table, key: &'a [u8]) -> Lookup<'a> {
        Lookup(table, self.generations.get(table).copied().unwrap_or(0), key)
    }

    /// Records a miss. Returns true if the same row has probably missed before.
    fn is_repeated_miss(&mut self, lookup: &Lookup<'_>) -> bool {
        let hash = self.hasher.hash_one(lookup);
        // An unused slot holds 0.
        let (index, mark) = ((hash >> 16) as usize % self.missed.len(), hash as u16 | 1);
        std::mem::replace(&mut self.missed[index], mark) == mark
    }
}

pub(crate) struct RowCache {
    state: Mutex<State>,
    /// If set, no other table is cached, and their writes cost nothing here.
    only: Option<Table>,
}

impl RowCache {
    pub(crate) fn new(bytes: u64, only: Option<Table>) -> RowCache {
        // About as many as the cache holds rows of a few hundred bytes.
        let slots = (bytes as usize / (4 * OVERHEAD)).max(1);
        let state = Mutex::new(State {
            rows: Cache::with(bytes, Size, RandomState::default(), Default::default()),
            missed: vec![0; slots],
            hasher: RandomState::default(),
            generations: BTreeMap::new(),
            writes_begun: 0,
            writes_ended: 0,
        });
        RowCache { state, only }
    }

    fn holds(&self, table: Table) -> bool {
        self.only.is_none_or(|only| only == table)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A row's value, by `read` if it is not cached.
    pub(crate) fn get(
        &self,
        table: Table,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, StoreError>,
    ) -> Result<Option<Bytes>, StoreError> {
        if !self.holds(table) {
            return read();
        }
        let state = self.lock();
        let lookup = state.lookup(table, key);
        if let Some(value) = state.rows.get(&lookup) {
            return Ok(Some(value.clone()));
        }
        let ended_before = state.writes_ended;
        drop(state);
        let found = read()?;
        if let Some(value) = found.as_ref().filter(|value| value.len() <= VALUE_LIMIT) {
            let mut state = self.lock();
            if state.is_repeated_miss(&lookup) && state.writes_begun == ended_before {
                state.rows.insert((table, lookup.1, key.into()), value.clone());
            }
        }
        Ok(found)
    }

    /// Runs `write`, which makes the changes of these batches in the store.
    pub(crate) fn write<T>(&self, batches: &[&Batch], write: impl FnOnce() -> T) -> T {
        self.lock().writes_begun += 1;
        // Locked for each row, so that a large batch holds up no reader.
        for change in batches.iter().flat_map(|batch| &batch.0).filter(|it| self.holds(it.table()))
        {
            let mut state = self.lock();
            match change {
                Change::Put(table, key, _) | Change::Delete(table, key) => {
                    let lookup = state.lookup(table, key);
                    state.rows.remove(&lookup);
                }
                Change::DeleteRange(table, ..) => *state.generations.entry(table).or_default() += 1,
            }
        }
        let outcome = write();
        self.lock().writes_ended += 1;
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what the cache answers if the store has `stored`.
    fn get_once(cache: &RowCache, table: Table, key: &str, stored: &'static str) -> Bytes {
        cache.get(table, key.as_bytes(), || Ok(Some(stored.into()))).unwrap().unwrap()
    }

    /// Reads a row often enough for the cache to admit it.
    fn get(cache: &RowCache, table: Table, key: &str, stored: &'static str) -> Bytes {
        get_once(cache, table, key, stored);
        get_once(cache, table, key, stored)
    }

    #[test]
    fn a_row_is_cached_by_its_second_read() {
        let cache = RowCache::new(1 << 20, None);
        let reads = ["first", "second", "third"].map(|stored| get_once(&cache, "t", "a", stored));
        assert_eq!(reads, ["first", "second", "second"]);
    }

    #[test]
    fn a_write_removes_its_rows_and_a_deleted_range_those_of_its_table() {
        let cache = RowCache::new(1 << 20, None);
        let rows = [("t", "a"), ("t", "b"), ("t", "c"), ("t", "d"), ("u", "a"), ("u", "c")];
        let all = |stored| rows.map(|(table, key)| get(&cache, table, key, stored));
        all("old");
        let mut batch = Batch::new();
        batch.put("t", "a", "new").delete("t", "b");
        cache.write(&[&batch], || ());
        assert_eq!(all("new"), ["new", "new", "old", "old", "old", "old"]);
        batch.delete_range("t", "c", "d");
        cache.write(&[&batch], || ());
        assert_eq!(all("last"), ["last", "last", "last", "last", "old", "old"]);
    }

    #[test]
    fn a_read_that_overlaps_a_write_is_not_cached() {
        let cache = RowCache::new(1 << 20, None);
        let mut batch = Batch::new();
        batch.put("t", "a", "new").put("t", "b", "new");
        cache.write(&[&batch], || get(&cache, "t", "a", "old"));
        assert_eq!(get(&cache, "t", "a", "new"), "new");
        get_once(&cache, "t", "b", "old");
        cache.get("t", b"b", || cache.write(&[&batch], || Ok(Some("old".into())))).unwrap();
        assert_eq!(get(&cache, "t", "b", "new"), "new");
    }

    #[test]
    fn only_the_chosen_table_is_cached() {
        let cache = RowCache::new(1 << 20, Some("t"));
        let both = |stored| ["t", "u"].map(|table| get(&cache, table, "a", stored));
        assert_eq!([both("old"), both("new")], [["old", "old"], ["old", "new"]]);
    }

    #[test]
    fn it_keeps_to_its_size() {
        let cache = RowCache::new(100 * OVERHEAD as u64, None);
        (0..1_000).for_each(|key| drop(get(&cache, "t", &key.to_string(), "value")));
        assert!((50..100).contains(&cache.lock().rows.len()));
    }
}
