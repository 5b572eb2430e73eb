//! The files of discovery in the node's directory.
//!
//! | path | contents |
//! |---|---|
//! | `join/cluster.json` | the cluster file, which is written once |
//! | `join/hosts.json` | each node's last known host, which all of this node's services read |
//! | `join/node` | the name under which the node joined |
//! | `join/former-hosts.json` | the hosts at which this directory's original may still run, if it is a copy |
//! | `join/second-founding` | the reason why this node's cluster must not run |
//! | `join/spare` | space for replacing the lists of hosts on a full disk |

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use plinth_store::{DirectoryLock, Disk, StoreError};
use plinth_types::{ClusterId, NodeId};
use serde::Serialize;

use super::greeting::{ClusterDocument, Greeting};
use crate::coordinators::Heard;
use crate::directory::{self, COORDINATORS, DirectoryError};
use crate::preparation::{CLUSTER, Preparation};

const HOSTS: &str = "join/hosts.json";
const FORMER_HOSTS: &str = "join/former-hosts.json";
const SECOND_FOUNDING: &str = "join/second-founding";
const SPARE: &str = "join/spare";
const SPARE_BYTES: usize = 16 << 10;

pub(super) type Hosts = BTreeMap<NodeId, String>;

/// Returns where a node with `--join` keeps its cluster file.
#[must_use]
pub fn cluster_file_path(directory: &Path) -> PathBuf {
    directory.join("join/cluster.json")
}

/// Returns where a node with `--join` keeps its name.
#[must_use]
pub fn node_name_path(directory: &Path) -> PathBuf {
    directory.join("join/node")
}

/// Returns `None` if the file is missing or unreadable.
pub(super) fn read_hosts(disk: &dyn Disk, directory: &Path) -> Option<Hosts> {
    serde_json::from_slice(&disk.read_file(&directory.join(HOSTS)).ok()??).ok()
}

/// The only writer of the `join` directory.
pub(super) struct JoinFiles {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    node: NodeId,
    cluster_file: Option<ClusterDocument>,
    hosts: Hosts,
    former_hosts: BTreeSet<String>,
    _lock: Box<dyn DirectoryLock>,
}

impl JoinFiles {
    pub(super) async fn open(
        disk: Arc<dyn Disk>,
        directory: PathBuf,
        node: NodeId,
        lock_patience: Duration,
    ) -> Result<JoinFiles, DirectoryError> {
        let entries = disk.list(&directory)?;
        let has = |name: &str| entries.iter().any(|entry| entry == name);
        if has(CLUSTER) && !has("join") {
            return Err(DirectoryError::NeedsClusterFile { path: directory });
        }
        let lock = directory::lock(&*disk, &directory.join("join"), lock_patience).await?;

        if let Some(stored) = disk.read_file(&node_name_path(&directory))? {
            let found = String::from_utf8_lossy(&stored).trim().to_owned();
            if found != node.as_str() {
                return Err(DirectoryError::ForeignNode { path: directory, found });
            }
        }

        let marker = directory.join(SECOND_FOUNDING);
        if let Some(reason) = disk.read_file(&marker)? {
            let reason = String::from_utf8_lossy(&reason).into_owned();
            return Err(DirectoryError::SecondFounding { reason, marker });
        }

        // A damaged cluster file must not make the node look empty. The hosts can be learned again.
        let path = cluster_file_path(&directory);
        let cluster_file = disk.read_file(&path)?.map(|bytes| serde_json::from_slice(&bytes));
        let cluster_file = cluster_file
            .transpose()
            .map_err(|error| DirectoryError::Damaged { path, detail: error.to_string() })?;
        let hosts = read_hosts(&*disk, &directory).unwrap_or_default();
        let former_hosts = disk.read_file(&directory.join(FORMER_HOSTS))?;
        let former_hosts =
            former_hosts.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        Ok(JoinFiles { disk, directory, node, cluster_file, hosts, former_hosts, _lock: lock })
    }

    pub(super) const fn cluster_file(&self) -> Option<&ClusterDocument> {
        self.cluster_file.as_ref()
    }

    pub(super) const fn hosts(&self) -> &Hosts {
        &self.hosts
    }

    pub(super) const fn former_hosts(&self) -> &BTreeSet<String> {
        &self.former_hosts
    }

    /// Adds or removes a host at which another process may run with this node's identity.
    pub(super) fn set_former(&mut self, host: &str, is_former: bool) -> Result<(), DirectoryError> {
        let has_changed = if is_former {
            self.former_hosts.insert(host.to_owned())
        } else {
            self.former_hosts.remove(host)
        };
        if has_changed { self.write_hosts(FORMER_HOSTS, &self.former_hosts) } else { Ok(()) }
    }

    /// Returns true if this node has founded its cluster alone, and knows no other node.
    pub(super) fn is_alone(&self) -> bool {
        let initial = self.cluster_file.iter().flat_map(|file| &file.initial_nodes);
        initial.chain(self.hosts.keys()).all(|node| *node == self.node)
    }

    /// Keeps the node from starting again, when the witnesses may be out of reach. Returns the error with which it stops.
    pub(super) fn mark_second_founding(&self, reason: String) -> DirectoryError {
        let marker = self.directory.join(SECOND_FOUNDING);
        if let Err(error) = self.disk.write_file(&marker, reason.as_bytes()) {
            tracing::error!(%error, "cannot write {}", marker.display());
        }
        DirectoryError::SecondFounding { reason, marker }
    }

    /// Reads the cluster to which the directory is bound, and the coordinators. The foreman updates both.
    pub(super) fn membership(&self) -> Result<(Option<ClusterId>, Heard), DirectoryError> {
        let cluster = directory::read_cluster(&*self.disk, &self.directory.join(CLUSTER))?;
        let heard = self.disk.read_file(&self.directory.join(COORDINATORS))?;
        Ok((
            cluster,
            heard.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default(),
        ))
    }

    pub(super) fn preparation(&self) -> Result<Preparation, DirectoryError> {
        Ok(Preparation::read(&*self.disk, &self.directory)?)
    }

    /// Records a node's host. Any other node that had this host has left it.
    pub(super) fn set_host(&mut self, node: &NodeId, host: &str) -> Result<(), DirectoryError> {
        if self.hosts.get(node).is_some_and(|known| known == host) {
            return Ok(());
        }

        let mut hosts = self.hosts.clone();
        hosts.retain(|_, known| known != host);
        hosts.insert(node.clone(), host.to_owned());
        self.write_hosts(HOSTS, &hosts)?;
        self.hosts = hosts;
        tracing::info!(%node, host, "recorded a node's address");
        Ok(())
    }

    /// Writes the hosts even to a full disk, because freeing space needs a node that reaches the coordinators.
    fn write_hosts(&self, name: &str, hosts: &impl Serialize) -> Result<(), DirectoryError> {
        let (path, spare) = (self.directory.join(name), self.directory.join(SPARE));
        let mut written = self.write(path.clone(), hosts);
        if matches!(written, Err(DirectoryError::Disk(StoreError::Full { .. })))
            && self.disk.remove(&spare).is_ok()
        {
            written = self.write(path, hosts);
        }

        if matches!(self.disk.read_file(&spare), Ok(None)) {
            // If this fails, the next change of an address tries again.
            let _ = self.disk.write_file(&spare, &vec![1; SPARE_BYTES]);
        }
        written
    }

    /// Takes a peer's cluster file.
    pub(super) fn adopt(&mut self, peer: &Greeting) -> Result<(), DirectoryError> {
        // Invariant 11: bind the directory first, which vetoes a cold start. Otherwise emptied initial nodes would start
        // from defaults under the old id, while the data is on nodes that joined later.
        if let Some(cluster) = peer.member_of {
            directory::write_cluster(&*self.disk, &self.directory, cluster)?;
            self.write(self.directory.join(COORDINATORS), &peer.coordinators)?;
        }
        peer.cluster_file.clone().map_or(Ok(()), |file| self.set_cluster_file(file))
    }

    pub(super) fn set_cluster_file(&mut self, file: ClusterDocument) -> Result<(), DirectoryError> {
        assert!(self.cluster_file.is_none(), "invariant 11: a node never changes its cluster");

        self.disk.write_file(&node_name_path(&self.directory), self.node.as_str().as_bytes())?;
        self.write(cluster_file_path(&self.directory), &file)?;
        self.cluster_file = Some(file);
        Ok(())
    }

    fn write(&self, path: PathBuf, value: &impl Serialize) -> Result<(), DirectoryError> {
        match serde_json::to_vec_pretty(value) {
            Ok(bytes) => Ok(self.disk.write_file(&path, &bytes)?),
            Err(error) => Err(DirectoryError::Damaged { path, detail: error.to_string() }),
        }
    }
}
