//! The large deleted ranges that are still to be compacted.
//!
//! Each has a row in the default column family, written atomically with its deletion and removed after its compaction.
//! These rows are the only list of them, so a restart or a failed compaction loses none.

use plinth_store::{Table, record};
use rocksdb::{IteratorMode, PrefixRange, ReadOptions, WriteBatch, WriteOptions};

use crate::engine::Engine;

/// A range of fewer bytes is left to RocksDB.
const LARGE_BYTES: usize = 1 << 20;
/// A range also counts as large if this many dead entries lie together in it. The writer must not step over them all.
const LARGE_DEAD_ENTRIES: u64 = 20_000;
const ROW_PREFIX: &[u8] = b"deleted/";
const FORMAT: u8 = 1;

pub(crate) struct DeletedRange {
    row: Vec<u8>,
    pub(crate) table: String,
    from: Vec<u8>,
    to: Vec<u8>,
}

impl DeletedRange {
    /// Returns the range if it is large. Must be called before its deletion is written. `index` is the range's position in
    /// that write.
    pub(crate) fn if_large(
        engine: &Engine,
        table: Table,
        (from, to): (&[u8], &[u8]),
        index: u64,
    ) -> Option<DeletedRange> {
        // Unlike the number of the write, RocksDB's sequence number is not reused after a restart while a row with it exists.
        let sequence = || engine.db().latest_sequence_number().to_be_bytes();
        (from < to && is_large(engine, table, from, to)).then(|| DeletedRange {
            row: [ROW_PREFIX, &sequence(), &index.to_be_bytes()].concat(),
            table: table.to_owned(),
            from: from.to_vec(),
            to: to.to_vec(),
        })
    }

    /// Adds the range's row to the write that deletes it.
    pub(crate) fn record(&self, batch: &mut WriteBatch) {
        if let Ok(value) = record::seal(FORMAT, &(&self.table, &self.from, &self.to)) {
            batch.put(&self.row, value);
        }
    }

    /// Reads the first `limit` ranges.
    pub(crate) fn read(engine: &Engine, limit: usize) -> Vec<DeletedRange> {
        // Without bounds, the iterator would read the large values that follow.
        let mut options = ReadOptions::default();
        options.set_iterate_range(PrefixRange(ROW_PREFIX));
        let rows = engine.db().iterator_opt(IteratorMode::Start, options).map_while(Result::ok);
        let ranges = rows.filter_map(|(row, value)| {
            let (table, from, to) = record::open(FORMAT, &value).ok()?;
            Some(DeletedRange { row: row.into(), table, from, to })
        });
        ranges.take(limit).collect()
    }

    /// Compacts the range and removes its row. Returns false, and keeps the row, if the compaction may be incomplete.
    ///
    /// The bindings return no status. A failure shows as more background errors than `errors_before`, which must be from
    /// before the last successful flush: after an earlier error, RocksDB may skip the compaction without counting one.
    pub(crate) fn compact(
        &self,
        engine: &Engine,
        errors_before: u64,
        is_closing: impl Fn() -> bool,
    ) -> bool {
        if engine.damage().affects(&self.table) {
            return false;
        }
        if let Some(family) = engine.db().cf_handle(&self.table) {
            engine.db().compact_range_cf(family, Some(&self.from), Some(&self.to));
        }
        if is_closing() || engine.background_errors() != errors_before {
            return false;
        }
        // If the row stays, a later round compacts the range again, which costs little.
        if engine.check_room(self.row.len()).is_ok() {
            let mut options = WriteOptions::default();
            // See `writer`: a write that waits inside RocksDB blocks its recovery from a full disk.
            options.set_no_slowdown(true);
            let _ = engine.db().delete_opt(&self.row, &options);
        }
        true
    }
}

/// Reads at most `LARGE_BYTES` and one value. The sizes in RocksDB's index would omit the memtables and the blob files.
fn is_large(engine: &Engine, table: Table, from: &[u8], to: &[u8]) -> bool {
    let Some(family) = engine.db().cf_handle(table) else { return false };
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(from);
    options.set_iterate_upper_bound(to);
    options.set_max_skippable_internal_keys(LARGE_DEAD_ENTRIES);
    options.fill_cache(false);
    let mut cursor = engine.db().raw_iterator_cf_opt(family, options);
    cursor.seek_to_first();
    let mut size = 0;
    while let Some((key, value)) = cursor.item() {
        size += key.len() + value.len();
        if size >= LARGE_BYTES {
            return true;
        }
        cursor.next();
    }
    cursor.status().is_err()
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use rocksdb::{DB, Options};
    use tempfile::TempDir;

    use super::*;
    use crate::data_files::DataFiles;

    fn engine(directory: &TempDir) -> Engine {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        Engine {
            data_files: DataFiles::open(directory.path(), 1).unwrap(),
            db: DB::open_cf(&options, directory.path(), ["t"]).unwrap(),
            ranges: None,
            blobs: None,
            jobs: Default::default(),
            speed_up: 1,
            tables: vec!["t"],
            directory: directory.path().display().to_string(),
            reserve: 0,
            failed: OnceLock::new(),
        }
    }

    fn whole_table(engine: &Engine) -> Option<DeletedRange> {
        DeletedRange::if_large(engine, "t", (b"", b"\xff"), 0)
    }

    /// Writes a large row to a table file, and deletes it with a recorded range.
    fn delete_large_range(engine: &Engine) -> DeletedRange {
        let (db, table) = (engine.db(), engine.table("t").unwrap());
        db.put_cf(table, "key", vec![0; LARGE_BYTES]).unwrap();
        db.flush_cf(table).unwrap();
        let (range, mut batch) = (whole_table(engine).unwrap(), WriteBatch::default());
        batch.delete_range_cf(table, &range.from, &range.to);
        range.record(&mut batch);
        db.write(batch).unwrap();
        db.flush_cf(table).unwrap();
        range
    }

    #[test]
    fn a_range_stays_recorded_until_its_compaction_completes() {
        let directory = TempDir::new().unwrap();
        let engine = engine(&directory);
        let range = delete_large_range(&engine);
        assert!(!range.compact(&engine, 0, || true));
        assert_eq!(DeletedRange::read(&engine, 10).len(), 1);
        assert!(range.compact(&engine, 0, || false));
        assert!(DeletedRange::read(&engine, 10).is_empty());
    }

    #[test]
    fn a_range_does_not_replace_one_from_before_a_restart() {
        let directory = TempDir::new().unwrap();
        delete_large_range(&engine(&directory));
        let engine = engine(&directory);
        delete_large_range(&engine);
        assert_eq!(DeletedRange::read(&engine, 10).len(), 2);
    }

    #[test]
    fn a_failed_compaction_is_noticed() {
        let directory = TempDir::new().unwrap();
        let engine = engine(&directory);
        let range = delete_large_range(&engine);
        let file = engine.db().live_files().unwrap().into_iter().max_by_key(|it| it.size).unwrap();
        let path = format!("{}{}", engine.directory, file.name);
        std::fs::write(path, vec![1; file.size]).unwrap();
        assert!(!range.compact(&engine, 0, || false));
        assert_eq!(DeletedRange::read(&engine, 10).len(), 1);
    }

    #[test]
    fn a_long_run_of_dead_entries_makes_a_range_large() {
        let directory = TempDir::new().unwrap();
        let engine = engine(&directory);
        let delete =
            |key: u64| engine.db().delete_cf(engine.table("t").unwrap(), key.to_be_bytes());
        (0..LARGE_DEAD_ENTRIES / 2).try_for_each(delete).unwrap();
        assert!(whole_table(&engine).is_none());
        (LARGE_DEAD_ENTRIES..2 * LARGE_DEAD_ENTRIES).try_for_each(delete).unwrap();
        assert!(whole_table(&engine).is_some());
    }
}
