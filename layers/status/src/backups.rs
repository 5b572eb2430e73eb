//! Starts the gateway's part in backups and standbys, and turns the status of backups into
//! findings and metrics.

use std::sync::Arc;

use futures::FutureExt as _;
use plinth_access::errors::{IMPORT_REMEDY, UNFINISHED_IMPORT};
use plinth_access::role_check::RoleCheck;
use plinth_api::backup::{BackupStatus, CHANGE_BACKUP, ChangeBackup, ContinuousStatus, JobStatus};
use plinth_api::config::{ConfigPatch, PATCH_CONFIG, ParameterChanges, PatchQuery};
use plinth_api::diagnosis::{Finding, FindingKind};
use plinth_api::users::CHANGE_ACCOUNTS;
use plinth_backup::{
    Agent, Clients, Destinations, FullHold, JobRunner, Limits, Order, OrderChange, format_time,
};
use plinth_client::Topology;
use plinth_data::LongReads;
use plinth_import::row::ImportRow;
use plinth_service::{Condition, Context, KnownCoordinators};
use plinth_standby::{StandbyAgent, guard_writer};
use plinth_telemetry::MetricError;

use super::coordinators::{CHANGE, Coordinators};

/// A backup or a standby is reported once its newest point is this old, in milliseconds.
pub(super) const BEHIND_MS: u64 = 60_000;
/// A gap between two timelines is reported for this long.
const GAP_REPORT_MS: u64 = 3_600_000;

/// Starts the jobs of backups, which change the configuration through `coordinators`.
pub fn start_backups(
    context: &Context,
    clients: Clients<'_>,
    coordinators: KnownCoordinators,
    destinations: Arc<dyn Destinations>,
    limits: Limits,
    long_reads: LongReads,
) -> Result<(Arc<Agent>, JobRunner), MetricError> {
    let coordinators = Arc::new(Coordinators::new(context.peers().clone(), coordinators));
    let order: OrderChange = Box::new(move |order| {
        let coordinators = Arc::clone(&coordinators);
        async move {
            let result = match order {
                Order::Backup(change) => coordinators
                    .order(&CHANGE_BACKUP, &ChangeBackup { change }, CHANGE)
                    .await
                    .map(drop),
                Order::Accounts(change) => {
                    coordinators.order(&CHANGE_ACCOUNTS, &change, CHANGE).await.map(drop)
                }
                Order::Parameters(changes) => {
                    let patch = ConfigPatch { parameters: ParameterChanges(changes) };
                    let (query, condition) = (PatchQuery::default(), Condition::any());
                    coordinators.change(&PATCH_CONFIG, query, &condition, &patch).await.map(drop)
                }
            };
            result.map_err(|failure| failure.0)
        }
        .boxed()
    });
    let (agent, runner) =
        Agent::start(context, clients, destinations, limits, order, long_reads, guard_writer)?;
    let agent = Arc::new(agent);

    let help = "The age of the continuous backup's newest restorable point, or -1 if there is no such backup";
    let behind = context.metrics().gauge("backup_behind_seconds", help)?;
    // The context keeps the callback, so a strong reference would form a cycle.
    let weak = Arc::downgrade(&agent);
    context.before_metrics(move || {
        let backup = weak.upgrade().and_then(|agent| agent.last_status()?.continuous);
        behind.set(backup.map_or(-1, |backup| (backup.behind_ms / 1_000) as i64));
        std::future::ready(()).boxed()
    });
    Ok((agent, runner))
}

/// Starts the layer above `backups`, which finishes `role_check` once the gateway may serve.
pub fn start_standby(
    context: &Context,
    backups: &Arc<Agent>,
    runner: &JobRunner,
    role_check: RoleCheck,
) -> Result<Arc<StandbyAgent>, MetricError> {
    let agent = Arc::new(StandbyAgent::start(context, Arc::clone(backups), runner));
    let checking = Arc::clone(&agent);
    drop(context.scope().spawn("looking for a successor", async move {
        checking.confirm_role().await;
        role_check.finish();
    }));

    let help = "How far a standby is behind its primary, or -1 if the cluster is no standby";
    let behind = context.metrics().gauge("standby_behind_seconds", help)?;
    let weak = Arc::downgrade(&agent);
    context.before_metrics(move || {
        let standby = weak.upgrade().and_then(|agent| agent.last_standby_status());
        behind.set(standby.map_or(-1, |standby| (standby.behind_ms / 1_000) as i64));
        std::future::ready(()).boxed()
    });
    Ok(agent)
}

/// Returns the findings about the continuous backup and the restore in progress.
pub(super) fn findings(status: &BackupStatus, now_ms: u64) -> Vec<Finding> {
    let restore = status.restore.as_ref().filter(|job| job.state == "running").map(restoring);
    let backup = status.continuous.iter().flat_map(|backup| [behind(backup), gap(backup, now_ms)]);
    restore.into_iter().chain(backup.flatten()).collect()
}

/// Returns the warning that a storage will have to give up held history.
pub(super) fn hold_finding(FullHold { storage, usage, is_for_backup }: FullHold) -> Finding {
    let (holder, effect, remedy) = if is_for_backup {
        ("the backup", "the backup gets a gap", "let the backup catch up")
    } else {
        let remedy = "wait until the read ends (a killed one holds for five more minutes)";
        ("an export or a snapshot", "that read fails", remedy)
    };
    let cause = format!(
        "{storage} holds {} MiB of history for {holder}, and its limit is {} MiB",
        usage.held_bytes >> 20,
        usage.limit_bytes >> 20
    );

    // History expires in segments, so a hold that has exceeded its limit stays somewhat below it.
    let effect = if usage.held_bytes > usage.limit_bytes / 4 * 3 {
        format!("the oldest changes expire soon or have expired already, and then {effect}")
    } else {
        format!("at the limit the oldest changes expire, and {effect}")
    };
    Finding::new(FindingKind::HistoryHeld, cause)
        .effect(effect)
        .action(format!("{remedy}, or raise `history_hold_bytes` if the disk has free space"))
}

/// Returns a finding while an import is running or interrupted. Only the user can tell which.
pub(super) fn import_finding(topology: &Topology) -> Option<Finding> {
    let backups = topology.backups();
    let import = backups.unfinished_import().filter(|_| backups.following().is_none())?;
    let began = format_time(import.point.unix_ms);

    // Tenants may read the status, so no finding names a prefix.
    if import.prefix.is_some() {
        let cause = format!("the import of a prefix has not finished (since {began})");
        let effect = "requests for its keys are refused, as are restores and other imports";
        return Some(
            Finding::new(FindingKind::Restoring, cause).effect(effect).action(IMPORT_REMEDY),
        );
    }

    let cause = format!("{UNFINISHED_IMPORT} (since {began})");
    let effect = "requests for keys and leases are refused";
    Some(Finding::new(FindingKind::ImportUnfinished, cause).effect(effect).action(IMPORT_REMEDY))
}

/// Returns the finding for partial keys that are being served. Only the user can tell whether clients have written since.
pub(super) fn unfenced_import_finding(import: &ImportRow) -> Finding {
    let cause = format!(
        "{UNFINISHED_IMPORT}, and a manual recovery or an earlier release has left it without a fence"
    );
    let removal = match import.prefix {
        Some(_) => "delete the imported prefix, which `plinth import --abandon` names",
        None => "run `plinth delete --all`",
    };
    let action = format!(
        "stop the clients, {removal}, and import again; or accept the present keys with \
         `plinth import --abandon --keep-keys`"
    );
    let effect = "clients are served a part of etcd's keys";
    Finding::new(FindingKind::ImportUnfenced, cause).effect(effect).action(action)
}

fn restoring(job: &JobStatus) -> Finding {
    let url = &job.url;
    let finding = match &job.error {
        Some(error) => {
            let cause = format!("the restore from {url} fails: {}", error.message);
            let action = "repair the cause, and the restore continues by itself; or run `plinth restore --cancel`";
            Finding::new(FindingKind::RestoreFailing, cause).action(action)
        }
        None => {
            let cause = format!("the restore from {url} is {}% done", job.percent.unwrap_or(0));
            Finding::new(FindingKind::Restoring, cause)
                .action("follow it with `plinth backup status`")
        }
    };
    finding.effect("the keys that it restores may be unavailable until it ends")
}

fn behind(backup: &ContinuousStatus) -> Option<Finding> {
    let url = &backup.settings.location.url;
    let effect = match backup.latest {
        Some(latest) => format!("the newest restorable point is {}", format_time(latest.unix_ms)),
        None => "its timeline is not restorable yet".to_owned(),
    };
    let follow = "follow it with `plinth backup status`; if it does not catch up, write less or use a faster destination";
    let finding = match (&backup.error, backup.snapshot_rows) {
        (Some(error), _) => {
            let cause = format!("the backup to {url} fails: {}", error.message);
            Finding::new(FindingKind::BackupFailing, cause)
                .action("repair the cause, and the backup continues by itself")
        }
        _ if backup.behind_ms < BEHIND_MS => return None,
        (None, Some(rows)) if backup.latest.is_none() => {
            let cause = format!("the first snapshot in {url} has {rows} rows so far");
            Finding::new(FindingKind::BackupStarting, cause).action(follow)
        }
        (None, _) => {
            let cause = format!("the backup to {url} is {} s behind", backup.behind_ms / 1_000);
            Finding::new(FindingKind::BackupBehind, cause).action(follow)
        }
    };
    Some(finding.effect(effect))
}

fn gap(backup: &ContinuousStatus, now_ms: u64) -> Option<Finding> {
    let recent = backup
        .interruption
        .as_ref()
        .filter(|it| now_ms.saturating_sub(it.unix_ms) < GAP_REPORT_MS)?;
    let cause = format!("the backup's {}", recent.message);
    let finding = Finding::new(FindingKind::BackupInterrupted, cause)
        .effect("a new timeline has begun")
        .action("check for a gap with `plinth backup list`; this warning ends after an hour");
    Some(finding)
}
