//! Reads from RocksDB, either from its memory alone or also from the disk.

use std::sync::Arc;

use bytes::Bytes;
use plinth_store::data_files::{Extent, FILES};
use plinth_store::{Direction, Reader, ScanLimit, Scanned, StoreError, Table};
use rocksdb::{ColumnFamily, DB, ErrorKind, ReadOptions, ReadTier};

use crate::engine::Engine;
use crate::range_cache::Bounds;
use crate::row_buffer::RowBuffer;

/// A scan of the cache gives up after stepping over this many deleted rows, since that can take as long as a disk read.
const SKIPPED_ROWS: u64 = 1_000;

/// A bulk scan reads this much of each table file at once.
const READ_AHEAD_BYTES: usize = 128 << 10;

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
}

impl RocksReader {
    pub(crate) fn new(engine: Arc<Engine>, tier: Tier) -> RocksReader {
        RocksReader { engine, tier, lookups: options(tier) }
    }

    fn error(&self, error: rocksdb::Error) -> StoreError {
        match error.kind() {
            ErrorKind::Incomplete if self.tier == Tier::Cache => StoreError::NotCached,
            _ => self.engine.error(error),
        }
    }
}

fn options(tier: Tier) -> ReadOptions {
    let mut options = ReadOptions::default();
    if tier == Tier::Cache {
        options.set_read_tier(ReadTier::BlockCache);
        options.set_max_skippable_internal_keys(SKIPPED_ROWS);
    }
    options
}

/// Adapts options to a pass over much data, whose blocks and values will not be read again soon.
pub(crate) fn bulk(mut options: ReadOptions) -> ReadOptions {
    options.set_readahead_size(READ_AHEAD_BYTES);
    options.fill_cache(false);
    options
}

impl Reader for RocksReader {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let engine = &self.engine;
        engine.check()?;
        if table == FILES {
            return match (Extent::from_key(key), self.tier) {
                (None, _) => Ok(None),
                (Some(extent), Tier::Cache) => engine.data_files.read_cached(extent).map(Some),
                (Some(extent), Tier::Disk) => engine.data_files.read(extent),
            };
        }

        let read = || {
            let value = engine.db().get_pinned_cf_opt(engine.table(table)?, key, &self.lookups);
            let value = value.map_err(|error| self.error(error))?;
            Ok(value.map(|value| Bytes::copy_from_slice(&value)))
        };
        match engine.cache_of(table) {
            Some(cache) => cache.get(key, read),
            None => read(),
        }
    }

    fn read_extents(&self, extents: &[Extent]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.engine.check()?;
        match self.tier {
            Tier::Cache => self.engine.data_files.read_all_cached(extents),
            Tier::Disk => self.engine.data_files.read_all(extents),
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

        let (options, offer) = match limit {
            ScanLimit::BULK => (bulk(options(self.tier)), None),
            _ => (options(self.tier), cache.map(|cache| (cache, cache.ticket()))),
        };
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
