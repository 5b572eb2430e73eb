//! The names of directories that were set aside. A name is the only record of such a directory,
//! and of the time since which it has been unused.

use std::path::Path;

use plinth_store::{Disk, StoreError};
use plinth_types::{ServiceName, StoreId};

/// How a removed directory's name begins; the time in milliseconds since 1970 follows.
pub(crate) const REMOVED: &str = "removed-";
/// What stands between a worker's name and that time, where the worker found its store damaged.
const DAMAGED: &str = ".damaged-";

/// Puts a directory out of the way.
pub(crate) fn set_aside(
    disk: &dyn Disk,
    directory: &Path,
    name: ServiceName,
    store: StoreId,
    unix_ms: u64,
) -> Result<(), StoreError> {
    let name = name.to_string();
    if !disk.list(directory)?.contains(&name) {
        // Somebody else has taken it away.
        return Ok(());
    }
    disk.rename(
        &directory.join(&name),
        &directory.join(format!("{REMOVED}{unix_ms}-{name}-{store}")),
    )
}

/// Whether a directory was put out of the way, given the names in the node's.
pub(crate) fn is_set_aside(entries: &[String], name: ServiceName, store: StoreId) -> bool {
    let whose = format!("-{name}-{store}");
    entries.iter().any(|entry| removed_at(entry).is_some() && entry.ends_with(&whose))
}

/// When a directory was set aside, by its name.
pub(crate) fn removed_at(entry: &str) -> Option<u64> {
    entry.strip_prefix(REMOVED)?.split('-').next()?.parse().ok()
}

/// When a worker put a damaged directory aside, by its name.
pub(crate) fn damaged_at(entry: &str) -> Option<u64> {
    let (worker, since) = entry.split_once(DAMAGED)?;
    worker.parse::<ServiceName>().ok().and(since.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_set_aside_is_ever_deleted() {
        let name = format!("{REMOVED}1700000000000-storage-1-00ff");
        assert_eq!(removed_at(&name), Some(1_700_000_000_000));
        for other in ["storage-1", "workers.json", "removed-", "removed-storage-1", "cluster"] {
            assert_eq!((removed_at(other), damaged_at(other)), (None, None), "{other}");
        }
        let name = "storage-1.damaged-1700000000000";
        assert_eq!((removed_at(name), damaged_at(name)), (None, Some(1_700_000_000_000)));
        assert!(name.parse::<ServiceName>().is_err());
        assert!(name.parse::<ServiceName>().is_err());
    }
}
