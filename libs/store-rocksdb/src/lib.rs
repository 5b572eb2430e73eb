//! The real disk: files of the operating system, with RocksDB or a journal for stores.
//!
//! The only crate that depends on RocksDB. What it promises is in [`plinth_store`], whose suite its
//! tests run.
//!
//! After a power cut a store opens with everything that was synced; what was not may be gone. One that has
//! lost something synced is refused as damaged, once: the next open takes what is left, which is
//! all of it as it was at an earlier moment. One that can't tell even that is refused each time.
//!
//! Damage to a table file, a blob file or a data file fails the reads that meet it. Other reads and all writes continue.

mod blobs;
mod compaction;
mod damage;
mod data_files;
mod deleted_ranges;
mod deleted_runs;
mod engine;
mod ffi;
mod files;
mod ingestion;
mod log_file;
mod manifest_mark;
mod mark;
mod memory;
mod options;
mod range_cache;
mod reader;
mod row_buffer;
mod store;
mod warm_up;
mod writer;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use plinth_journal::{Options, SystemFiles};
use plinth_store::{DirectoryLock, Disk, JournalStore, OpenedJournal, Store, StoreError, Table};

pub use options::RocksOptions;

use options::Tuning;
use store::RocksStore;

/// The version of the linked RocksDB, such as `11.8.1`.
pub const ROCKSDB_VERSION: &str = env!("PLINTH_ROCKSDB_VERSION");

/// The process that has a directory's journal open holds this lock file.
const JOURNAL_LOCK: &str = "LOCK";

/// The file system of this machine. A clone shares the caches.
#[derive(Clone)]
pub struct RocksDisk {
    tuning: Arc<Tuning>,
    /// One small file is replaced at a time, so that each has one fixed temporary name and a crash
    /// leaves no litter that grows.
    replacing: Arc<Mutex<()>>,
    /// Stores that were refused for what they have lost.
    refused: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl RocksDisk {
    /// A disk whose stores share these limits.
    #[must_use]
    pub fn new(options: RocksOptions) -> Self {
        let (replacing, refused) = Default::default();
        RocksDisk { tuning: Arc::new(Tuning::new(options)), replacing, refused }
    }
}

impl Default for RocksDisk {
    fn default() -> Self {
        RocksDisk::new(RocksOptions::default())
    }
}

impl Disk for RocksDisk {
    fn read_file(&self, path: &Path) -> Result<Option<Bytes>, StoreError> {
        files::read(path)
    }

    fn write_file(&self, path: &Path, bytes: &[u8]) -> Result<(), StoreError> {
        // The guard holds no data, so there is nothing that a panic could have left half done.
        let _one_at_a_time = self.replacing.lock();
        files::replace(path, bytes)
    }

    fn list(&self, directory: &Path) -> Result<Vec<String>, StoreError> {
        files::list(directory)
    }

    fn size(&self, directory: &Path) -> u64 {
        files::size(directory)
    }

    fn ballast(&self, directory: &Path) -> u64 {
        files::ballast(directory)
    }

    fn set_ballast(&self, directory: &Path, bytes: u64) -> Result<(), StoreError> {
        files::set_ballast(directory, bytes)
    }

    fn create_directory(&self, directory: &Path) -> Result<(), StoreError> {
        files::create_directory(directory)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), StoreError> {
        files::rename(from, to)
    }

    fn remove(&self, path: &Path) -> Result<(), StoreError> {
        files::remove(path)
    }

    fn lock(&self, directory: &Path) -> Result<Box<dyn DirectoryLock>, StoreError> {
        files::lock(directory)
    }

    fn open(
        &self,
        directory: &Path,
        tables: &[Table],
    ) -> BoxFuture<'static, Result<Arc<dyn Store>, StoreError>> {
        let (tuning, refused) = (Arc::clone(&self.tuning), Arc::clone(&self.refused));
        blocking(directory, tables, move |directory, tables| {
            let (store, lost) = RocksStore::open(&tuning, directory, tables)?;
            let mut refused = refused.lock();
            match lost {
                Some(detail) if refused.insert(directory.to_path_buf()) => {
                    Err(StoreError::Corrupt { path: directory.display().to_string(), detail })
                }
                _ => Ok(Arc::new(store) as Arc<dyn Store>),
            }
        })
    }

    fn open_journal(
        &self,
        directory: &Path,
        tables: &[Table],
    ) -> BoxFuture<'static, Result<OpenedJournal, StoreError>> {
        let segment_size = self.tuning.segment_size();
        let options = Options { segment_size, id: random_id(), drops_damage: false };
        blocking(directory, tables, move |directory, tables| {
            let lock = files::lock_by(directory, JOURNAL_LOCK)?;
            let segments = Arc::new(SystemFiles::new(directory));
            let name = directory.display().to_string();
            let (store, is_torn) = JournalStore::open(&name, segments, options, tables, lock)?;
            Ok(OpenedJournal { store: Arc::new(store), is_torn })
        })
    }
}

/// Opens a store where it holds nobody up.
fn blocking<T: Send + 'static>(
    directory: &Path,
    tables: &[Table],
    open: impl FnOnce(&Path, &[Table]) -> Result<T, StoreError> + Send + 'static,
) -> BoxFuture<'static, Result<T, StoreError>> {
    let (directory, tables) = (directory.to_path_buf(), tables.to_vec());
    let path = directory.display().to_string();
    async move {
        let opened = tokio::task::spawn_blocking(move || open(&directory, &tables)).await;
        opened.unwrap_or_else(|error| {
            Err(StoreError::Io { path, detail: format!("opening it ended: {error}") })
        })
    }
    .boxed()
}

/// What tells the segments of one journal from another's. It decides nothing else.
fn random_id() -> u64 {
    use std::hash::{BuildHasher as _, RandomState};
    RandomState::new().hash_one(())
}
