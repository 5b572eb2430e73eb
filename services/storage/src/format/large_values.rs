//! Stores large values apart from their keys, so that each is written once, and only those who want it read it.
//!
//! A value that exceeds [`FileLimits::value_bytes`] is appended to a [file](crate::format::value_files). Its row in [`USER`] is a
//! *stub*: the row's header, the length of the value and its place. The size limit is not part of the format: any row may
//! be stored either way. A stub without a place is from an earlier release: see [`crate::format::old_data`].
//!
//! A later row of the key leaves the value alone. The window and the history can therefore hold a stub
//! as a *reference*, and replacing a row never reads its value. System keys, and rows from before level 7, have no version.
//! Nothing could refer to their values, so those stay in their rows.
//!
//! Reads of [`USER`] return whole rows, and reads of [`HEADERS`] return the stubs. A write can fall between the reads of
//! a stub and its value. The reader notices that they do not match, and reads the key again. Each row is thus as it was
//! at some moment of the call, which is all that callers expect of a range that they read in several scans.

mod writer;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use plinth_store::data_files::Extent;
use plinth_store::{
    Batch, Change, Direction, Durability, Reader, Rows, ScanLimit, Scanned, Store, StoreError,
    Table,
};
use plinth_types::{Key, Row};

pub use self::writer::ValueWriter;
use crate::format::old_data::value_table;
use crate::format::row;
use crate::format::tables::{self, HEADERS, META, USER};
use crate::format::value_files::{Age, FileLimits, ValueFiles};

/// Replaces stubs by their rows, in reads of either the disk or the cache.
struct Joiner {
    rows: Arc<dyn Store>,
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
            let stub = row::decode(stored.clone())?;
            if let Some(whole) = tables::stored_value(self.stored(), key, &stub)? {
                return Ok(Some(whole));
            }
            // A write that changes a value also replaces its stub.
            if dangling.as_ref() == Some(&stored) {
                return Err(tables::missing_value(key));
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
        let Scanned { mut rows, mut is_cut } = scanned;

        // A stub has the length of its value, so the rows are cut before any value is read.
        let mut stubs: Vec<(usize, Row)> = Vec::with_capacity(rows.len());
        let mut bytes = 0;
        for (index, (key, stored)) in rows.iter().enumerate() {
            if row::is_stub(stored) {
                let stub = row::decode(stored.clone())?;
                bytes += key.len() + row::whole_bytes(&stub);
                stubs.push((index, stub));
            } else {
                bytes += key.len() + stored.len();
            }
            if limit.is_reached(index + 1, bytes) {
                rows.truncate(index + 1);
                is_cut = true;
                break;
            }
        }

        let keyed: Vec<_> = stubs.iter().map(|(index, stub)| (&rows[*index].0[..], stub)).collect();
        let values = tables::stored_values(self.stored(), &keyed)?;
        for ((index, _), value) in stubs.into_iter().zip(values) {
            let (key, stored) = &mut rows[index];
            let value = match value {
                None => self.resolve(key, stored.clone())?,
                found => found,
            };
            let Some(value) = value else { return Ok(None) };
            *stored = value;
        }
        Ok(Some(Scanned { rows, is_cut }))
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

    fn read_extents(&self, extents: &[Extent]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.stored().read_extents(extents)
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
    /// The content of [`value_table::SEQUENCE`], which every write repeats.
    sequence: Bytes,
    files: ValueFiles,
    /// The keys whose values are being moved to another file. A write of a key takes it out.
    moving: Mutex<BTreeSet<Bytes>>,
    /// The last error that a client's read has met, until the replica check has looked for it.
    failed_read: Mutex<Option<StoreError>>,
}

impl ValueStore {
    /// Opens the store. Its writes separate the values that exceed the limit.
    ///
    /// # Errors
    /// The sequence number cannot be read.
    pub fn open(rows: Arc<dyn Store>, file_limits: FileLimits) -> Result<ValueStore, StoreError> {
        Ok(ValueStore {
            sequence: value_table::sequence(&*rows)?,
            files: ValueFiles::new(&rows.data_files(), file_limits),
            moving: Mutex::default(),
            failed_read: Mutex::default(),
            cache: Joiner { rows: Arc::clone(&rows), is_cache: true },
            disk: Joiner { rows, is_cache: false },
        })
    }

    /// Returns the store below, whose table `user` has stubs.
    #[must_use]
    pub fn rows(&self) -> &Arc<dyn Store> {
        &self.disk.rows
    }

    /// Returns the state of the value files.
    #[must_use]
    pub fn files(&self) -> &ValueFiles {
        &self.files
    }

    /// Returns the last error that a client's read has met, which the scrub reports and clears.
    pub(crate) fn failed_read(&self) -> MutexGuard<'_, Option<StoreError>> {
        self.failed_read.lock()
    }

    /// Returns the writer of the next flush.
    #[must_use]
    pub fn writer(&self) -> ValueWriter<'_> {
        ValueWriter { files: &self.files, age: Age::New }
    }

    /// Returns the writer of the values of remnants. Call [`ValueFiles::end_remnant_appends`] afterwards.
    pub(crate) fn remnant_writer(&self) -> ValueWriter<'_> {
        ValueWriter { files: &self.files, age: Age::Remnant }
    }

    /// Returns the length up to which every value stays in its row.
    pub(crate) fn always_inline_bytes(&self) -> usize {
        self.writer().always_inline_bytes()
    }

    /// Replaces the large rows of a batch by stubs, and adds their values. A flush has done that itself, so these are
    /// the rows of a copy or a move.
    fn separate(&self, mut batch: Batch) -> Result<Batch, StoreError> {
        let writer = ValueWriter { files: &self.files, age: Age::Old };
        let mut values = Batch::new();

        for change in &mut batch.0 {
            let Change::Put(USER, key, stored) = change else { continue };
            if row::is_stub(stored) || row::value_bytes(stored) <= writer.always_inline_bytes() {
                continue;
            }
            let key = Key(key.clone());
            let whole = row::decode(stored.clone())?;
            if writer.separates(&key, &whole) {
                let place = writer.put(&mut values, &key, &whole);
                *stored = row::encode_stub(&place.stub(&whole));
            }
        }
        batch.0.extend(values.0);

        batch.put(META, value_table::SEQUENCE, self.sequence.clone());
        Ok(batch)
    }

    fn moving(&self) -> MutexGuard<'_, BTreeSet<Bytes>> {
        self.moving.lock()
    }

    /// Waits for the writes that have begun, even on a full disk.
    pub(crate) async fn await_writes(&self) -> Result<(), StoreError> {
        match self.rows().write(Batch::new(), Durability::Buffered).await {
            Err(StoreError::Full { .. }) => Ok(()),
            result => result,
        }
    }

    /// Stores the values of some keys again, in a file or in their rows, and returns the keys that it has written. `read`
    /// returns their whole rows, and must not begin before it is polled. One move runs at a time.
    ///
    /// # Errors
    /// The disk fails or is full; nothing was moved.
    pub async fn move_values(
        &self,
        keys: BTreeSet<Bytes>,
        read: impl Future<Output = Result<Rows, StoreError>>,
    ) -> Result<Vec<Bytes>, StoreError> {
        // A row that is written after it was read must not be overwritten by its old stub.
        *self.moving() = keys;
        let rows = async {
            self.await_writes().await?;
            read.await
        };
        let rows = rows.await;

        let mut moved = Vec::new();
        let write = {
            let mut moving = self.moving();
            let unchanged = std::mem::take(&mut *moving);
            let mut batch = Batch::new();
            for (key, stored) in rows?.into_iter().filter(|(key, _)| unchanged.contains(key)) {
                batch.put(USER, key.clone(), stored);
                moved.push(key);
            }
            self.rows().write(self.separate(batch)?, Durability::Synced)
        };
        write.await.map(|()| moved)
    }
}

impl Reader for ValueStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.disk.get(table, key)
    }

    fn read_extents(&self, extents: &[Extent]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.disk.read_extents(extents)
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
        let batch = match self.separate(batch) {
            Ok(batch) => batch,
            Err(error) => return Box::pin(std::future::ready(Err(error))),
        };

        if batch.0.iter().any(|change| change.table() == USER) {
            self.files.note_write();
        }

        // The lock is held until the write is queued, so that a move sees either the write or its record here.
        let mut moving = self.moving();
        for change in &batch.0 {
            match change {
                _ if moving.is_empty() => break,
                Change::Put(USER, key, _) | Change::Delete(USER, key) => _ = moving.remove(key),
                Change::DeleteRange(USER, from, to) => moving.retain(|key| key < from || key >= to),
                _ => {}
            }
        }
        self.rows().write(batch, durability)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use plinth_runtime::Runtime;
    use plinth_store::{Disk as _, DiskDelays, SimulatedDisk};
    use plinth_types::Version;

    use super::*;
    use crate::format::tables::{TABLES, VALUES};
    use crate::format::value_keys;

    async fn store() -> ValueStore {
        let disk = SimulatedDisk::new("node", Runtime::real().random(), DiskDelays::none(), None);
        let rows = disk.open(Path::new("/store"), &TABLES).await.unwrap();
        ValueStore::open(rows, FileLimits { value_bytes: 3, file_bytes: 1_000 }).unwrap()
    }

    /// Writes a key as format levels 14 to 16 did, and returns its row.
    async fn write(store: &ValueStore, key: &str, value: Option<&str>) -> Option<Bytes> {
        let (key, mut batch) = (Key::from(key), Batch::new());
        let value_key = value_keys::unversioned(key.as_bytes());
        let row = value.map(|value| Row::new(value.into(), Some(Version(1))));
        match row.clone() {
            Some(row) if row.value_bytes() > 3 => batch
                .put(VALUES, value_key, row::encode(&row))
                .put(USER, key.0, row::encode_stub(&row.limited(0))),
            Some(row) => batch.delete(VALUES, value_key).put(USER, key.0, row::encode(&row)),
            None => batch.delete(VALUES, value_key).delete(USER, key.0),
        };
        store.write(batch, Durability::Synced).await.unwrap();
        row.as_ref().map(row::encode)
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
        let key = value_keys::unversioned(b"a");
        for damage in [Change::Delete(VALUES, key.clone()), Change::Put(VALUES, key, other)] {
            let store = store().await;
            write(&store, "a", Some("large")).await;
            store.write(Batch(vec![damage]), Durability::Synced).await.unwrap();
            assert!(matches!(store.get(USER, b"a"), Err(StoreError::Corrupt { .. })));
        }
    }
}
