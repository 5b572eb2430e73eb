//! Keeps the node's *ballast*: a file that is given up when the disk is full.
//!
//! Freeing space takes space. A deletion is written to the logs and the storages, and a value file
//! is removed only after its live values have been copied. The disk's reserve is meant for that,
//! but binds only Plinth: another program can take the last byte. The ballast is out of its reach.
//!
//! | free space | the ballast |
//! |---|---|
//! | below the *working space*, and no longer falling | shrinks until that much is free |
//! | above twice the reserve | grows, to the working space or half of the node's data |
//!
//! The working space is less than the reserve, so the freed bytes admit no new data, unless several
//! nodes free them on one disk. Growth ends far above the reserve, so it stops no commit.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use plinth_api::common::DiskSpace;
use plinth_runtime::Runtime;
use plinth_service::Context;
use plinth_store::Disk;
use tokio::time::sleep;

const PERIOD: Duration = Duration::from_secs(1);
/// Growth needs the size of the whole directory, so only one check in this many considers it.
const CHECKS_PER_GROWTH: u64 = 5;
/// Bounds one growth, because the nodes that share a disk all count on the same free bytes.
const GROWTH_BYTES: u64 = 32 << 20;
/// If the free space falls by more than this in a period, its consumer would take the ballast too.
const FALLING_BYTES: u64 = 1 << 20;

/// Returns the free bytes with which any deletion takes effect. They cover a value file of 32 MiB,
/// and the space that a storage leaves to the logs while it rewrites one: from 11 to 64 MiB.
fn working_bytes(disk: DiskSpace) -> u64 {
    (disk.reserve() / 4 * 3).min(128 << 20)
}

/// Returns the size to which a ballast of `held` bytes must shrink, or `held`.
fn shrunk(held: u64, disk: DiskSpace, previous_free: u64) -> u64 {
    if previous_free > disk.free_bytes.saturating_add(FALLING_BYTES) {
        return held;
    }
    held.saturating_sub(working_bytes(disk).saturating_sub(disk.free_bytes))
}

/// Returns the size to which a ballast of `held` bytes may grow, or `held`.
///
/// Writes resume only above the reserve. A node with much less data cannot get there by deletions,
/// and needs its ballast only to start.
fn grown(held: u64, disk: DiskSpace, data_bytes: u64) -> u64 {
    let wanted = working_bytes(disk).min(data_bytes / 2);
    let spare = disk.free_bytes.saturating_sub(2 * disk.reserve());
    held + wanted.saturating_sub(held).min(spare).min(GROWTH_BYTES)
}

#[derive(Clone)]
struct Ballast {
    runtime: Runtime,
    disk: Arc<dyn Disk>,
    directory: PathBuf,
}

impl Ballast {
    /// Resizes the ballast, and returns the free bytes from before that, if they are known.
    async fn check(&self, previous_free: u64, may_grow: bool) -> Option<u64> {
        let Ballast { runtime, disk, directory } = self.clone();
        let work = move || resize(&runtime, &*disk, &directory, previous_free, may_grow);
        self.runtime.unblock(work).await
    }
}

fn resize(
    runtime: &Runtime,
    disk: &dyn Disk,
    directory: &Path,
    previous_free: u64,
    may_grow: bool,
) -> Option<u64> {
    let space = runtime.disk_space(directory)?;
    let space = DiskSpace { free_bytes: space.free, total_bytes: space.total };
    let held = disk.ballast(directory);

    let mut bytes = shrunk(held, space, previous_free);
    if may_grow && bytes == held && held < working_bytes(space) {
        bytes = grown(held, space, disk.size(directory).saturating_sub(held));
    }

    if bytes != held {
        match disk.set_ballast(directory, bytes) {
            Ok(()) if bytes < held => {
                tracing::warn!(freed_bytes = held - bytes, "the disk is full; freed ballast");
            }
            Ok(()) => {}
            // A quota does not show in the free space. The next check tries again.
            Err(error) => tracing::debug!(%error, "cannot resize the ballast"),
        }
    }
    Some(space.free_bytes)
}

/// Frees the ballast in a node's directory if the disk is full. A launcher calls this before its
/// first write. It needs no lock, because every size of the ballast is valid.
pub fn free_for_start(runtime: &Runtime, disk: &dyn Disk, directory: &Path) {
    resize(runtime, disk, directory, 0, false);
}

/// Frees the space that a start needs, and then keeps the ballast until the foreman stops.
/// The caller must have locked `directory`.
pub(crate) async fn start(context: &Context, disk: Arc<dyn Disk>, directory: PathBuf) {
    let ballast = Ballast { runtime: context.runtime().clone(), disk, directory };
    let Some(mut free) = ballast.check(0, false).await else { return };

    drop(context.scope().spawn("keeping the ballast", async move {
        for count in 1..=u64::MAX {
            sleep(ballast.runtime.until_tick(PERIOD)).await;
            let may_grow = count.is_multiple_of(CHECKS_PER_GROWTH);
            free = ballast.check(free, may_grow).await.unwrap_or(free);
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a disk with a reserve of 64 MiB, and a working space of 48.
    fn disk(free_mib: u64) -> DiskSpace {
        DiskSpace { free_bytes: free_mib << 20, total_bytes: 400 << 20 }
    }

    #[test]
    fn the_ballast_frees_the_working_space_once_the_disk_has_stopped_filling() {
        for (previous, free, expected) in [(0, 0, 0), (30, 0, 48), (24, 24, 24), (50, 50, 48)] {
            let bytes = shrunk(48 << 20, disk(free), previous << 20);
            assert_eq!(bytes >> 20, expected, "from {previous} to {free} MiB");
        }
    }

    #[test]
    fn the_ballast_grows_with_the_data_and_stays_clear_of_the_reserve() {
        for (held, free, data, expected) in [
            (0, 300, 20, 10),
            (0, 200, 150, 32),
            (32, 200, 150, 48),
            (0, 130, 150, 2),
            (0, 100, 150, 0),
            (48, 300, 2, 48),
        ] {
            let bytes = grown(held << 20, disk(free), data << 20);
            assert_eq!(bytes >> 20, expected, "{held} MiB held, {free} free, {data} of data");
        }
    }
}
