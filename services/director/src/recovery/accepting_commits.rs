//! `accepting_commits`: clients may commit.
//!
//! The coordinators hear that the epoch is ready *before* the proxies are opened: the config team of
//! every epoch that acknowledged a commit must confirm the next ready epoch's system transaction, so
//! the coordinators must know of such an epoch before its first acknowledgement. Refused means
//! superseded. **Keeps: the configuration in storage is never older than the last epoch that
//! acknowledged a commit** (invariants 6 and 11).

use futures::future::try_join_all;
use plinth_api::commit_proxy::{OPEN, Opening};
use plinth_api::coordinator::Recovery;

use crate::config::ASSIGN_LIMIT;
use crate::config_commit::mark_ready::mark_ready;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::plan::Plan;

/// Opens the epoch. Returns what the coordinators were told of it.
pub(crate) async fn run(ctx: &EpochContext, plan: &Plan) -> Result<Recovery, Fatal> {
    assert!(ctx.live.is_recorded(), "invariant 6: the layout is recorded before a client commits");

    let recovery = recovery(ctx, plan);
    mark_ready(ctx, plan, &recovery).await?;
    let told = Opening { epoch: ctx.epoch, director: ctx.service.pid().incarnation };
    let proxies = plan.recruits.commit_proxies.iter();
    let open = proxies.map(|proxy| ctx.tell(proxy, "opening", OPEN, &told, ASSIGN_LIMIT));
    try_join_all(open).await?;
    ctx.live.accept_commits();
    tracing::info!(epoch = ctx.epoch.0, elapsed = ?ctx.elapsed(), "commits are accepted");
    Ok(recovery)
}

fn recovery(ctx: &EpochContext, plan: &Plan) -> Recovery {
    Recovery {
        epoch: ctx.epoch,
        director: ctx.service.service().clone(),
        cause: ctx.accepted.appointment.cause.clone(),
        started_unix_ms: ctx.accepted.unix_ms,
        duration_ms: u64::try_from(ctx.elapsed().as_millis()).unwrap_or(u64::MAX),
        recovery_version: plan.versions.recovery,
        first_version: plan.versions.first,
        reused: plan.recruits.reused.clone(),
        made: plan.recruits.made.clone(),
        phases: ctx.progress.status().phases,
        trace_id: ctx.accepted.trace_id(),
        changes: Vec::new(),
    }
}
