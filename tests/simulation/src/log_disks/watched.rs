//! A log's view of its disk, which reports the contents of the log's store and every write to it.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use plinth_log::records::{self, Row};
use plinth_store::{
    Batch, Direction, DirectoryLock, Disk, Durability, OpenedJournal, Reader, ScanLimit, Scanned,
    Store, StoreError, Table,
};
use plinth_types::ServiceRef;

use super::{LogDisks, UNREADABLE};

pub(super) struct WatchedDisk {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) log: ServiceRef,
    pub(super) log_disks: LogDisks,
}

impl Disk for WatchedDisk {
    fn read_file(&self, path: &Path) -> Result<Option<Bytes>, StoreError> {
        self.disk.read_file(path)
    }

    fn write_file(&self, path: &Path, bytes: &[u8]) -> Result<(), StoreError> {
        self.disk.write_file(path, bytes)
    }

    fn list(&self, directory: &Path) -> Result<Vec<String>, StoreError> {
        self.disk.list(directory)
    }

    fn create_directory(&self, directory: &Path) -> Result<(), StoreError> {
        self.disk.create_directory(directory)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), StoreError> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> Result<(), StoreError> {
        self.disk.remove(path)
    }

    fn size(&self, directory: &Path) -> u64 {
        self.disk.size(directory)
    }

    fn lock(&self, directory: &Path) -> Result<Box<dyn DirectoryLock>, StoreError> {
        self.disk.lock(directory)
    }

    fn open(
        &self,
        directory: &Path,
        tables: &[Table],
    ) -> BoxFuture<'static, Result<Arc<dyn Store>, StoreError>> {
        self.disk.open(directory, tables)
    }

    fn open_journal(
        &self,
        directory: &Path,
        tables: &[Table],
    ) -> BoxFuture<'static, Result<OpenedJournal, StoreError>> {
        let (log, log_disks) = (self.log.clone(), self.log_disks.clone());
        let watch = move |OpenedJournal { store, is_torn }: OpenedJournal| {
            // A log that cannot read its store writes nothing either.
            let found = records::read(&*store, u64::MAX).ok();
            log_disks.lock().opened(&log, found);
            OpenedJournal { store: Arc::new(WatchedStore { store, log, log_disks }), is_torn }
        };
        self.disk.open_journal(directory, tables).map_ok(watch).boxed()
    }
}

struct WatchedStore {
    store: Arc<dyn Store>,
    log: ServiceRef,
    log_disks: LogDisks,
}

impl Reader for WatchedStore {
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

impl Store for WatchedStore {
    fn cache(&self) -> &dyn Reader {
        self.store.cache()
    }

    fn write(
        &self,
        batch: Batch,
        durability: Durability,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        let decoded: Result<Vec<Row>, _> = batch.0.iter().map(records::row).collect();
        let rows = decoded.unwrap_or_else(|error| {
            self.log_disks.lock().note(UNREADABLE, Some(error.to_string()));
            Vec::new()
        });
        self.log_disks.lock().queued(&rows);

        // The log learns of the result through this future, so it cannot acknowledge a write that has not been recorded.
        let (log, log_disks) = (self.log.clone(), self.log_disks.clone());
        let record = move |(): ()| log_disks.lock().written(&log, rows, durability);
        self.store.write(batch, durability).map_ok(record).boxed()
    }
}
