//! Reads from RocksDB, either from its memory alone or also from the disk.

use std::sync::Arc;

use bytes::Bytes;
use plinth_store::{Direction, Reader, ScanLimit, Scanned, StoreError, Table};
use rocksdb::{ColumnFamily, DB, ErrorKind, ReadOptions};
use serde::Deserialize;
use serde::de::value::{Error, StrDeserializer};

use crate::ROCKSDB_VERSION;
use crate::engine::Engine;
use crate::range_cache::Bounds;
use crate::row_buffer::RowBuffer;

/// A scan of the cache gives up after stepping over this many deleted rows, since that can take as long as a disk read.
const SKIPPED_ROWS: u64 = 1_000;

/// Returns true if this version of RocksDB reports that a scan could not read the first block of a table file.
///
/// Before 8.6, a scan that crosses into such a file skips the rest of that level and reports success. A block that is
/// merely not cached counts as unreadable, so a scan of the cache would omit rows. An unknown version is not trusted.
fn reports_skipped_files(version: &str) -> bool {
    let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(0_u32));
    (numbers.next(), numbers.next()) >= (Some(8), Some(6))
}

/// How far a read may go.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tier {
    /// The range cache, the memtables and the block cache.
    Cache,
    /// Also the disk. Scans bypass the range cache, which would hide damage to the files for as long as it has their rows.
    Disk,
}

pub(crate) struct RocksReader {
    engine: Arc<Engine>,
    tier: Tier,
    /// Shared by all point lookups.
    lookups: ReadOptions,
    can_scan: bool,
}

impl RocksReader {
    pub(crate) fn new(engine: Arc<Engine>, tier: Tier) -> Result<RocksReader, StoreError> {
        let lookups = options(&engine, tier)?;
        let can_scan = tier == Tier::Disk || reports_skipped_files(ROCKSDB_VERSION);
        Ok(RocksReader { engine, tier, lookups, can_scan })
    }

    fn error(&self, error: rocksdb::Error) -> StoreError {
        match error.kind() {
            ErrorKind::Incomplete if self.tier == Tier::Cache => StoreError::NotCached,
            _ => self.engine.error(error),
        }
    }
}

fn options(engine: &Engine, tier: Tier) -> Result<ReadOptions, StoreError> {
    let mut options = ReadOptions::default();
    if tier == Tier::Cache {
        // This version of the bindings does not export `ReadTier`, so its variant can only be named as text.
        let tier = Deserialize::deserialize(StrDeserializer::<Error>::new("BlockCache"));
        options.set_read_tier(tier.map_err(|error| engine.io(error.to_string()))?);
        options.set_max_skippable_internal_keys(SKIPPED_ROWS);
    }
    Ok(options)
}

impl Reader for RocksReader {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let engine = &self.engine;
        engine.check()?;
        let read = || {
            let value = engine.db().get_pinned_cf_opt(engine.table(table)?, key, &self.lookups);
            let value = value.map_err(|error| self.error(error))?;
            match value {
                // RocksDB 7.8.3 returns an empty value from the cache if it would have to open a table file.
                Some(value) if value.is_empty() && self.tier == Tier::Cache => {
                    Err(StoreError::NotCached)
                }
                value => Ok(value.map(|value| Bytes::copy_from_slice(&value))),
            }
        };
        match engine.cache_of(table) {
            Some(cache) => cache.get(key, read),
            None => read(),
        }
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        self.engine.check()?;
        let family = self.engine.table(table)?;
        if to.is_some_and(|to| from >= to) {
            return Ok(limit.take([]));
        }
        let (cache, range) = (self.engine.cache_of(table), (from, to));
        if self.tier == Tier::Cache
            && let Some(scanned) = cache.and_then(|cache| cache.scan(range, direction, limit))
        {
            return Ok(scanned);
        }
        if !self.can_scan {
            return Err(StoreError::NotCached);
        }
        let offer = cache.map(|cache| (cache, cache.ticket()));
        let options = options(&self.engine, self.tier)?;
        let scanned = scan(self.engine.db(), family, options, range, direction, limit);
        let scanned = scanned.map_err(|error| self.error(error))?;
        if let Some((cache, ticket)) = offer {
            cache.offer(ticket, range, direction, &scanned);
        }
        Ok(scanned)
    }
}

/// Scans a table in RocksDB.
pub(crate) fn scan(
    db: &DB,
    family: &ColumnFamily,
    mut options: ReadOptions,
    (from, to): Bounds<'_>,
    direction: Direction,
    limit: ScanLimit,
) -> Result<Scanned, rocksdb::Error> {
    options.set_iterate_lower_bound(from);
    if let Some(to) = to {
        options.set_iterate_upper_bound(to);
    }
    let mut cursor = db.raw_iterator_cf_opt(family, options);
    match direction {
        Direction::Forward => cursor.seek_to_first(),
        Direction::Reverse => cursor.seek_to_last(),
    }
    let (mut rows, mut bytes) = (RowBuffer::new(limit), 0);
    let is_cut = loop {
        if limit.is_reached(rows.len(), bytes) {
            break true;
        }
        // The cursor moves only when another row is wanted, because a step may have to read the disk.
        match direction {
            _ if rows.len() == 0 => {}
            Direction::Forward => cursor.next(),
            Direction::Reverse => cursor.prev(),
        }
        let Some((key, value)) = cursor.item() else { break false };
        bytes += key.len() + value.len();
        rows.push([key, &[]], value);
    };
    cursor.status()?;
    Ok(Scanned { rows: rows.finish(), is_cut })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_versions_scan_the_cache() {
        let versions = ["unknown", "7.8.3", "8.5.0", "8.6.7", "9.10.0", "11.8.1"];
        assert_eq!(versions.map(reports_skipped_files), [false, false, false, true, true, true]);
    }
}
