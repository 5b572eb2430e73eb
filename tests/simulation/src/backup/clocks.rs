//! Makes all wall clocks wrong for a while, and checks that each true time still restores the state of that time.
//!
//! Random seeds also set clocks, but for good, so that no time is the true one for their backups.

use anyhow::{Context as _, ensure};
use plinth_backup::{At, Store, plan};
use plinth_simulation::Simulation;
use plinth_types::Version;

use super::Backup;
use crate::scene::Scene;

/// A restore by time may lack the commits of this many milliseconds before it.
const LAG_MS: u64 = 3_000;

/// Sets every node's wall clock ahead of the true time, or behind it.
pub(crate) fn set_clocks(scene: &Scene, backup: &Backup, world: &Simulation, ahead_ms: i64) {
    scene.gateways.iter().for_each(|(node, _)| world.set_clock(node.as_str(), ahead_ms));
    backup.recorded().has_wrong_clocks = true;
}

/// `reads` has true times, each with the version of a read that began then. `earliest` is the first restorable version.
pub(super) async fn check(
    store: &Store,
    reads: &[(u64, Version)],
    earliest: Version,
) -> anyhow::Result<()> {
    let restorable = &reads[reads.partition_point(|(_, version)| *version < earliest)..];
    ensure!(restorable.len() > 1, "no time is restorable");
    // The first read may have begun just before the earliest point.
    for (unix_ms, newest) in &restorable[1..] {
        let planned = plan(store, None, At::Time(*unix_ms)).await;
        let version =
            planned.with_context(|| format!("at the time of {newest}"))?.restore.point.version;
        let oldest = reads.iter().rfind(|(before_ms, _)| before_ms + LAG_MS <= *unix_ms);
        ensure!(
            version <= *newest && oldest.is_none_or(|(_, oldest)| *oldest <= version),
            "the time of version {newest} restores version {version}"
        );
    }
    Ok(())
}
