//! The first recovery on data below [`SERVED_LEVEL`], which raises the cluster to that level.
//!
//! The level is recorded with the new layout, so an interrupted recovery leaves either the old configuration or the new one.
//! Log entries state their own format, and storages convert their rows before they serve, so
//! nothing else needs to wait.

use plinth_api::diagnosis::Blocker;
use plinth_system_config::{FORMAT_LEVEL, SERVED_LEVEL};
use tokio::time::sleep;

use super::locking::Locked;
use crate::config::RETRY;
use crate::epoch::context::EpochContext;

/// Waits until this recovery may migrate the configuration, and logs what that will change. The
/// warnings precede the migration, so a kill can repeat them but not lose them.
pub(super) async fn prepare(ctx: &EpochContext, locked: &Locked) {
    let Some(previous) = &locked.recorded else { return };

    let level = previous.config.format_level;
    if level >= SERVED_LEVEL {
        return;
    }

    await_upgrade(ctx, level).await;
    tracing::warn!(
        "this recovery is about to raise the format level from {level} to {SERVED_LEVEL}, the lowest that this release serves"
    );
    for effect in previous.config.migration_effects() {
        tracing::warn!("after this recovery, {effect}");
    }
}

/// Waits while any node reports an earlier release. A migration cannot be undone, so it must not
/// happen in a rolling upgrade that has passed the foreman's guard for lack of a response.
///
/// A node that does not report is no obstacle. If it returns with a release that cannot read the
/// new level, the coordinators refuse its reports.
async fn await_upgrade(ctx: &EpochContext, level: u32) {
    loop {
        let nodes = ctx.nodes();
        let outdated = nodes.nodes().filter(|report| report.runs_release_below(FORMAT_LEVEL));
        let outdated: Vec<_> = outdated.map(|report| &report.node).collect();
        let Some(first) = outdated.first() else { break };

        let reason = format!(
            "the format level must rise from {level} to {SERVED_LEVEL} for good, but {first} runs \
             an earlier release: stop or upgrade that node, or put the earlier release back on \
             all nodes"
        );
        ctx.blocked(Blocker::new(reason).blaming(outdated));
        sleep(RETRY).await;
    }
    ctx.unblocked();
}
