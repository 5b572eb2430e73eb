//! The phases of a recovery, a module each, in their order. Each module says what its phase does
//! and which invariant it keeps; [`recover`] is the whole recovery on one page.

pub(crate) mod accepting_commits;
pub(crate) mod choosing_version;
mod faults;
pub(crate) mod fully_recovered;
mod handover;
mod heartbeats;
mod late_heartbeats;
pub(crate) mod locking;
pub(crate) mod monitoring;
pub(crate) mod reading_layout;
pub(crate) mod recording_layout;
pub(crate) mod recruiting;
pub(crate) mod replaying;
pub(crate) mod starting_transaction_system;
pub(crate) mod system_transaction;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::commit_proxy::Peer;
use plinth_system_config::{Layout, RecoveryPhase as Phase};
use plinth_telemetry::untraced;
use tokio::sync::watch;

use crate::config_commit::{Account, events};
use crate::distributor::{self, assignments};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::history;
use crate::epoch::plan::{Frame, Plan, Versions};
use crate::epoch::storages::report_commit;
use crate::{checker, historian, ratekeeper, watchdog};

/// Recovers, and then tends the epoch until it ends. There is no other way into the writable state,
/// and no way back: whatever fails ends the director.
pub(crate) async fn recover(ctx: &EpochContext) -> Result<Infallible, Fatal> {
    watchdog::start_reports(ctx);
    let read = ctx.phase(Phase::ReadingLayout, reading_layout::run(ctx)).await?;
    faults::before_locking(ctx)?;
    let mut locked = ctx.phase(Phase::Locking, locking::run(ctx, &read.coordinated)).await?;
    faults::on_locked(ctx, &mut locked);
    // A cluster from a backup must not reuse a version of the original, which its keys still carry.
    // A standby raises that floor when it is promoted.
    let recorded = locked.recorded.as_ref().and_then(|it| it.config.backups.whole_restore());
    let original =
        recorded.into_iter().chain(&ctx.initial.restore).map(|it| it.version_floor).max();
    let floor = read.coordinated.version_floor.max(original.unwrap_or_default());
    let chosen = ready(choosing_version::run(ctx, &locked, floor));
    let versions = ctx.phase(Phase::ChoosingVersion, chosen).await?;
    let plan = ctx.phase(Phase::Recruiting, async {
        let recruits = recruiting::run(ctx, &read.coordinated, &locked).await?;
        let frame = frame(ctx, &read, &locked, versions).await;
        Plan::draw_up(&frame, locked.recorded.as_ref(), versions, &locked.logs, recruits)
            .map_err(|error| Fatal::new(error.to_string()))
    });
    let plan = remember_commit(ctx, &locked, plan.await).await?;

    let merge_time = replaying::merge_time(&plan, &locked.logs);
    let replay =
        monitoring::guard(ctx, &plan, merge_time, replaying::run(ctx, &plan, &locked.logs));
    ctx.phase(Phase::Replaying, replay).await?;
    let started = starting_transaction_system::run(ctx, &plan);
    let started = monitoring::guard(ctx, &plan, Duration::ZERO, started);
    let started = ctx.phase(Phase::StartingTransactionSystem, started).await;
    let (assigned, told_by) = remember_commit(ctx, &locked, started).await?;

    let reshaped = events::reshaped(&plan.recorded, ctx.service.runtime().unix_ms());
    let recording =
        recording_layout::run(ctx, &plan, &read.coordinated, assigned, reshaped.as_slice());
    let recording = monitoring::guard(ctx, &plan, Duration::ZERO, recording);
    let (assigned, keeping) = ctx.phase(Phase::RecordingLayout, recording).await?;

    let current = watch::Sender::new(Arc::new(plan.clone()));
    let acknowledged = assignments::start(ctx, &current, assigned, keeping, &told_by);
    ctx.phase(Phase::Monitoring, monitoring::run(ctx, &current)).await?;
    let proving = || system_transaction::run(ctx, &plan, &read, reshaped);
    let proving = faults::on_system_transaction(ctx, proving);
    let last_recovery = ctx.phase(Phase::SystemTransaction, proving).await?;
    let opening = accepting_commits::run(ctx, &plan);
    let recovery = ctx.phase(Phase::AcceptingCommits, opening).await?;
    ratekeeper::start(ctx, &current);
    watchdog::start(ctx, &current);
    handover::start(ctx, &current);
    checker::start(ctx, &current);
    historian::start(ctx, &current);
    if let Some(last_recovery) = last_recovery {
        distributor::start(ctx, &current, Account { last_recovery, recovery }, acknowledged);
    }
    ctx.phase(Phase::FullyRecovered, fully_recovered::run(ctx, &current)).await?;
    Err(ctx.failed().await)
}

/// Passes on the result of a phase. If that has failed for a missing commit, the locked logs first store its version, so that the
/// next recovery waits for a log that has it.
async fn remember_commit<T>(
    ctx: &EpochContext,
    locked: &locking::Locked,
    result: Result<T, Fatal>,
) -> Result<T, Fatal> {
    if let Some(version) = result.as_ref().err().and_then(|fatal| fatal.missing_commit) {
        let reports = locked.logs.iter().map(|log| async move {
            let peer = Peer { service: log.service.clone(), pid: log.pid.clone() };
            report_commit(ctx, &peer, version).await
        });
        join_all(reports).await;
    }
    result
}

async fn frame(
    ctx: &EpochContext,
    read: &reading_layout::Read,
    locked: &locking::Locked,
    versions: Versions,
) -> Frame {
    // A configuration that a log kept may be newer than the coordinators'.
    let kept = locked.recorded.as_ref().map(|recorded| recorded.config.config_version);
    let premature_merges = match &locked.recorded {
        Some(previous) => untraced(history::probe_merges(ctx, previous)).await,
        None => BTreeSet::new(),
    };
    Frame {
        cluster: read.coordinated.cluster,
        group: read.coordinated.group,
        coordinators: read.coordinated.coordinators.clone(),
        next_coordinators: read.coordinated.next_coordinators.clone(),
        epoch: ctx.epoch,
        director: ctx.service.service().clone(),
        incarnation: ctx.service.pid().incarnation,
        follows: kept.max(read.expected()).unwrap_or_default(),
        first_shards: ctx.initial.shards.clone(),
        first_level: ctx.initial.format_level,
        first_restore: ctx.initial.restore.clone(),
        first_users: Arc::clone(&ctx.initial.users),
        marks: choosing_version::marks(ctx, locked, versions.first, read.coordinated.loss_floor),
        given_up: locked.given_up.iter().flat_map(|remains| remains.tags.clone()).collect(),
        premature_merges,
    }
}

/// The words for a layout in logs.
fn summary<S>(layout: &Layout<S>) -> String {
    format!(
        "{} logs, {} storage teams, {} commit proxies, {} resolvers",
        layout.logs.len(),
        layout.storage_teams.len(),
        layout.commit_proxies.len(),
        layout.resolvers.len()
    )
}
