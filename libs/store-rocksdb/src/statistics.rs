//! Row counts from RocksDB's metadata.

use plinth_store::{RowGroup, StoreError, Table};
use rocksdb::properties::{
    NUM_DELETES_ACTIVE_MEM_TABLE, NUM_DELETES_IMM_MEM_TABLES, NUM_ENTRIES_ACTIVE_MEM_TABLE,
    NUM_ENTRIES_IMM_MEM_TABLES,
};

use crate::engine::{Engine, classify};

const MAX_OPENED_FILES: usize = 200;

/// Returns one group for each table file, and one for the memtables.
pub(crate) fn row_groups(engine: &Engine, table: Table) -> Result<Vec<RowGroup>, StoreError> {
    let (db, family) = (engine.db(), engine.table(table)?);
    let failed = |error| classify(&engine.directory, error);
    let property = |name| {
        db.property_int_value_cf(family, name).map(Option::unwrap_or_default).map_err(failed)
    };
    let mut groups = vec![RowGroup {
        bounds: None,
        entries: property(NUM_ENTRIES_ACTIVE_MEM_TABLE)? + property(NUM_ENTRIES_IMM_MEM_TABLES)?,
        deletions: property(NUM_DELETES_ACTIVE_MEM_TABLE)? + property(NUM_DELETES_IMM_MEM_TABLES)?,
    }];
    let mut files = db.live_files().map_err(failed)?;
    files.retain(|file| file.column_family_name == table);
    // RocksDB loads the counts of existing files lazily, so after a restart most report zero entries. Their total is
    // available, but only by opening every file. If there are many, assume the density of the known files instead.
    let bytes = |known: bool| -> usize {
        files.iter().filter(|file| (file.num_entries > 0) == known).map(|file| file.size).sum()
    };
    let known: u64 = files.iter().map(|file| file.num_entries).sum();
    let entries_per_byte = if bytes(false) > 0 && (files.len() <= MAX_OPENED_FILES || known == 0) {
        let totals = db.property_value_cf(family, "rocksdb.aggregated-table-properties");
        let total = totals.map_err(failed)?.as_deref().and_then(total_entries).unwrap_or(0);
        total.saturating_sub(known) as f64 / bytes(false) as f64
    } else {
        known as f64 / bytes(true).max(1) as f64
    };
    groups.extend(files.into_iter().map(|file| RowGroup {
        entries: match file.num_entries {
            0 => (file.size as f64 * entries_per_byte).round() as u64,
            entries => entries,
        },
        deletions: file.num_deletions,
        bounds: file.start_key.zip(file.end_key).map(|(first, last)| (first.into(), last.into())),
    }));
    Ok(groups)
}

fn total_entries(properties: &str) -> Option<u64> {
    properties.split(';').find_map(|pair| pair.trim().strip_prefix("# entries=")?.parse().ok())
}
