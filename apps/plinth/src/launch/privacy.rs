//! Keeps a node's files from the machine's other users. They contain values and the hashes of passwords.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::Context as _;
use rustix::fs::Mode;
use rustix::process::{geteuid, umask};

/// Denies other users access to all that this process and its children create. The group's access stays as the operator
/// has set it, because it may have to read backups; data directories deny that too.
pub(super) fn exclude_other_users() {
    let inherited = umask(Mode::RWXO);
    umask(inherited | Mode::RWXO);
}

/// Closes an existing data directory to all but its owner, which also covers the files of earlier releases in it.
///
/// A directory of another owner, such as the root of a volume in Kubernetes, and a shared one such as `/tmp` stay as they
/// are. Each worker closes its own directory in there.
pub(super) fn close_directory(directory: &Path) -> anyhow::Result<()> {
    let Ok(metadata) = directory.metadata() else { return Ok(()) };
    let mode = Mode::from_raw_mode(metadata.mode());
    let access = Mode::RWXG | Mode::RWXO;
    let is_own = metadata.uid() == geteuid().as_raw() && !mode.contains(Mode::SVTX);
    if !is_own || !mode.intersects(access) {
        return Ok(());
    }

    std::fs::set_permissions(directory, Permissions::from_mode((mode - access).as_raw_mode()))
        .with_context(|| {
            format!(
                "--data-dir {} can't be closed to other users; run `chmod go=` on it",
                directory.display()
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_closed_unless_it_is_shared() {
        for (before, after) in [(0o755, 0o700), (0o2770, 0o2700), (0o1777, 0o1777)] {
            let directory = tempfile::tempdir().unwrap();
            std::fs::set_permissions(&directory, Permissions::from_mode(before)).unwrap();
            close_directory(directory.path()).unwrap();
            assert_eq!(directory.path().metadata().unwrap().mode() & 0o7777, after);
        }
    }
}
