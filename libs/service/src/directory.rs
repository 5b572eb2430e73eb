//! The directory of a durable worker: a lock, a manifest that says whose it is, and the store.
//!
//! At level 1 every worker's rows are in RocksDB, in `store`. At level 2 they are in a journal, in `journal`:
//! those of logs and coordinators, which a later release moves there when it first starts. Storages stay at
//! level 1.

use std::path::{Path, PathBuf};

use plinth_runtime::Runtime;
use plinth_store::{
    Batch, Direction, DirectoryLock, Disk, Durability, OpenedJournal, StoreError, Table,
};
use plinth_types::{ClusterId, ServiceRef, StoreId};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::Exit;

/// The newest level of the directory's layout: the worker's rows are in a journal.
pub const DIRECTORY_LEVEL: u32 = 2;
/// The level at which they are in RocksDB.
const ROCKSDB_LEVEL: u32 = 1;

const MANIFEST: &str = "manifest.json";
const STORE: &str = "store";
const JOURNAL: &str = "journal";
const DAMAGED_JOURNAL: &str = "damaged-journal";
/// Rows that are moved at a time; each may be as large as a batch of commits.
const MOVED_ROWS: usize = 16;

/// Whose directory it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The level of the directory's layout.
    pub format_level: u32,
    /// The cluster that the worker belongs to.
    pub cluster: ClusterId,
    /// The directory's own name, random.
    pub store: StoreId,
    /// Which service keeps it.
    pub service: ServiceRef,
    /// When it was made, in milliseconds since 1970; for people.
    pub created_unix_ms: u64,
}

/// The file: the manifest, and the CRC-32C of its bytes as they stand there.
#[derive(Serialize, Deserialize)]
struct File {
    crc32c: u32,
    manifest: Box<RawValue>,
}

/// Why a directory can't be used.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// The disk refuses.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// There is no directory yet, and no cluster is known that it could belong to.
    #[error("{path} does not exist yet, and cannot be created before the cluster is founded")]
    NoCluster {
        /// The directory.
        path: String,
    },
    /// It belongs to another cluster.
    #[error(
        "{path} belongs to cluster {found}, not to {expected}: give this service another directory"
    )]
    ForeignCluster {
        /// The directory.
        path: String,
        /// The cluster in its manifest.
        found: ClusterId,
        /// The cluster of the service.
        expected: ClusterId,
    },
    /// It belongs to another service.
    #[error(
        "{path} belongs to {found}, not to {expected}: give this service a directory of its own"
    )]
    ForeignService {
        /// The directory.
        path: String,
        /// The service in its manifest.
        found: ServiceRef,
        /// The service that asks.
        expected: ServiceRef,
    },
    /// A newer release made it.
    #[error(
        "{path} has format level {found}, and this release knows levels up to {DIRECTORY_LEVEL}: run a newer release"
    )]
    NewerLevel {
        /// The directory.
        path: String,
        /// Its level.
        found: u32,
    },
    /// The manifest is not what was written.
    #[error(
        "the manifest of {path} is damaged ({detail}): move the directory away, and the worker's data is copied from its replicas"
    )]
    Damaged {
        /// The directory.
        path: String,
        /// What was found.
        detail: String,
    },
    /// The manifest can't be written as JSON.
    #[error("the manifest can't be written")]
    Encode(#[from] serde_json::Error),
}

impl DirectoryError {
    /// How a service ends that can't use its directory: as wrongly started, where the directory is
    /// somebody else's, so that another one must be named.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            DirectoryError::ForeignCluster { .. }
            | DirectoryError::ForeignService { .. }
            | DirectoryError::NewerLevel { .. }
            | DirectoryError::Store(StoreError::Locked { .. }) => Exit::usage(self.to_string()),
            DirectoryError::Store(_)
            | DirectoryError::NoCluster { .. }
            | DirectoryError::Damaged { .. }
            | DirectoryError::Encode(_) => Exit::failure(self.to_string()),
        }
    }
}

#[derive(Deserialize)]
struct Level {
    format_level: u32,
}

impl Manifest {
    /// Reads a directory's manifest without taking the directory.
    ///
    /// # Errors
    /// It can't be read, is damaged, or was written by a newer release.
    pub fn read(disk: &dyn Disk, directory: &Path) -> Result<Option<Manifest>, DirectoryError> {
        let Some(bytes) = disk.read_file(&directory.join(MANIFEST))? else {
            return Ok(None);
        };
        let path = || directory.display().to_string();
        let damaged = |error: serde_json::Error| DirectoryError::Damaged {
            path: path(),
            detail: error.to_string(),
        };
        let file: File = serde_json::from_slice(&bytes).map_err(damaged)?;
        let text = file.manifest.get();
        if crc32c::crc32c(text.as_bytes()) != file.crc32c {
            let detail = "its checksum does not match".to_owned();
            return Err(DirectoryError::Damaged { path: path(), detail });
        }
        let Level { format_level } = serde_json::from_str(text).map_err(damaged)?;
        if format_level > DIRECTORY_LEVEL {
            return Err(DirectoryError::NewerLevel { path: path(), found: format_level });
        }
        serde_json::from_str(text).map(Some).map_err(damaged)
    }

    fn write(&self, disk: &dyn Disk, directory: &Path) -> Result<(), DirectoryError> {
        let manifest = serde_json::value::to_raw_value(self)?;
        let crc32c = crc32c::crc32c(manifest.get().as_bytes());
        let mut bytes = serde_json::to_vec(&File { crc32c, manifest })?;
        bytes.push(b'\n');
        disk.write_file(&directory.join(MANIFEST), &bytes)?;
        Ok(())
    }
}

/// A durable worker's directory, held by this process until it is dropped.
pub struct WorkerDirectory {
    manifest: Manifest,
    path: PathBuf,
    _lock: Box<dyn DirectoryLock>,
}

impl std::fmt::Debug for WorkerDirectory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WorkerDirectory")
            .field("path", &self.path)
            .field("manifest", &self.manifest)
            .finish_non_exhaustive()
    }
}

impl WorkerDirectory {
    /// Takes a worker's directory, making it where it is missing and the cluster is known.
    ///
    /// # Errors
    /// Another process holds it, it belongs to another cluster or service, it is damaged, or it
    /// would have to be made while no cluster is known.
    pub fn open_or_create(
        disk: &dyn Disk,
        path: impl Into<PathBuf>,
        cluster: Option<ClusterId>,
        service: &ServiceRef,
        runtime: &Runtime,
    ) -> Result<WorkerDirectory, DirectoryError> {
        let path = path.into();
        let text = || path.display().to_string();
        // Nothing is made, not even the lock, before there is a cluster.
        if cluster.is_none() && Manifest::read(disk, &path)?.is_none() {
            return Err(DirectoryError::NoCluster { path: text() });
        }
        let lock = disk.lock(&path)?;
        let manifest = match (Manifest::read(disk, &path)?, cluster) {
            (Some(manifest), _) => manifest,
            // A store without a manifest was never made by this code: the manifest comes first.
            (None, _)
                if !disk.list(&path.join(STORE))?.is_empty()
                    || !disk.list(&path.join(JOURNAL))?.is_empty() =>
            {
                let detail = format!("the store exists, but {MANIFEST} is missing");
                return Err(DirectoryError::Damaged { path: text(), detail });
            }
            (None, None) => return Err(DirectoryError::NoCluster { path: text() }),
            (None, Some(cluster)) => {
                let manifest = Manifest {
                    format_level: ROCKSDB_LEVEL,
                    cluster,
                    store: StoreId(runtime.random_u128()),
                    service: service.clone(),
                    created_unix_ms: runtime.unix_ms(),
                };
                manifest.write(disk, &path)?;
                manifest
            }
        };
        if let Some(expected) = cluster
            && manifest.cluster != expected
        {
            let found = manifest.cluster;
            return Err(DirectoryError::ForeignCluster { path: text(), found, expected });
        }
        if manifest.service != *service {
            let (found, expected) = (manifest.service, service.clone());
            return Err(DirectoryError::ForeignService { path: text(), found, expected });
        }
        Ok(WorkerDirectory { manifest, path, _lock: lock })
    }

    /// Whose it is.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The directory itself.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Where a store in RocksDB is.
    #[must_use]
    pub fn store_path(&self) -> PathBuf {
        self.path.join(STORE)
    }

    /// Opens the worker's journal. What an earlier release has left in RocksDB is moved there first; a process
    /// that dies meanwhile begins again.
    ///
    /// # Errors
    /// A store is damaged, or the disk refuses.
    pub async fn open_journal(
        &mut self,
        disk: &dyn Disk,
        tables: &[Table],
    ) -> Result<OpenedJournal, DirectoryError> {
        let (journal, earlier) = (self.path.join(JOURNAL), self.store_path());
        if self.manifest.format_level < DIRECTORY_LEVEL {
            // Before the manifest names it, a journal is what was left half done.
            disk.remove(&journal)?;
            if !disk.list(&earlier)?.is_empty() {
                move_rows(disk, &earlier, &journal, tables).await?;
            }
            let manifest = Manifest { format_level: DIRECTORY_LEVEL, ..self.manifest.clone() };
            manifest.write(disk, &self.path)?;
            self.manifest = manifest;
        }
        if !disk.list(&earlier)?.is_empty() {
            disk.remove(&earlier)?;
        }
        Ok(disk.open_journal(&journal, tables).await?)
    }
}

impl WorkerDirectory {
    /// Puts a damaged journal beside, or what an earlier release has left in its place, so that the next one begins
    /// empty. What is left of it stays there for inspection until another one is put beside.
    ///
    /// # Errors
    /// The disk refuses.
    pub fn set_journal_aside(&self, disk: &dyn Disk) -> Result<PathBuf, DirectoryError> {
        let aside = self.path.join(DAMAGED_JOURNAL);
        disk.remove(&aside)?;
        let damaged = match self.manifest.format_level < DIRECTORY_LEVEL {
            true => self.store_path(),
            false => self.path.join(JOURNAL),
        };
        disk.rename(&damaged, &aside)?;
        Ok(aside)
    }
}

/// Copies all rows, and leaves the copy durable and closed.
async fn move_rows(
    disk: &dyn Disk,
    from: &Path,
    to: &Path,
    tables: &[Table],
) -> Result<(), StoreError> {
    tracing::info!(from = %from.display(), "the store is moved to a journal, as this release keeps it");
    let from = disk.open(from, tables).await?;
    let to = disk.open_journal(to, tables).await?.store;
    for table in tables {
        let mut next = Vec::new();
        loop {
            let rows = from.scan(table, &next, None, Direction::Forward, MOVED_ROWS)?;
            let Some((last, _)) = rows.last() else { break };
            next = [last, &[0][..]].concat();
            let mut batch = Batch::new();
            for (key, value) in rows {
                batch.put(table, key, value);
            }
            to.write(batch, Durability::Buffered).await?;
        }
    }
    to.write(Batch::new(), Durability::Synced).await
}
