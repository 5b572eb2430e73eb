//! `replaying`: the new epoch's logs get exactly what survives.
//!
//! A new log is locked like the old ones. Every log then joins the epoch: it truncates above RV, and copies what it lacks or
//! begins to catch up ([`crate::epoch::log_plan`]). The phase ends once a quorum of every tag's logs reaches RV; only then is RV
//! committed in the new layout. **Keeps: what was not acknowledged is either wholly there or not at all** (invariant 5), **a
//! layout is recorded only with its recovery version** (invariant 6), **nothing above RV survives** (invariant 7).

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use plinth_api::Nothing;
use plinth_api::log::{ASSIGN, Assignment, LOCK, LockRequest, STATUS, bytes_of};
use plinth_telemetry::untraced;
use plinth_types::Version;
use tokio::time::{Instant, sleep};

use crate::config::{
    ASSIGN_LIMIT, BUSY_PAUSE, LOCK_LIMIT, PROBE_LIMIT, REPLAY_LIMIT, REPLAY_SPEED, RETRY,
};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::{Evidence, Fatal};
use crate::epoch::log_plan::{LockedLog, LogRecruit};
use crate::epoch::plan::Plan;

/// The first pause between two questions to the logs that are catching up. Most lack only one batch.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
/// The time limit of the first attempt to assign a log.
const FIRST_LIMIT: Duration = Duration::from_secs(1);
/// How long the logs that are catching up may make no progress.
const CATCH_UP_SILENCE: Duration = Duration::from_secs(10);

pub(crate) async fn run(
    ctx: &EpochContext,
    plan: &Plan,
    locked: &[LockedLog],
) -> Result<(), Fatal> {
    let patience = REPLAY_LIMIT + copy_time(locked);
    let logs = plan.recruits.logs.iter().zip(plan.log_assignments());
    let replays = logs.map(|(log, (_, assignment))| replay(ctx, plan, log, assignment, patience));
    try_join_all(replays).await?;

    // A deliberate fault: the layout is recorded while its logs still lack the recovered commits.
    if ctx.service.runtime().fault("director.records_before_quorum") {
        return Ok(());
    }
    untraced(await_quorums(ctx, plan)).await
}

/// Waits until a quorum of every tag's logs has synced everything up to the recovery version.
async fn await_quorums(ctx: &EpochContext, plan: &Plan) -> Result<(), Fatal> {
    let (logs, recovery_version) = (&plan.recruits.logs, plan.versions.recovery);
    let first_end = |log: &LogRecruit| {
        if plan.catches_up(log.store) { Version::ZERO } else { recovery_version }
    };
    let mut ends: Vec<Version> = logs.iter().map(first_end).collect();

    let quorums = plan.layout().log_quorums();
    let (mut pause, mut progress_at) = (FIRST_PAUSE, Instant::now());
    while !quorums.cover_every_tag(|log| ends[log] >= recovery_version) {
        let behind: Vec<usize> =
            (0..logs.len()).filter(|it| ends[*it] < recovery_version).collect();
        if let Some(log) = behind.first().filter(|_| progress_at.elapsed() >= CATCH_UP_SILENCE) {
            let service = &logs[*log].peer.service;
            let fatal = Fatal::of(service, "does not catch up with the other logs");

            // A warning would not do. The next recovery would choose the same logs, and wait as long again.
            let nodes = vec![service.node.clone()];
            let reason = format!("{service} did not catch up with the other logs");
            return Err(fatal.with(Evidence::Nodes { nodes, reason }));
        }

        ctx.mark("director.waits_for_catching_up");
        sleep(pause).await;
        pause = (2 * pause).min(RETRY);

        let calls =
            behind.iter().map(|it| ctx.call(&logs[*it].peer, STATUS, &Nothing {}, PROBE_LIMIT));
        let statuses = join_all(calls.collect::<Vec<_>>()).await;
        for (log, status) in behind.into_iter().zip(statuses) {
            if let Ok(status) = status
                && status.open
                && status.locked == ctx.epoch
                && status.end > ends[log]
            {
                (ends[log], progress_at) = (status.end, Instant::now());
            }
        }
    }
    Ok(())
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

    // A connection can hang although the log is healthy, as its heartbeats on another one show. Each attempt is therefore
    // short, and the next has a new connection. A log that is asked again continues its copy.
    let deadline = Instant::now() + patience;
    let mut limit = FIRST_LIMIT;
    loop {
        let assign = || ctx.call(&log.peer, ASSIGN, &assignment, limit);
        match EpochContext::insist(&log.peer, "replaying", ASSIGN_LIMIT, assign).await {
            Err(fatal) if fatal.is_late && Instant::now() < deadline => {
                ctx.mark("director.repeats_assignment");
                limit = (2 * limit).min(ASSIGN_LIMIT);
                sleep(BUSY_PAUSE).await;
            }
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
