//! The rounds of the reclaimer: their size, and what they do about a disk that fails.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use plinth_runtime::Runtime;
use plinth_storage::format::large_values::ValueStore;
use plinth_storage::format::tables::{META, TABLES, USER};
use plinth_storage::tasks::reclaimer::{Reclaimer, Round};
use plinth_store::data_files::{FILES, FileChange};
use plinth_store::{
    Batch, Direction, Disk as _, Durability, Reader, ScanLimit, Scanned, SimulatedDisk, Store,
    StoreError, Table,
};

use crate::large_values::Cluster;
use crate::value_files::{AMPLE, LIMITS, set_sized};

const STORE: &str = "/data";

/// Records writes, and fails the reads of one table as a bad sector does.
struct Probe {
    store: Arc<dyn Store>,
    unreadable: Mutex<Option<Table>>,
    written: Mutex<Vec<Batch>>,
}

impl Probe {
    fn check(&self, table: Table) -> Result<(), StoreError> {
        if *self.unreadable.lock() == Some(table) {
            return Err(StoreError::Io { path: table.into(), detail: "input/output error".into() });
        }
        Ok(())
    }
}

impl Reader for Probe {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.check(table)?;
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
        self.check(table)?;
        self.store.scan_part(table, from, to, direction, limit)
    }
}

impl Store for Probe {
    fn cache(&self) -> &dyn Reader {
        self
    }

    fn write(
        &self,
        batch: Batch,
        durability: Durability,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        self.written.lock().push(batch.clone());
        self.store.write(batch, durability)
    }

    fn data_files(&self) -> BTreeMap<u32, u64> {
        self.store.data_files()
    }
}

struct Restarted {
    disk: SimulatedDisk,
    probe: Arc<Probe>,
    reclaimer: Reclaimer,
}

impl Restarted {
    /// Fills files that each begin with a live value of a tenth of their size, and takes the first census.
    async fn with_sparse_files(files: usize) -> Restarted {
        let mut cluster = Cluster::with_files(0).await;
        for file in 0..files {
            cluster.commit(set_sized(&format!("cold {file}"), "c", 2_000)).await;
            cluster.commit(set_sized("hot", "h", 18_000)).await;
        }
        cluster.commit(set_sized("hot", "h", 1)).await;
        let disk = cluster.replica.disk.clone();
        drop(cluster);

        let store = disk.open(Path::new(STORE), &TABLES).await.unwrap();
        let probe =
            Arc::new(Probe { store, unreadable: Mutex::default(), written: Mutex::default() });
        let store = ValueStore::open(probe.clone(), LIMITS).unwrap();
        let reclaimer = Reclaimer::new(Arc::new(store), Runtime::real());

        let mut restarted = Restarted { disk, probe, reclaimer };
        assert_eq!(restarted.round().await.unwrap().damage, None);
        restarted
    }

    async fn round(&mut self) -> Result<Round, StoreError> {
        self.probe.written.lock().clear();
        let released = self.reclaimer.release(&mut [], Duration::ZERO);
        self.reclaimer.run(released, AMPLE).await
    }

    /// Returns the number of matching changes of files in each write of the last round.
    fn count(&self, is_counted: fn(&FileChange<'_>) -> bool) -> Vec<usize> {
        let count =
            |batch: &Batch| batch.0.iter().filter_map(FileChange::of).filter(is_counted).count();
        self.probe.written.lock().iter().map(count).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn moves_are_spread_over_rounds() {
    let mut storage = Restarted::with_sparse_files(100).await;
    for _ in 0..4 {
        assert_eq!(storage.round().await.unwrap().damage, None);
        let moved = storage.count(|change| matches!(change, FileChange::Append(..)));
        assert!(moved.iter().sum::<usize>() <= 40, "{moved:?}");
    }
    assert_eq!(storage.probe.data_files().len(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_move_waits_until_all_of_its_values_fit() {
    let mut storage = Restarted::with_sparse_files(3).await;
    for (room, expected) in [(5_000, 0), (7_000, 3)] {
        storage.reclaimer = storage.reclaimer.with_room(Box::new(move || room));
        storage.round().await.unwrap();
        let moved = storage.count(|change| matches!(change, FileChange::Append(..)));
        assert_eq!(moved.iter().sum::<usize>(), expected, "{room}");
    }
}

#[tokio::test(start_paused = true)]
async fn removals_are_spread_over_writes() {
    let mut storage = Restarted::with_sparse_files(20).await;
    storage.round().await.unwrap();
    storage.round().await.unwrap();
    let removed = storage.count(|change| matches!(change, FileChange::Remove(_)));
    assert_eq!(removed[..3], [8, 8, 4]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_read_only_delays_the_work_but_a_failed_write_is_fatal() {
    let mut storage = Restarted::with_sparse_files(3).await;
    for table in [META, USER] {
        *storage.probe.unreadable.lock() = Some(table);
        let result = storage.round().await;
        assert!(matches!(result, Err(StoreError::Corrupt { .. })), "{table}: {result:?}");
    }

    // The error may pass, as a lack of descriptors does, so it must not cause a rebuild.
    *storage.probe.unreadable.lock() = Some(FILES);
    assert_eq!(storage.round().await.unwrap().damage, None);

    *storage.probe.unreadable.lock() = None;
    assert!(storage.disk.fail_next_sync(Path::new(STORE)));
    assert!(matches!(storage.round().await, Err(StoreError::Io { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_move_reports_a_corrupt_value_and_moves_the_others() {
    let mut storage = Restarted::with_sparse_files(3).await;
    let records = storage.probe.scan(FILES, b"", None, Direction::Forward, 1).unwrap();
    assert!(storage.disk.corrupt_row(Path::new(STORE), FILES, &records[0].0));

    for _ in 0..2 {
        assert!(storage.round().await.unwrap().damage.is_some());
    }
    assert!(storage.probe.data_files().into_keys().eq([1, 4]));
}
