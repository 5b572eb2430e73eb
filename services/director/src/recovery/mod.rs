//! The phases of a recovery. [`recover`] runs them in order. Each has a module, which says how the phase works and which
//! invariant it keeps.

pub(crate) mod accepting_commits;
pub(crate) mod choosing_version;
mod faults;
pub(crate) mod fully_recovered;
mod handover;
mod heartbeats;
mod late_heartbeats;
pub(crate) mod locking;
pub(crate) mod monitoring;
mod old_data;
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

use futures::future::join_all;
use plinth_api::commit_proxy::Peer;
use plinth_system_config::{Layout, RecoveryPhase as Phase};
use plinth_telemetry::untraced;
use plinth_types::Version;
use tokio::sync::watch;

use crate::config_commit::{Account, events};
use crate::distributor::{self, assignments};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::history;
use crate::epoch::plan::{Frame, Plan, Versions};
use crate::epoch::storages::report_commit;
use crate::{checker, historian, ratekeeper, watchdog};

/// Recovers, and then tends the epoch until it ends.
///
/// A cluster has no other way to become writable. No phase is undone or repeated: any failure ends the director, and its
/// successor begins again at the top. Each phase must therefore leave a state from which another recovery can start.
pub(crate) async fn recover(ctx: &EpochContext) -> Result<Infallible, Fatal> {
    watchdog::start_with_recovery(ctx);

    // Read the last recorded layout, which names the logs that may hold commits. This director's appointment has voided the
    // earlier ones, so none of them can record another layout after this read.
    let read = ctx.phase(Phase::ReadingLayout, reading_layout::run(ctx)).await?;
    faults::before_locking(ctx)?;

    // Lock so many of those logs that the rest are no quorum. The previous epoch's proxies may still be running, but from
    // here on they can acknowledge no commit and confirm no read version (invariants 3 and 8).
    let mut locked = ctx.phase(Phase::Locking, locking::run(ctx, &read.coordinated)).await?;
    faults::on_locked(ctx, &mut locked);

    // The ends of the locked logs no longer move. Choose from them the recovery version, which includes every acknowledged
    // commit, and this epoch's first version, which is above any that was handed out (invariants 5 and 7).
    let floor = version_floor(ctx, &read, &locked);
    let choosing = ready(choosing_version::run(ctx, &locked, floor));
    let versions = ctx.phase(Phase::ChoosingVersion, choosing).await?;

    // Keep the healthy logs and storages, and find a process for every other role. The plan has the new layout and each
    // service's assignment, so the remaining phases only carry it out. It also raises a format level that is too old to serve.
    let recruiting = ctx.phase(Phase::Recruiting, async {
        old_data::prepare(ctx, &locked).await;
        let recruits = recruiting::run(ctx, &read.coordinated, &locked).await?;
        let frame = frame(ctx, &read, &locked, versions).await;
        Plan::draw_up(&frame, locked.recorded.as_ref(), versions, &locked.logs, recruits)
            .map_err(|error| Fatal::new(error.to_string()))
    });
    let plan = remember_commit(ctx, &locked, recruiting.await).await?;

    // Make the logs discard everything above the recovery version, and wait until a quorum of every tag has the rest. This
    // phase and the next two have long time limits, so a guard abandons them if a recruit dies.
    let replay = replaying::run(ctx, &plan, &locked.logs);
    let replay = monitoring::guard(ctx, &plan, replay);
    ctx.phase(Phase::Replaying, replay).await?;

    // Start the sequencer, the resolvers and the commit proxies, still closed to clients, and assign the storages. A storage
    // that knows of a commit above the recovery version refuses, which ends this recovery before anything is built on the loss.
    let starting = starting_transaction_system::run(ctx, &plan);
    let starting = monitoring::guard(ctx, &plan, starting);
    let started = ctx.phase(Phase::StartingTransactionSystem, starting).await;
    let (assigned, told_by) = remember_commit(ctx, &locked, started).await?;

    // Record the layout at the coordinators, by compare-and-set. Until now, a successor would have started from the previous
    // layout. From now on it locks this epoch's logs, so those may take commits (invariant 6).
    let now = ctx.service.runtime().unix_ms();
    let changes = events::of_new_layout(locked.recorded.as_ref(), &plan.recorded, now);
    let recording = recording_layout::run(ctx, &plan, &read.coordinated, assigned, &changes);
    let recording = monitoring::guard(ctx, &plan, recording);
    let (assigned, keeping) = ctx.phase(Phase::RecordingLayout, recording).await?;

    // Watch every component before anything is committed, and assign the storages that return later. The configuration may
    // change within the epoch, so these tasks follow the current plan instead of the first.
    let current = watch::Sender::new(Arc::new(plan.clone()));
    assignments::start(ctx, &current, assigned, keeping, &told_by);
    ctx.phase(Phase::Monitoring, monitoring::run(ctx, &current)).await?;

    // Commit the whole configuration as the epoch's first transaction, and wait until the config team has it on disk. That
    // tests the path of a commit, and lets the cluster start again after the loss of every coordinator (invariant 11).
    let proving = async {
        if faults::skips_system_transaction(ctx) {
            return Ok(None);
        }
        system_transaction::run(ctx, &plan, &read, changes).await.map(Some)
    };
    let last_recovery = ctx.phase(Phase::SystemTransaction, proving).await?;

    // Open the commit proxies, which ends the pause for clients. Then start the tasks that tend a serving epoch.
    let opening = accepting_commits::run(ctx, &plan);
    let recovery = ctx.phase(Phase::AcceptingCommits, opening).await?;
    ratekeeper::start(ctx, &current);
    watchdog::start(ctx, &current);
    handover::start(ctx, &current);
    checker::start(ctx, &current);
    historian::start(ctx, &current);
    if let Some(last_recovery) = last_recovery {
        distributor::start(ctx, &current, Account::new(last_recovery, recovery));
    }

    // Wait until the storages have caught up or have been replaced. After that, only the end of the epoch remains.
    ctx.phase(Phase::FullyRecovered, fully_recovered::run(ctx, &current)).await?;
    Err(ctx.failed().await)
}

/// Returns the version above which the epoch must begin, whatever its logs hold.
fn version_floor(
    ctx: &EpochContext,
    read: &reading_layout::Read,
    locked: &locking::Locked,
) -> Version {
    let mut floor = read.coordinated.version_floor;

    // A cluster from a backup must not reuse a version of the original, which its keys still carry. A standby raises that
    // floor when it is promoted.
    let recorded = locked.recorded.as_ref().and_then(|it| it.config.backups.fence.as_ref());
    for fence in recorded.into_iter().chain(&ctx.initial.restore) {
        if let Some(restore) = fence.whole_restore() {
            floor = floor.max(restore.version_floor);
        }
    }
    floor
}

/// Passes on the result of a phase. If that has failed for a missing commit, the locked logs first store its version, so that the
/// next recovery waits for a log that has it.
async fn remember_commit<T>(
    ctx: &EpochContext,
    locked: &locking::Locked,
    result: Result<T, Fatal>,
) -> Result<T, Fatal> {
    if let Err(fatal) = &result
        && let Some(version) = fatal.missing_commit
    {
        let reports = locked.logs.iter().map(|log| async move {
            let peer = Peer { service: log.service.clone(), pid: log.pid.clone() };
            report_commit(ctx, &peer, version).await
        });
        join_all(reports).await;
    }
    result
}

/// Gathers the facts for the new configuration that do not depend on the recruits.
async fn frame(
    ctx: &EpochContext,
    read: &reading_layout::Read,
    locked: &locking::Locked,
    versions: Versions,
) -> Frame {
    // A configuration that a log kept may be newer than the coordinators'.
    let kept = locked.recorded.as_ref().map(|recorded| recorded.config.config_version);

    // A merge waits for a later epoch if it would give up history that the storages should still keep.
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
        first_authentication: ctx.initial.authentication,
        marks: choosing_version::marks(ctx, locked, versions.first, read.coordinated.loss_floor),
        given_up: locked.given_up.iter().flat_map(|remains| remains.tags.clone()).collect(),
        premature_merges,
    }
}

/// Describes a layout for the director's log output.
fn summary<S>(layout: &Layout<S>) -> String {
    format!(
        "{} logs, {} storage teams, {} commit proxies, {} resolvers",
        layout.logs.len(),
        layout.storage_teams.len(),
        layout.commit_proxies.len(),
        layout.resolvers.len()
    )
}
