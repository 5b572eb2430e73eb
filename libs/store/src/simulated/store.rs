//! The handle of an open simulated store.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::Instant;

use super::stored::Stored;
use super::{SharedDiskState, handle_is_gone};
use crate::{Batch, Direction, Durability, Reader, ScanLimit, Scanned, Store, StoreError, Table};

pub(super) struct SimulatedStore {
    state: SharedDiskState,
    directory: PathBuf,
    handle: u64,
}

impl SimulatedStore {
    pub(super) fn new(state: SharedDiskState, directory: PathBuf, handle: u64) -> Self {
        SimulatedStore { state, directory, handle }
    }
}

impl Reader for SimulatedStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let mut state = self.state.lock();
        state.readable(&self.directory, self.handle, Instant::now())?.get(
            &self.directory,
            table,
            key,
        )
    }

    fn scan_part(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        direction: Direction,
        limit: ScanLimit,
    ) -> Result<Scanned, StoreError> {
        let mut state = self.state.lock();
        let content = state.readable(&self.directory, self.handle, Instant::now())?;
        Ok(limit.take(content.scan(&self.directory, table, (from, to), direction, limit.rows)?))
    }
}

impl Store for SimulatedStore {
    fn cache(&self) -> &dyn Reader {
        self
    }

    fn data_files(&self) -> BTreeMap<u32, u64> {
        match self.state.lock().readable(&self.directory, self.handle, Instant::now()) {
            Ok(Stored::Tables(content)) => content.data_files(),
            Ok(Stored::Journal(_)) | Err(_) => BTreeMap::new(),
        }
    }

    fn write(
        &self,
        batch: Batch,
        durability: Durability,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        let queued = self.state.lock().queue_write(
            &self.directory,
            self.handle,
            batch,
            durability,
            Instant::now(),
        );
        match queued {
            Ok(done) => {
                let directory = self.directory.clone();
                Waiting { state: self.state.clone(), directory, handle: self.handle, done }
                    .outcome()
                    .boxed()
            }
            Err(error) => futures::future::ready(Err(error)).boxed(),
        }
    }
}

impl Drop for SimulatedStore {
    fn drop(&mut self) {
        self.state.lock().close_store(&self.directory, self.handle);
    }
}

/// A write on its way. It need not be polled for the write to happen.
struct Waiting {
    state: SharedDiskState,
    directory: PathBuf,
    handle: u64,
    done: oneshot::Receiver<Result<(), StoreError>>,
}

impl Waiting {
    async fn outcome(mut self) -> Result<(), StoreError> {
        loop {
            let busy_until =
                self.state.lock().advance(&self.directory, self.handle, Instant::now());
            match (self.done.try_recv(), busy_until) {
                (Ok(result), _) => return result,
                (Err(TryRecvError::Empty), Some(instant)) => {
                    tokio::time::sleep_until(instant).await
                }
                (Err(_), _) => return Err(handle_is_gone(&self.directory)),
            }
        }
    }
}
