//! `replaying`: every log of the new epoch has exactly what survives.
//!
//! A new log is locked like the old ones, then copies (popped, RV] of each of its tags from a
//! survivor that holds that tag; a kept log truncates above RV and copies nothing. **Keeps: what was
//! not acknowledged is either wholly there or not at all** (invariant 5), **nothing above RV
//! survives** (invariant 7).

use std::time::Duration;

use futures::future::try_join_all;
use plinth_api::log::{ASSIGN, Assignment, LOCK, LockRequest, bytes_of};
use tokio::time::{Instant, sleep};

use crate::config::{BUSY_PAUSE, LOCK_LIMIT, REPLAY_LIMIT, REPLAY_SPEED};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::plan::{LockedLog, LogRecruit, Plan};

pub(crate) async fn run(
    ctx: &EpochContext,
    plan: &Plan,
    locked: &[LockedLog],
) -> Result<(), Fatal> {
    assert!(
        locked.iter().all(|log| log.answer.end >= plan.versions.recovery),
        "invariant 5: every log that is kept or copied reaches the recovery version"
    );

    let patience = REPLAY_LIMIT + copy_time(locked);
    let logs = plan.recruits.logs.iter().zip(plan.log_assignments());
    let replays = logs.map(|(log, (_, assignment))| replay(ctx, plan, log, assignment, patience));
    try_join_all(replays).await.map(drop)
}

/// Returns the time for which a log may be silent in this phase.
///
/// A kept log that gains a tag merges the copy with its own entries, and does not respond meanwhile. Under
/// `--one-process`, that can stall its node's other services too.
pub(crate) fn merge_time(plan: &Plan, locked: &[LockedLog]) -> Duration {
    if plan.has_merging_log() { copy_time(locked) } else { Duration::ZERO }
}

/// Returns the time that a log may need to copy all that another one holds.
fn copy_time(locked: &[LockedLog]) -> Duration {
    let most = locked.iter().map(|log| bytes_of(&log.answer.tags)).max().unwrap_or(0);
    Duration::from_secs(most / REPLAY_SPEED)
}

async fn replay(
    ctx: &EpochContext,
    plan: &Plan,
    log: &LogRecruit,
    assignment: Assignment,
    patience: Duration,
) -> Result<(), Fatal> {
    if log.holds.is_empty() {
        lock(ctx, plan, log).await?;
    }
    let deadline = Instant::now() + patience;
    loop {
        match ctx.tell(&log.peer, "replaying", ASSIGN, &assignment, REPLAY_LIMIT).await {
            // No request lasts as long as a large copy. Asked again, the log goes on with it.
            Err(fatal) if fatal.is_late && Instant::now() < deadline => sleep(BUSY_PAUSE).await,
            answer => return answer.map(drop),
        }
    }
}

async fn lock(ctx: &EpochContext, plan: &Plan, log: &LogRecruit) -> Result<(), Fatal> {
    let request = LockRequest { epoch: ctx.epoch, director: ctx.service.pid().incarnation };
    let answer = ctx.tell(&log.peer, "locking", LOCK, &request, LOCK_LIMIT).await?;
    if answer.store != log.store {
        return Err(Fatal::of(&log.peer.service, "has changed its directory"));
    }
    // A log that left an earlier layout keeps an older configuration. A newer one of this cluster
    // would mean that this epoch builds on a stale layout.
    let ours = &plan.recorded;
    let newer = answer.config.filter(|kept| {
        kept.config.cluster_id == ours.config.cluster_id && kept.stamp() >= ours.stamp()
    });
    match newer {
        Some(kept) => Err(Fatal::of(
            &log.peer.service,
            format_args!("keeps a newer configuration, of {}", kept.stamp()),
        )),
        None => Ok(()),
    }
}
