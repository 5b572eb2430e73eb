//! Stores large values apart from their keys, so that counting or listing keys does not read them.
//!
//! From format level 14 on, a row whose value exceeds [`Limits::inline_bytes`](crate::Limits) is written twice in one batch:
//!
//! | table | key | content |
//! |---|---|---|
//! | [`USER`] | the key | a *stub*: the row's header and the length of its value |
//! | [`VALUES`] | `blob/` and the key | the whole row |
//!
//! The size limit is not part of the format: any row may be stored either way.
//!
//! Reads of [`USER`] return whole rows, and reads of [`HEADERS`] return the stubs. A write can fall between the reads of
//! a stub and its value. The reader notices that they do not match, and reads the key again. Each row is thus as it was
//! at some moment of the call, which is all that callers expect of a range that they read in several scans.
//!
//! A write does not know whether it replaces a stub, and deleting a value for every small row would double the work. The
//! flush, which knows the previous rows, calls `delete_value` instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use plinth_store::{
    Batch, Change, Direction, Durability, Reader, Rows, ScanLimit, Scanned, Store, StoreError,
    Table,
};
use plinth_types::Key;

use crate::compat::row_store::RowStore;
use crate::row;
use crate::tables::{HEADERS, USER, VALUES};

/// The prefix of the keys in [`VALUES`]. It sorts before the engine's own rows, which are in every table file. A file
/// with new, ascending keys therefore overlaps no older values.
pub const PREFIX: &[u8] = b"blob/";

fn value_key(key: &[u8]) -> Bytes {
    [PREFIX, key].concat().into()
}

/// Adds the removal of a key's separate value, if it has one. It must precede the write of the key's new row.
pub(crate) fn delete_value(batch: &mut Batch, key: &Key) {
    batch.delete(VALUES, value_key(key.as_bytes()));
}

/// Replaces stubs by their rows, in reads of either the disk or the cache.
struct Joiner {
    rows: Arc<RowStore>,
    is_cache: bool,
}

impl Joiner {
    fn stored(&self) -> &dyn Reader {
        if self.is_cache { self.rows.cache() } else { &*self.rows }
    }

    /// Returns the whole row of a key for which `stored` was read, or `None` if the key has been removed since.
    fn resolve(&self, key: &[u8], mut stored: Bytes) -> Result<Option<Bytes>, StoreError> {
        let mut dangling = None;
        while row::is_stub(&stored) {
            if let Some(whole) = self.stored().get(VALUES, &value_key(key))?
                && row::value_bytes(&whole) > 0
                && row::stub(whole.clone())? == stored
            {
                return Ok(Some(whole));
            }
            // A write that changes a value also replaces its stub.
            if dangling.as_ref() == Some(&stored) {
                let detail =
                    format!("the value of {} is missing or does not match", Key::from(key));
                return Err(StoreError::Corrupt { path: "table user".to_owned(), detail });
            }
            let Some(newer) = self.stored().get(USER, key)? else { return Ok(None) };
            dangling = Some(std::mem::replace(&mut stored, newer));
        }
        Ok(Some(stored))
    }

    /// Resolves the first of some scanned rows, up to the limit. Returns `None` if one has been removed since the scan.
    fn resolve_scan(
        &self,
        scanned: Scanned,
        limit: ScanLimit,
    ) -> Result<Option<Scanned>, StoreError> {
        let (mut rows, mut bytes) = (Rows::new(), 0);
        for (key, stored) in scanned.rows {
            let Some(row) = self.resolve(&key, stored)? else { return Ok(None) };
            bytes += key.len() + row.len();
            rows.push((key, row));
            if limit.is_reached(rows.len(), bytes) {
                return Ok(Some(Scanned { rows, is_cut: true }));
            }
        }
        Ok(Some(Scanned { rows, is_cut: scanned.is_cut }))
    }
}

impl Reader for Joiner {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if table == HEADERS {
            return self.stored().get(USER, key);
        }
        match self.stored().get(table, key)? {
            Some(stored) if table == USER => self.resolve(key, stored),
            found => Ok(found),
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
        if table == HEADERS {
            return self.stored().scan_part(USER, from, to, direction, limit);
        }
        loop {
            let scanned = self.stored().scan_part(table, from, to, direction, limit)?;
            if table != USER || !scanned.rows.iter().any(|(_, stored)| row::is_stub(stored)) {
                return Ok(scanned);
            }
            if let Some(resolved) = self.resolve_scan(scanned, limit)? {
                return Ok(resolved);
            }
        }
    }
}

/// The store that separates large values on writes and joins them on reads.
pub struct ValueStore {
    disk: Joiner,
    cache: Joiner,
    /// Longer values are separated.
    inline_bytes: AtomicUsize,
}

impl ValueStore {
    /// Creates a store that reads separate values but writes none.
    #[must_use]
    pub fn new(rows: Arc<RowStore>) -> ValueStore {
        let cache = Joiner { rows: Arc::clone(&rows), is_cache: true };
        let inline_bytes = AtomicUsize::new(usize::MAX);
        ValueStore { disk: Joiner { rows, is_cache: false }, cache, inline_bytes }
    }

    /// Returns the store below, whose table `user` has stubs.
    #[must_use]
    pub fn rows(&self) -> &Arc<RowStore> {
        &self.disk.rows
    }

    /// Separates the values of later writes that exceed `inline_bytes`. A configuration of format level 14 must be
    /// durable in this store, so that earlier releases refuse it.
    pub fn separate_above(&self, inline_bytes: usize) {
        self.inline_bytes.store(inline_bytes, Ordering::Relaxed);
    }

    fn separate(&self, mut batch: Batch) -> Result<Batch, StoreError> {
        // The old row format has no stubs.
        if !self.rows().is_converted() {
            return Ok(batch);
        }
        let (inline_bytes, mut values) = (self.inline_bytes.load(Ordering::Relaxed), Vec::new());
        for change in &mut batch.0 {
            match change {
                Change::Put(USER, key, stored) if row::value_bytes(stored) > inline_bytes => {
                    let whole = std::mem::replace(stored, row::stub(stored.clone())?);
                    values.push(Change::Put(VALUES, value_key(key), whole));
                }
                // Even if nothing is separated now, because the level is unknown while the configuration is damaged.
                Change::DeleteRange(USER, from, to) => {
                    values.push(Change::DeleteRange(VALUES, value_key(from), value_key(to)));
                }
                _ => {}
            }
        }
        batch.0.extend(values);
        Ok(batch)
    }
}

impl Reader for ValueStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.disk.get(table, key)
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        self.disk.scan_part(table, from, to, direction, limit)
    }
}

impl Store for ValueStore {
    fn cache(&self) -> &dyn Reader {
        &self.cache
    }

    fn write(
        &self,
        batch: Batch,
        durability: Durability,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        match self.separate(batch) {
            Ok(batch) => self.rows().write(batch, durability),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use plinth_runtime::Runtime;
    use plinth_store::{Disk as _, DiskDelays, SimulatedDisk};
    use plinth_types::{Row, Version};

    use super::*;
    use crate::tables::TABLES;

    async fn store() -> ValueStore {
        let disk = SimulatedDisk::new("node", Runtime::real().random(), DiskDelays::none(), None);
        let rows = RowStore::open(disk.open(Path::new("/store"), &TABLES).await.unwrap()).unwrap();
        rows.write_page(rows.read_page(1).unwrap()).await.unwrap();
        let store = ValueStore::new(Arc::new(rows));
        store.separate_above(3);
        store
    }

    /// Writes a key as a flush does, and returns its row.
    async fn write(store: &ValueStore, key: &str, value: Option<&str>) -> Option<Bytes> {
        let (key, mut batch) = (Key::from(key), Batch::new());
        let row = value.map(|value| row::encode(&Row::new(value.into(), Some(Version(1)))));
        delete_value(&mut batch, &key);
        match row.clone() {
            Some(row) => batch.put(USER, key.0, row),
            None => batch.delete(USER, key.0),
        };
        store.write(batch, Durability::Synced).await.unwrap();
        row
    }

    #[tokio::test]
    async fn a_write_between_the_reads_of_stub_and_value_yields_the_newer_row() {
        let limit = ScanLimit { rows: 9, bytes: 999 };
        for newer in [Some("another large one"), Some("s"), None] {
            let store = store().await;
            write(&store, "a", Some("large")).await;
            let stale = store.scan_part(HEADERS, b"", None, Direction::Forward, limit).unwrap();
            assert!(row::is_stub(&stale.rows[0].1));
            let newer = write(&store, "a", newer).await;
            let resolved = store.disk.resolve_scan(stale, limit).unwrap();
            assert_eq!(resolved.map(|scanned| scanned.rows[0].1.clone()), newer);
        }
    }

    #[tokio::test]
    async fn a_scan_is_limited_by_the_bytes_of_the_values() {
        let store = store().await;
        for key in ["a", "b", "c"] {
            write(&store, key, Some(&"v".repeat(100))).await;
        }
        let limit = ScanLimit { rows: 9, bytes: 150 };
        for (table, rows, is_cut) in [(USER, 2, true), (HEADERS, 3, false)] {
            let scanned = store.scan_part(table, b"", None, Direction::Reverse, limit).unwrap();
            assert_eq!((scanned.rows.len(), scanned.is_cut), (rows, is_cut));
        }
    }

    #[tokio::test]
    async fn a_stub_without_its_value_is_damage() {
        let other = row::encode(&Row::new("large".into(), Some(Version(2))));
        let key = value_key(b"a");
        for damage in [Change::Delete(VALUES, key.clone()), Change::Put(VALUES, key, other)] {
            let store = store().await;
            write(&store, "a", Some("large")).await;
            store.write(Batch(vec![damage]), Durability::Synced).await.unwrap();
            assert!(matches!(store.get(USER, b"a"), Err(StoreError::Corrupt { .. })));
        }
    }
}
