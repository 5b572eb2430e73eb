//! Writes `workers.json`, from which the next foreman learns the workers.
//!
//! A write takes two syncs, and a recovery starts several stateless workers in a row. Their changes are therefore written in the
//! background. If the foreman is killed meanwhile, the next one only lists such a worker, and starts its own. A durable worker's
//! store and process are written before they are reported: only this file shows that a directory has been lost, and a second
//! process could not lock it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_runtime::Runtime;
use plinth_store::{Disk, StoreError};
use plinth_types::{ServiceName, StoreId};

use crate::directory::{DirectoryError, RECORDS};
use crate::workers::{ProcessId, WorkerRecord};

/// A write that has begun. It returns the records that are now on disk.
type Write = BoxFuture<'static, Result<Vec<WorkerRecord>, StoreError>>;

pub(crate) struct RecordsFile {
    runtime: Runtime,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The records that this foreman has written last.
    written: Option<Vec<WorkerRecord>>,
    in_flight: Option<Write>,
    is_full: bool,
}

impl RecordsFile {
    pub(crate) fn new(runtime: Runtime, disk: Arc<dyn Disk>, directory: &Path) -> RecordsFile {
        let path = directory.join(RECORDS);
        RecordsFile { runtime, disk, path, written: None, in_flight: None, is_full: false }
    }

    /// Returns true if the last write has found the disk full.
    pub(crate) const fn is_full(&self) -> bool {
        self.is_full
    }

    /// Brings the file up to date. Unless a durable worker has changed, this only begins a write, or leaves that to the call after
    /// [`RecordsFile::finish`].
    pub(crate) async fn keep(&mut self, records: Vec<WorkerRecord>) -> Result<(), DirectoryError> {
        if self.written.as_deref().is_none_or(|written| durable(written) != durable(&records)) {
            self.finish().await?;
            self.begin(records)?;
            self.finish().await
        } else if self.in_flight.is_none()
            && (self.is_full || self.written.as_ref() != Some(&records))
        {
            self.begin(records)
        } else {
            Ok(())
        }
    }

    /// Returns true if a write has begun, which makes progress only in [`RecordsFile::finish`].
    pub(crate) const fn is_writing(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Waits for the write in flight, if there is one. A call that is cancelled loses nothing.
    pub(crate) async fn finish(&mut self) -> Result<(), DirectoryError> {
        let Some(write) = &mut self.in_flight else { return Ok(()) };
        let result = write.await;
        self.in_flight = None;

        // A full disk is no reason to end: the workers would live on, and the next foreman would start them once more.
        self.is_full = matches!(result, Err(StoreError::Full { .. }));
        if !self.is_full {
            self.written = Some(result?);
        }
        Ok(())
    }

    fn begin(&mut self, records: Vec<WorkerRecord>) -> Result<(), DirectoryError> {
        let bytes = serde_json::to_vec_pretty(&records).map_err(|error| {
            DirectoryError::Damaged { path: self.path.clone(), detail: error.to_string() }
        })?;

        let runtime = self.runtime.clone();
        let disk = Arc::clone(&self.disk);
        let path = self.path.clone();
        let write = move || disk.write_file(&path, &bytes).map(|()| records);
        self.in_flight = Some(async move { runtime.unblock(write).await }.boxed());
        Ok(())
    }
}

fn durable(records: &[WorkerRecord]) -> Vec<(ServiceName, Option<StoreId>, Option<ProcessId>)> {
    let durable = records.iter().filter(|record| record.name.kind.is_durable());
    durable.map(|record| (record.name, record.store, record.process)).collect()
}

#[cfg(test)]
mod tests {
    use plinth_store::{DiskDelays, SimulatedDisk};

    use super::*;

    fn record(name: &str, store: Option<u128>, os_pid: u32) -> WorkerRecord {
        WorkerRecord {
            name: name.parse().unwrap(),
            store: store.map(StoreId),
            process: Some(ProcessId { os_pid, start_ticks: 1 }),
            incarnation: None,
            announced: false,
        }
    }

    #[tokio::test]
    async fn only_a_change_of_durable_workers_waits_for_the_disk() {
        let runtime = Runtime::real();
        let disk = SimulatedDisk::new("node-1", runtime.random(), DiskDelays::default(), None);
        let disk = Arc::new(disk);
        let mut file = RecordsFile::new(runtime, disk.clone(), Path::new("node"));
        let stored = || -> Vec<WorkerRecord> {
            let bytes = disk.read_file(&Path::new("node").join(RECORDS)).unwrap().unwrap();
            serde_json::from_slice(&bytes).unwrap()
        };

        let first = vec![record("log-1", Some(1), 10)];
        file.keep(first.clone()).await.unwrap();
        assert_eq!(stored(), first);

        let second = vec![record("log-1", Some(1), 10), record("sequencer-1", None, 12)];
        file.keep(second.clone()).await.unwrap();
        assert_eq!(stored(), first);
        file.finish().await.unwrap();
        assert_eq!(stored(), second);

        // A write in flight must not overtake that of a restarted log.
        file.keep(first).await.unwrap();
        let third = vec![record("log-1", Some(1), 13)];
        file.keep(third.clone()).await.unwrap();
        assert_eq!(stored(), third);
        assert!(!file.is_writing());
    }
}
