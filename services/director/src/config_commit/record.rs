//! A configuration is in force once the coordinators have recorded it, and outlives them once the logs keep it.

use std::sync::Arc;

use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use plinth_api::commit_proxy::Peer;
use plinth_api::coordinator::{RECORD, RecordRequest};
use plinth_api::diagnosis::Blocker;
use plinth_api::events::ClusterEvent;
use plinth_system_config::Recorded;
use plinth_types::ConfigVersion;
use tokio::time::{Instant, sleep};
use tracing::Instrument as _;

use crate::config::{ASSIGN_LIMIT, RECORD_DEADLINE, RETRY};
use crate::epoch::context::EpochContext;
use crate::epoch::coordinators::is_refusal;
use crate::epoch::fatal::{Fatal, RedactedError};
use crate::epoch::keeping::keep;
use crate::epoch::plan::Plan;

/// The compare-and-set: `recorded` in the place of the configuration with the number `expected`.
pub(crate) async fn record(
    ctx: &EpochContext,
    recorded: &Recorded,
    expected: Option<ConfigVersion>,
    events: &[ClusterEvent],
) -> Result<(), Fatal> {
    let request = RecordRequest {
        epoch: ctx.epoch,
        director: ctx.service.pid().incarnation,
        expected,
        recorded: recorded.clone(),
        events: events.to_vec(),
    };
    let deadline = Instant::now() + RECORD_DEADLINE;
    loop {
        // Where an earlier try has taken effect although no answer came, this one is answered alike.
        let error = match ctx.coordinators.write(RECORD, &request, ctx.epoch).await {
            Ok(_) => return Ok(()),
            Err(error) => error,
        };
        if is_refusal(&error) {
            // A deliberate fault: what is not heard changes nothing.
            if ctx.service.runtime().fault("director.goes_on_unrecorded") {
                return Ok(());
            }
            tracing::warn!(%error, "the layout was refused");
            ctx.mark("director.layout_refused");
            return Err(Fatal::new(format!("the layout was refused: {}", RedactedError(&error))));
        }
        if Instant::now() >= deadline {
            return Err(Fatal::new(format!(
                "the layout could not be recorded: {}",
                RedactedError(&error)
            )));
        }
        let reason = format!("no coordinator records the layout: {}", RedactedError(&error));
        ctx.blocked(Blocker::new(reason));
        sleep(RETRY).await;
    }
}

/// Has every log keep the plan's configuration on disk.
async fn keep_at_logs(ctx: &EpochContext, plan: &Plan) -> Result<(), Fatal> {
    let kept = plan.recruits.logs.iter().map(|log| keep_at_log(ctx, plan, &log.peer));
    try_join_all(kept).await.map(drop)
}

/// Has enough logs keep a change of the configuration that follows `before`.
///
/// A quorum of every tag is enough for any recovery to find it. But each log drops data by the teams that it knows, so all must
/// keep a change of those (invariant 9). If one has failed, the epoch ends, and the next one stores the change without it.
pub(super) async fn keep_change(
    ctx: &EpochContext,
    before: &Plan,
    plan: &Arc<Plan>,
) -> Result<(), Fatal> {
    let failed = ctx.failed_logs.all();
    let changes_teams = before.layout().storage_teams != plan.layout().storage_teams
        && !ctx.service.runtime().fault("director.changes_teams_at_a_quorum");
    if changes_teams && !failed.is_empty() {
        ctx.mark("director.leaves_failed_log");
        return Err(Fatal::without_logs("a storage team changes", failed));
    }
    if changes_teams || !plan.layout().majority {
        return keep_at_logs(ctx, plan).await;
    }

    // These tasks continue after the quorum has responded.
    let logs = plan.recruits.logs.iter().enumerate();
    let tasks = logs.filter(|(_, log)| !failed.contains(&log.peer.service)).map(|(index, log)| {
        let (own, plan, peer) = (ctx.clone(), Arc::clone(plan), log.peer.clone());
        let task = async move { keep_at_log(&own, &plan, &peer).await }.in_current_span();
        ctx.service.scope().spawn("keeping", task).map(move |result| (index, result.ok().flatten()))
    });
    let mut tasks: FuturesUnordered<_> = tasks.collect();

    let (quorums, mut kept) = (plan.layout().log_quorums(), Vec::new());
    let mut failure = Fatal::new("too few logs keep the configuration");
    while !quorums.cover_every_tag(|log| kept.contains(&log)) {
        match tasks.next().await {
            Some((index, Some(Ok(())))) => kept.push(index),
            Some((_, Some(Err(fatal)))) if !fatal.superseded => failure = fatal,
            Some((_, Some(Err(fatal)))) => return Err(fatal),
            Some((_, None)) | None => return Err(failure),
        }
    }
    Ok(())
}

async fn keep_at_log(ctx: &EpochContext, plan: &Plan, log: &Peer) -> Result<(), Fatal> {
    const DOING: &str = "keeping the configuration";
    EpochContext::insist(log, DOING, ASSIGN_LIMIT, || keep(ctx, plan, log)).await
}
