//! Finds long runs of deleted keys in the table with the range cache, so that they can be compacted at a good time.
//!
//! RocksDB can compact every new file that has such a run. But a file of level 0 overlaps the whole next level, and
//! queues and expiring records put a run into each one. So the writer only keeps a sample of the deleted keys, and the
//! compactor later tests which of them lie in a run.

use rocksdb::{ColumnFamily, DB, ErrorKind, ReadOptions};

/// At first, one in this many deleted keys is kept.
const STRIDE: usize = 250;
/// At this size, every other key is dropped and the stride doubles.
const MOST_KEYS: usize = 256;
/// A key lies in a run if a scan from it steps over this many entries before its first row.
const RUN_ENTRIES: u64 = 256;

/// An even sample of deleted keys.
#[derive(Default)]
pub(crate) struct DeletedKeys {
    keys: Vec<Vec<u8>>,
    count: usize,
    doublings: u32,
}

impl DeletedKeys {
    /// Returns the number of keys that were added.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn add(&mut self, key: &[u8]) {
        if self.count.is_multiple_of(STRIDE << self.doublings) {
            self.keys.push(key.to_vec());
        }
        self.count += 1;
        if self.keys.len() > MOST_KEYS {
            self.keys = std::mem::take(&mut self.keys).into_iter().step_by(2).collect();
            self.doublings += 1;
        }
    }

    pub(crate) fn keys(&self) -> &[Vec<u8>] {
        &self.keys
    }
}

/// Compacts the files that span `key`, if it still lies in a run of deletions.
pub(crate) fn compact_if_in_run(db: &DB, family: &ColumnFamily, key: &[u8]) {
    let mut options = ReadOptions::default();
    options.set_max_skippable_internal_keys(RUN_ENTRIES);
    options.fill_cache(false);
    let status = {
        // An open cursor would keep the compacted files on disk.
        let mut cursor = db.raw_iterator_cf_opt(family, options);
        cursor.seek(key);
        cursor.status()
    };
    if status.is_err_and(|error| error.kind() == ErrorKind::Incomplete) {
        db.compact_range_cf(family, Some(key), Some(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_stays_small_and_even() {
        let mut deleted = DeletedKeys::default();
        (0..1_000_000_u32).for_each(|number| deleted.add(&number.to_be_bytes()));
        let expected = (0..1_000_000_u32).step_by(4_000).map(|it| it.to_be_bytes().to_vec());
        assert_eq!(deleted.keys(), expected.collect::<Vec<_>>());
    }
}
