//! The node's directory: held by one foreman, bound to one cluster, with the records of the workers
//! that the foreman knows.
//!
//! | path | what |
//! |---|---|
//! | `cluster` | the cluster's id, once it is founded; written before any durable worker is made |
//! | `new-cluster` | the [permission](crate::preparation) to found a cluster, until the node belongs to one |
//! | `workers.json` | the workers that outlive the foreman |
//! | `coordinators.json` | where the coordinators answer, as it was heard last |
//! | `join/` | the files of [discovery](crate::discovery) |
//! | `<worker>/` | a durable worker's own directory |
//! | `<worker>.log` | a worker's output |

use std::path::{Path, PathBuf};
use std::time::Duration;

use plinth_service::Manifest;
use plinth_store::{DirectoryLock, Disk, StoreError};
use plinth_types::{ClusterId, NodeId, ServiceName, StoreId};
use tokio::time::{Instant, sleep};

use crate::coordinators::Heard;
use crate::preparation::{self, CLUSTER};
use crate::workers::WorkerRecord;

pub(crate) const COORDINATORS: &str = "coordinators.json";
pub(crate) const RECORDS: &str = "workers.json";

/// How often a directory that another process still has is tried again.
const TRY_AGAIN: Duration = Duration::from_millis(20);

/// Why a directory can't be used.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Another process has it.
    #[error("{path} is in use by another foreman; stop that one first, or name another --data-dir")]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// It belongs to another cluster.
    #[error(
        "{path} belongs to cluster {found}, and not to {expected}; name the cluster file of {found}, or another --data-dir"
    )]
    ForeignCluster {
        /// The directory.
        path: PathBuf,
        /// Whose it is.
        found: ClusterId,
        /// Whose it should be.
        expected: ClusterId,
    },
    /// It belongs to a node with another name.
    #[error("{path} belongs to node {found}; pass --node {found}, or another --data-dir")]
    ForeignNode {
        /// The directory.
        path: PathBuf,
        /// The stored name.
        found: String,
    },
    /// It was not created with `--join`.
    #[error(
        "{path} belongs to a cluster with a cluster file; pass --cluster-file instead of --join"
    )]
    NeedsClusterFile {
        /// The directory.
        path: PathBuf,
    },
    /// It holds a cluster that was founded by mistake.
    #[error(
        "{reason}. To rejoin, move the data directory away and start this node again; the writes that it has accepted alone are only in that directory. To keep the second cluster instead, empty the other nodes' directories and delete {marker}"
    )]
    SecondFounding {
        /// The evidence.
        reason: String,
        /// The file that keeps the node from starting.
        marker: PathBuf,
    },
    /// A file in it can't be understood.
    #[error(
        "{path} is damaged ({detail}); restore it from a copy, or move the directory away if it holds nothing you need"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        detail: String,
    },
    /// It can't be read or written.
    #[error("the node's directory can't be used; check that it is writable and has space")]
    Disk(#[from] StoreError),
}

impl DirectoryError {
    /// Whether the operator named a directory that can't serve, rather than that a good one failed.
    #[must_use]
    pub fn is_usage(&self) -> bool {
        matches!(
            self,
            DirectoryError::InUse { .. }
                | DirectoryError::ForeignCluster { .. }
                | DirectoryError::ForeignNode { .. }
                | DirectoryError::NeedsClusterFile { .. }
                | DirectoryError::SecondFounding { .. }
        )
    }
}

pub(crate) struct NodeDirectory {
    path: PathBuf,
    expected: Option<ClusterId>,
    cluster: Option<ClusterId>,
    _lock: Box<dyn DirectoryLock>,
}

impl NodeDirectory {
    /// Takes the directory for this process, waiting up to `patience` for another one to let go.
    pub(crate) async fn open(
        disk: &dyn Disk,
        path: &Path,
        expected: Option<ClusterId>,
        patience: Duration,
    ) -> Result<NodeDirectory, DirectoryError> {
        let lock = lock(disk, path, patience).await?;
        let cluster = read_cluster(disk, &path.join(CLUSTER))?;
        if let (Some(found), Some(expected)) = (cluster, expected)
            && found != expected
        {
            return Err(DirectoryError::ForeignCluster { path: path.to_owned(), found, expected });
        }
        if cluster.is_some() {
            // The previous foreman may have died just after it bound the directory.
            preparation::consume(disk, path)?;
        }
        Ok(NodeDirectory { path: path.to_owned(), expected, cluster, _lock: lock })
    }

    /// The cluster that the directory is bound to.
    pub(crate) const fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Binds the directory to a cluster, durably; whether it was not before. An order of another
    /// cluster than the one it is for is not followed.
    pub(crate) fn bind_to(
        &mut self,
        disk: &dyn Disk,
        cluster: ClusterId,
    ) -> Result<bool, DirectoryError> {
        if let Some(own) = self.cluster.or(self.expected)
            && own != cluster
        {
            tracing::error!(%own, %cluster, "a coordinator of another cluster answers; check the coordinators' addresses in the cluster file");
            return Ok(false);
        }
        if self.cluster.is_some() {
            return Ok(false);
        }
        write_cluster(disk, &self.path, cluster)?;
        self.cluster = Some(cluster);
        Ok(true)
    }

    /// The records of the foreman before.
    pub(crate) fn records(&self, disk: &dyn Disk) -> Result<Vec<WorkerRecord>, DirectoryError> {
        let path = self.path.join(RECORDS);
        match disk.read_file(&path)? {
            None => Ok(Vec::new()),
            Some(bytes) => serde_json::from_slice(&bytes)
                .map_err(|error| DirectoryError::Damaged { path, detail: error.to_string() }),
        }
    }

    /// The durable workers that have a directory. Where the manifest is damaged there is no store:
    /// the worker itself says so when it is started, and the others go on.
    ///
    /// # Errors
    /// All workers belong to a node other than `node`. None of them would start.
    pub(crate) fn durable_workers(
        &self,
        disk: &dyn Disk,
        node: &NodeId,
    ) -> Result<Vec<(ServiceName, Option<StoreId>)>, DirectoryError> {
        let (mut found, mut owners) = (Vec::new(), Vec::new());
        for entry in disk.list(&self.path)? {
            let Ok(name) = entry.parse::<ServiceName>() else { continue };
            if !name.kind.is_durable() {
                continue;
            }
            match Manifest::read(disk, &self.path.join(entry)) {
                Ok(None) => {}
                Ok(Some(manifest)) => {
                    found.push((name, Some(manifest.store)));
                    owners.push(manifest.service.node);
                }
                Err(error) => {
                    tracing::error!(worker = %name, %error, "a worker's manifest can't be used");
                    found.push((name, None));
                }
            }
        }

        if let Some(owner) = owners.first().filter(|_| !owners.contains(node)) {
            let (path, found) = (self.path.clone(), owner.to_string());
            return Err(DirectoryError::ForeignNode { path, found });
        }
        Ok(found)
    }

    /// The coordinators that were heard of last. They are only where to begin: a file that can't be
    /// understood is none.
    pub(crate) fn coordinators(&self, disk: &dyn Disk) -> Result<Heard, DirectoryError> {
        let path = self.coordinators_path();
        let Some(bytes) = disk.read_file(&path)? else { return Ok(Heard::default()) };
        Ok(serde_json::from_slice(&bytes).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "the coordinators that were heard of last can't be read");
            Heard::default()
        }))
    }

    /// Keeps the coordinators that were heard of.
    pub(crate) fn keep_coordinators(
        &self,
        disk: &dyn Disk,
        heard: &Heard,
    ) -> Result<(), DirectoryError> {
        let path = self.coordinators_path();
        let bytes = serde_json::to_vec_pretty(heard).map_err(|error| DirectoryError::Damaged {
            path: path.clone(),
            detail: error.to_string(),
        })?;
        disk.write_file(&path, &bytes)?;
        Ok(())
    }

    fn coordinators_path(&self) -> PathBuf {
        self.path.join(COORDINATORS)
    }
}

/// Creates and locks a directory, waiting up to `patience` for another process to release it.
pub(crate) async fn lock(
    disk: &dyn Disk,
    path: &Path,
    patience: Duration,
) -> Result<Box<dyn DirectoryLock>, DirectoryError> {
    disk.create_directory(path)?;
    let deadline = Instant::now() + patience;
    loop {
        match disk.lock(path) {
            Ok(lock) => return Ok(lock),
            Err(StoreError::Locked { .. }) if Instant::now() < deadline => {
                sleep(TRY_AGAIN).await;
            }
            Err(StoreError::Locked { .. }) => {
                return Err(DirectoryError::InUse { path: path.to_owned() });
            }
            Err(error) => return Err(error.into()),
        }
    }
}

pub(crate) fn write_cluster(
    disk: &dyn Disk,
    directory: &Path,
    cluster: ClusterId,
) -> Result<(), StoreError> {
    disk.write_file(&directory.join(CLUSTER), format!("{cluster}\n").as_bytes())?;
    preparation::consume(disk, directory)
}

pub(crate) fn read_cluster(
    disk: &dyn Disk,
    path: &Path,
) -> Result<Option<ClusterId>, DirectoryError> {
    let Some(bytes) = disk.read_file(path)? else { return Ok(None) };
    let text = String::from_utf8_lossy(&bytes);
    let id = text.trim().parse::<ClusterId>().map_err(|error| DirectoryError::Damaged {
        path: path.to_owned(),
        detail: error.to_string(),
    })?;
    Ok(Some(id))
}
