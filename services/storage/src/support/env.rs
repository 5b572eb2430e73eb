//! The resources that all parts of a storage share. None of them is replaced while it runs.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::common::DiskSpace;
use plinth_runtime::Runtime;
use plinth_service::{Context, Exit, KnownCoordinators};
use plinth_store::StoreError;
use plinth_types::{StoreId, Tag};
use tokio::sync::{Semaphore, mpsc};

use crate::config::{Config, Limits};
use crate::format::history::summarizer::Summarizer;
use crate::format::large_values::ValueStore;
use crate::shard::prefetch::fetcher::Fetcher;
use crate::support::command::Command;
use crate::support::log_routes::LogRoutes;
use crate::support::meters::{self, Meters};

/// The pause before a write is retried on a full disk.
pub(crate) const FULL_PAUSE: Duration = Duration::from_millis(200);
/// The check of `/readyz` that fails while the disk is full.
const DISK_CHECK: &str = "disk";
/// Threads that read the archive at a time. Few, so that old reads leave the disk to current ones.
const ARCHIVE_THREADS: usize = 4;

pub(crate) struct Env {
    pub(crate) context: Context,
    pub(crate) limits: Limits,
    pub(crate) id: StoreId,
    pub(crate) store: Arc<ValueStore>,
    pub(crate) fetcher: Fetcher,
    pub(crate) summarizer: Summarizer,
    /// The driver's mailbox, for background tasks.
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) meters: Meters,
    pub(crate) log_routes: LogRoutes,
    directory: PathBuf,
    archive_threads: Arc<Semaphore>,
}

impl Env {
    pub(crate) fn new(
        context: Context,
        Config { limits, directory, .. }: Config,
        id: StoreId,
        store: Arc<ValueStore>,
        commands: mpsc::Sender<Command>,
        coordinators: KnownCoordinators,
    ) -> Arc<Env> {
        let fetcher = Fetcher::new(context.runtime().clone(), store.clone(), limits.response_bytes);
        let meters = Meters::new(context.metrics());
        meters::export_engine(&context, &store);
        let archive_threads = Arc::new(Semaphore::new(ARCHIVE_THREADS));
        let log_routes = LogRoutes::start(&context, coordinators);
        let env = Env {
            context,
            limits,
            id,
            store,
            fetcher,
            summarizer: Summarizer::default(),
            commands,
            meters,
            log_routes,
            directory,
            archive_threads,
        };
        Arc::new(env)
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        self.context.runtime()
    }

    /// Returns true if a simulation injects this fault now.
    pub(crate) fn fault(&self, point: &'static str) -> bool {
        self.context.runtime().fault(point)
    }

    /// Reports to a simulation that a rare path was taken.
    pub(crate) fn mark(&self, point: &'static str) {
        self.context.runtime().mark(point);
    }

    /// Runs a blocking read on another thread. The read begins when the future is first polled.
    pub(crate) fn read_disk<T: Send + 'static, F: FnOnce(&ValueStore) -> T + Send + 'static>(
        &self,
        read: F,
    ) -> impl Future<Output = T> + Send + use<T, F> {
        let (runtime, store) = (self.context.runtime().clone(), Arc::clone(&self.store));
        async move { runtime.unblock(move || read(&store)).await }
    }

    /// Runs a blocking read on one of the few threads for the archive.
    pub(crate) fn read_archive<T: Send + 'static, F: FnOnce(&ValueStore) -> T + Send + 'static>(
        &self,
        read: F,
    ) -> impl Future<Output = T> + Send + use<T, F> {
        let (threads, read) = (Arc::clone(&self.archive_threads), self.read_disk(read));
        async move {
            let _permit = threads.acquire().await;
            read.await
        }
    }

    pub(crate) fn disk_space(&self) -> Option<DiskSpace> {
        let space = self.context.runtime().disk_space(&self.directory)?;
        Some(DiskSpace { free_bytes: space.free, total_bytes: space.total })
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.context.readiness().checks.iter().any(|check| check.name == DISK_CHECK && !check.ok)
    }

    pub(crate) fn clear_disk_full(&self) {
        self.context.set_check(DISK_CHECK, Ok(()));
    }

    /// Reports a full disk, after which the caller retries. Any other error stops the storage.
    pub(crate) fn write_failed(&self, tag: Tag, error: &StoreError) -> Result<(), Exit> {
        if !matches!(error, StoreError::Full { .. }) {
            return Err(disk_failed(error));
        }
        // Log only the first failure: the log file may be on the same disk.
        if !self.is_disk_full() {
            tracing::warn!(%tag, %error, "nothing can be made durable; it is tried again");
        }
        self.context.set_check(DISK_CHECK, Err(error.to_string()));
        Ok(())
    }
}

pub(crate) fn disk_failed(error: &StoreError) -> Exit {
    tracing::error!(%error, "the disk fails");
    Exit::failure(format!("the disk fails: {error}"))
}
