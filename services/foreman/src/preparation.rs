//! An operator's permission to found a cluster (invariant 11).
//!
//! An empty directory does not prove that a cluster is new: its volume may not be mounted yet, or all disks may be lost.
//! A node that founded a cluster there would report existing keys as absent, or restore an old backup and serve it as
//! current. A flag cannot tell these cases apart either, because it outlives the disks.
//!
//! The permission is therefore a file in the directory itself. One prepared node is enough for the whole cluster. The node
//! removes the file once it belongs to a cluster, and the file is lost with the disk in any case.
//!
//! An unused permission expires. One that was written before its volume was mounted would otherwise lie below the mount
//! point, and found an empty cluster whenever that volume is missing.

use std::path::Path;
use std::time::Duration;

use plinth_store::{Disk, StoreError};

/// The file with the id of a directory's cluster. A directory that has one needs no permission.
pub(crate) const CLUSTER: &str = "cluster";

/// The file with the permission. It contains the time of its expiry, in milliseconds since 1970.
pub const MARKER: &str = "new-cluster";

/// How long an operator's permission lasts.
pub const LIFETIME: Duration = Duration::from_hours(1);

/// The file in a node's directory with the backup that its new cluster restores. It must be written before [`prepare`] is
/// called, or a waiting node could found an empty cluster in between.
pub const RESTORE: &str = "restore.json";

/// The state of a node's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preparation {
    /// The node may only join an existing cluster.
    Unprepared,
    /// The node has been permitted to found a cluster.
    Prepared {
        /// The end of the permission.
        expires_unix_ms: u64,
        /// True if the directory has [`RESTORE`].
        has_backup: bool,
    },
    /// The directory belongs to a cluster.
    InCluster,
}

impl Preparation {
    /// Reads the state of a directory, which need not exist.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn read(disk: &dyn Disk, directory: &Path) -> Result<Preparation, StoreError> {
        let has = |entries: &[String], name: &str| entries.iter().any(|entry| entry == name);

        let entries = disk.list(directory)?;
        if has(&entries, CLUSTER) {
            return Ok(Preparation::InCluster);
        }
        if !has(&entries, MARKER) {
            return Ok(Preparation::Unprepared);
        }

        // A permission that cannot be read counts as expired.
        let content = disk.read_file(&directory.join(MARKER)).ok().flatten().unwrap_or_default();
        let expires_unix_ms = String::from_utf8_lossy(&content).trim().parse().unwrap_or(0);

        // A listing may see the second of two new files without the first, so the backup needs one that begins now.
        let has_backup = has(&disk.list(directory)?, RESTORE);
        Ok(Preparation::Prepared { expires_unix_ms, has_backup })
    }

    /// Returns true if the node may found a cluster at this time.
    #[must_use]
    pub const fn permits(self, now_unix_ms: u64) -> bool {
        matches!(self, Preparation::Prepared { expires_unix_ms, .. } if now_unix_ms < expires_unix_ms)
    }
}

/// Returns the end of a permission that is given at this time.
#[must_use]
pub const fn expiry(now_unix_ms: u64) -> u64 {
    now_unix_ms + LIFETIME.as_secs() * 1_000
}

/// Permits the node of a directory to found a cluster, durably. The node may already be waiting for that. Returns false,
/// and changes nothing, if the directory belongs to a cluster.
///
/// # Errors
/// The directory cannot be created, read or written.
pub fn prepare(
    disk: &dyn Disk,
    directory: &Path,
    expires_unix_ms: u64,
) -> Result<bool, StoreError> {
    if Preparation::read(disk, directory)? == Preparation::InCluster {
        return Ok(false);
    }
    disk.write_file(&directory.join(MARKER), format!("{expires_unix_ms}\n").as_bytes())?;
    Ok(true)
}

/// Removes the permission from a directory that belongs to a cluster.
pub(crate) fn consume(disk: &dyn Disk, directory: &Path) -> Result<(), StoreError> {
    if disk.list(directory)?.iter().any(|entry| entry == MARKER) {
        disk.remove(&directory.join(MARKER))?;
    }
    Ok(())
}
