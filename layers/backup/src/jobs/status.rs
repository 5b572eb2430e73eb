//! Builds the status from the jobs' rows and the configuration. No I/O.

use plinth_api::backup::{BackupStatus, ContinuousStatus, JobStatus};
use plinth_system_config::backup::{Backups, Continuous};

use super::backup::{Backup, Mode};
use super::claim::{Job, JobKind, Record};
use super::notices;
use super::restore::{Phase, Restoring};
use super::rows::Rows;
use super::timeline::TimelineState;
use super::verification::Verify;

pub(super) fn of(rows: &Rows, backups: &Backups, now_ms: u64) -> BackupStatus {
    let whole = backups.restore().filter(|restore| restore.target.is_none());
    let unstarted = || whole.map(|it| Record::new(Restoring::new(it.clone())));
    BackupStatus {
        continuous: backups
            .continuous
            .clone()
            .map(|it| continuous(it, rows.record(JobKind::Continuous), now_ms)),
        create: rows.record(JobKind::Create).map(create),
        verify: rows.record(JobKind::Verify).map(verify),
        restore: rows.record(JobKind::Restore).or_else(unstarted).map(|it| restore(it, backups)),
        dry_run: rows.record(JobKind::DryRun).map(|it| restore(it, backups)),
        origin: backups.origin.clone(),
        outdated_users: notices::failures(rows, now_ms),
    }
}

fn continuous(
    settings: Continuous,
    record: Option<Record<Backup>>,
    now_ms: u64,
) -> ContinuousStatus {
    let record = record.filter(|record| record.job.id() == settings.since.to_string());
    let (gateway, error, job) =
        record.map_or((None, None, None), |it| (it.gateway, it.error, Some(it.job)));
    let timeline = job.as_ref().and_then(|job| job.timeline.as_ref());
    let latest = timeline.and_then(TimelineState::latest);
    let since_ms =
        latest.map(|latest| latest.unix_ms).or(job.as_ref().and_then(|job| job.started_ms));
    ContinuousStatus {
        settings,
        timeline: timeline.map(|it| it.id.clone()),
        earliest: timeline.and_then(|it| it.earliest),
        latest,
        behind_ms: since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms)),
        snapshot_rows: timeline.and_then(|it| it.snapshot.as_ref()).map(|it| it.rows),
        uploaded_bytes: timeline.map_or(0, |it| it.uploaded_bytes),
        gateway,
        error: error.or(job.as_ref().and_then(|job| job.expiry_error.clone())),
        interruption: job.and_then(|job| job.interruption),
    }
}

fn common<J: Job>(record: &Record<J>, url: &str, ending: &str) -> JobStatus {
    JobStatus {
        id: record.job.id(),
        url: url.to_owned(),
        state: if record.job.is_running() { "running" } else { ending }.to_owned(),
        gateway: record.gateway.clone(),
        error: record.error.clone(),
        ..JobStatus::default()
    }
}

fn create(record: Record<Backup>) -> JobStatus {
    let is_cancelled = matches!(record.job.mode, Mode::Once { is_cancelled: true, .. });
    let mut common = JobStatus {
        encrypted: Some(record.job.location.key_file.is_some()),
        ..common(&record, &record.job.location.url, if is_cancelled { "cancelled" } else { "done" })
    };

    // An operator's cancellation clears the error, so this job has given up by itself. Its state is
    // not `failed`, which the command of release 0.5.0 would report as a success.
    if is_cancelled && let Some(error) = common.error.take() {
        common.problems.push(error.message);
    }

    let Some(timeline) = record.job.timeline else { return common };
    let rows = timeline.last_snapshot.map(|it| it.rows).or(timeline.snapshot.map(|it| it.rows));
    let point = timeline.last_snapshot.map(|it| it.point);
    JobStatus { rows: rows.unwrap_or(0), bytes: timeline.uploaded_bytes, point, ..common }
}

fn verify(record: Record<Verify>) -> JobStatus {
    let Verify { location, result, is_cancelled, .. } = &record.job;
    let ending = match (is_cancelled, result.problems.is_empty()) {
        (true, _) => "cancelled",
        (false, true) => "done",
        (false, false) => "failed",
    };
    let (rows, bytes, problems) = (result.rows, result.bytes, result.problems.clone());
    JobStatus {
        rows,
        bytes,
        percent: Some(result.percent),
        problems,
        ..common(&record, &location.url, ending)
    }
}

fn restore(record: Record<Restoring>, backups: &Backups) -> JobStatus {
    let Restoring { restore, phase, percent, rows, bytes, leased_keys, keys, warnings, .. } =
        &record.job;
    let is_configured = backups.restore().is_some_and(|it| it.id == restore.id);
    let (state, failure) = match phase {
        // This gateway does not serve the keys yet.
        _ if is_configured => ("running", None),
        Phase::Cancelled => ("cancelled", None),
        Phase::Failed(why) => ("failed", Some(why.clone())),
        // The row is older than the configuration.
        _ if restore.target.is_none() => ("done", None),
        Phase::Done => ("done", None),
        _ => ("running", None),
    };
    let common = common(&record, &restore.location.url, state);
    JobStatus {
        state: state.to_owned(),
        problems: failure.into_iter().collect(),
        leased_keys: *leased_keys,
        keys: *keys,
        warnings: warnings.clone(),
        rows: *rows,
        bytes: *bytes,
        percent: Some(*percent),
        point: Some(restore.point),
        ..common
    }
}
