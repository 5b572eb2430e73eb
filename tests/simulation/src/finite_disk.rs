//! A disk of finite size: its free space follows what the node's stores hold, and a write fails if it does not fit.
//!
//! A run stores a few megabytes at most, but the product's reserve has at least 64 MiB. A disk is therefore made tight
//! by *other files*, which take all but the wanted space. Stored bytes are not scaled, because the director compares
//! the free space with the sizes of shards and backlogs. Only data files can have a *weight*, because
//! commits resume no sooner than 25 MiB above the reserve, and a run must be able to free that much.
//!
//! An append to a data file counts as a row. A row takes the length of its key and value, from the moment that its write is queued. The few writes that a crash
//! loses are not corrected.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::{FutureExt as _, TryFutureExt as _};
use parking_lot::{Mutex, MutexGuard};
use plinth_runtime::{DiskSpace, DiskSpaces};
use plinth_store::data_files::FILES;
use plinth_store::{
    Batch, Change, Direction, DirectoryLock, Disk, Durability, OpenedJournal, Reader, ScanLimit,
    Scanned, Store, StoreError, Table,
};

/// The size of every finite disk.
const TOTAL_BYTES: u64 = 1 << 30;

/// Returns the space below which the product refuses commits that add data.
pub(crate) fn reserve() -> u64 {
    plinth_api::common::DiskSpace { free_bytes: 0, total_bytes: TOTAL_BYTES }.reserve()
}

/// The space on one node's disk. A clone refers to the same disk.
#[derive(Clone)]
pub(crate) struct Capacity(Arc<Mutex<Usage>>);

struct Usage {
    stores: BTreeMap<PathBuf, StoreUsage>,
    /// The bytes of files that do not belong to the cluster.
    other_files: u64,
    ballasts: BTreeMap<PathBuf, u64>,
    /// The bytes that each byte of a data file takes.
    file_weight: usize,
}

#[derive(Default)]
struct StoreUsage {
    rows: BTreeMap<(Table, Bytes), u64>,
    /// The sum of `rows`.
    bytes: u64,
}

impl Usage {
    fn stored(&self) -> u64 {
        self.stores.values().map(|store| &store.bytes).chain(self.ballasts.values()).sum()
    }

    fn free(&self) -> u64 {
        TOTAL_BYTES.saturating_sub(self.other_files + self.stored())
    }

    fn admit(&self, path: &Path, bytes: usize) -> Result<(), StoreError> {
        if bytes as u64 > self.free() {
            return Err(StoreError::Full { path: path.display().to_string() });
        }
        Ok(())
    }

    /// Counts a batch, or refuses it whole.
    fn write(&mut self, directory: &Path, batch: &Batch) -> Result<(), StoreError> {
        let file_weight = self.file_weight;
        let added = |change: &Change| match change {
            Change::Put(FILES, key, value) => key.len() + value.len() * file_weight,
            Change::Put(_, key, value) => key.len() + value.len(),
            Change::Delete(..) | Change::DeleteRange(..) => 0,
        };
        self.admit(directory, batch.0.iter().map(added).sum())?;

        // A store that was removed while it was open takes no space.
        let Some(store) = self.stores.get_mut(directory) else { return Ok(()) };
        for change in &batch.0 {
            let bytes = added(change) as u64;
            let freed: u64 = match change {
                Change::Put(table, key, _) => {
                    store.rows.insert((*table, key.clone()), bytes).unwrap_or(0)
                }
                Change::Delete(table, key) => {
                    store.rows.remove(&(*table, key.clone())).unwrap_or(0)
                }
                Change::DeleteRange(_, from, to) if from >= to => 0,
                Change::DeleteRange(table, from, to) => {
                    let range = (*table, from.clone())..(*table, to.clone());
                    store.rows.extract_if(range, |_, _| true).map(|(_, bytes)| bytes).sum()
                }
            };
            store.bytes = store.bytes + bytes - freed;
        }
        Ok(())
    }
}

impl Capacity {
    /// Returns an empty disk.
    pub(crate) fn new(file_weight: usize) -> Capacity {
        let usage = Usage {
            stores: BTreeMap::new(),
            other_files: 0,
            ballasts: BTreeMap::new(),
            file_weight,
        };
        Capacity(Arc::new(Mutex::new(usage)))
    }

    fn lock(&self) -> MutexGuard<'_, Usage> {
        self.0.lock()
    }

    /// Lets other files take all but `free` bytes of what is free now.
    pub(crate) fn leave(&self, free: u64) {
        let mut usage = self.lock();
        usage.other_files = TOTAL_BYTES.saturating_sub(usage.stored() + free);
    }

    /// Deletes the other files.
    pub(crate) fn clear(&self) {
        self.lock().other_files = 0;
    }

    /// Returns a view of `disk` whose writes take this space.
    pub(crate) fn limit(&self, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(FiniteDisk { disk, capacity: self.clone() })
    }
}

impl DiskSpaces for Capacity {
    fn of(&self, _path: &Path) -> Option<DiskSpace> {
        Some(DiskSpace { free: self.lock().free(), total: TOTAL_BYTES })
    }
}

struct FiniteDisk {
    disk: Arc<dyn Disk>,
    capacity: Capacity,
}

impl FiniteDisk {
    /// Returns a function that makes the store in `directory` take space, once it is open.
    fn counter(&self, directory: &Path) -> impl FnOnce(Arc<dyn Store>) -> Arc<dyn Store> + use<> {
        let (capacity, directory) = (self.capacity.clone(), directory.to_owned());
        // The nemesis deletes directories past this view.
        if self.disk.list(&directory).is_ok_and(|names| names.is_empty()) {
            capacity.lock().stores.remove(&directory);
        }
        move |store| {
            capacity.lock().stores.entry(directory.clone()).or_default();
            Arc::new(FiniteStore { store, directory, capacity })
        }
    }
}

impl Disk for FiniteDisk {
    fn read_file(&self, path: &Path) -> Result<Option<Bytes>, StoreError> {
        self.disk.read_file(path)
    }

    fn write_file(&self, path: &Path, bytes: &[u8]) -> Result<(), StoreError> {
        self.capacity.lock().admit(path, bytes.len())?;
        self.disk.write_file(path, bytes)
    }

    fn list(&self, directory: &Path) -> Result<Vec<String>, StoreError> {
        self.disk.list(directory)
    }

    fn create_directory(&self, directory: &Path) -> Result<(), StoreError> {
        self.disk.create_directory(directory)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), StoreError> {
        self.disk.rename(from, to)?;

        let stores = &mut self.capacity.lock().stores;
        for (path, store) in std::mem::take(stores) {
            let moved = path.strip_prefix(from).map(|below| to.join(below));
            stores.insert(moved.unwrap_or(path), store);
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> Result<(), StoreError> {
        self.disk.remove(path)?;
        let mut usage = self.capacity.lock();
        usage.stores.retain(|directory, _| !directory.starts_with(path));
        usage.ballasts.retain(|directory, _| !directory.starts_with(path));
        Ok(())
    }

    fn size(&self, directory: &Path) -> u64 {
        let usage = self.capacity.lock();
        let below = usage.stores.iter().filter(|(path, _)| path.starts_with(directory));
        below.map(|(_, store)| &store.bytes).chain(usage.ballasts.get(directory)).sum()
    }

    fn ballast(&self, directory: &Path) -> u64 {
        self.capacity.lock().ballasts.get(directory).copied().unwrap_or(0)
    }

    fn set_ballast(&self, directory: &Path, bytes: u64) -> Result<(), StoreError> {
        let added = bytes.saturating_sub(self.ballast(directory));
        let mut usage = self.capacity.lock();
        usage.admit(directory, added as usize)?;
        usage.ballasts.insert(directory.to_owned(), bytes);
        Ok(())
    }

    fn lock(&self, directory: &Path) -> Result<Box<dyn DirectoryLock>, StoreError> {
        self.disk.lock(directory)
    }

    fn open(
        &self,
        directory: &Path,
        tables: &[Table],
    ) -> BoxFuture<'static, Result<Arc<dyn Store>, StoreError>> {
        let count = self.counter(directory);
        self.disk.open(directory, tables).map_ok(count).boxed()
    }

    fn open_journal(
        &self,
        directory: &Path,
        tables: &[Table],
    ) -> BoxFuture<'static, Result<OpenedJournal, StoreError>> {
        let count = self.counter(directory);
        let wrap = |OpenedJournal { store, is_torn }: OpenedJournal| OpenedJournal {
            store: count(store),
            is_torn,
        };
        self.disk.open_journal(directory, tables).map_ok(wrap).boxed()
    }
}

struct FiniteStore {
    store: Arc<dyn Store>,
    directory: PathBuf,
    capacity: Capacity,
}

impl Reader for FiniteStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.store.get(table, key)
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        self.store.scan_part(table, from, to, direction, limit)
    }
}

impl Store for FiniteStore {
    fn cache(&self) -> &dyn Reader {
        self.store.cache()
    }

    fn data_files(&self) -> BTreeMap<u32, u64> {
        self.store.data_files()
    }

    fn write(
        &self,
        batch: Batch,
        durability: Durability,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        let counted = self.capacity.lock().write(&self.directory, &batch);
        match counted {
            Ok(()) => self.store.write(batch, durability),
            Err(error) => ready(Err(error)).boxed(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_take_space_until_they_are_deleted_and_a_write_must_fit() {
        let (capacity, path) = (Capacity::new(1), Path::new("store"));
        capacity.lock().stores.entry(path.to_owned()).or_default();
        capacity.leave(10);
        let write = |change| capacity.lock().write(path, &Batch(vec![change]));
        let put = |key: &'static str| Change::Put("rows", key.into(), "123".into());

        assert!(write(put("a")).is_ok() && write(put("a")).is_ok() && write(put("b")).is_ok());
        assert_eq!(capacity.lock().free(), 2);
        assert!(matches!(write(put("c")), Err(StoreError::Full { .. })));

        assert!(write(Change::DeleteRange("rows", "a".into(), "b".into())).is_ok());
        assert_eq!(capacity.lock().free(), 6);
    }
}
