//! `plinth backup`: starts, stops, lists and verifies backups.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use plinth_api::backup::{
    BackupStarted, BackupStatus, BackupStopped, CreateBackup, JobStarted, JobStatus, StartBackup,
    Timelines, WhichBackup,
};
use plinth_api::standby::ClusterRole;
use plinth_backup::{Verification, format_point};
use plinth_system_config::backup::Continuous;
use reqwest::Method;
use serde_json::{Value, json};

use crate::connection::bucket::{location, with_store};
use crate::connection::confirm::confirm;
use crate::connection::request::{Refused, Sent, insist};
use crate::flags::durations::{long_time, time};
use crate::flags::{AccessArgs, AskArgs, ConfirmArgs, JobArgs, WhichArgs};
use crate::output::{FAILURE, backups, note, progress_line, redraw, size};
use crate::shared::backup_jobs::{
    STATUS, Select, cancel, exit, follow, named, print, send, unless_cancelled, usage,
};
use crate::shared::document;

/// The flags of `plinth backup`.
#[derive(Args, Clone, Debug)]
pub struct BackupArgs {
    /// Which cluster to ask.
    #[command(flatten)]
    pub ask: AskArgs,
    /// What to do.
    #[command(subcommand)]
    pub action: Option<BackupAction>,
}

/// The subcommands of `plinth backup`.
#[derive(Clone, Debug, Subcommand)]
pub enum BackupAction {
    /// Starts the continuous backup, or changes its settings
    Start {
        /// s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or file:///directory
        #[arg(value_name = "BACKUP")]
        backup: String,
        /// How far back the backup stays restorable, such as 12h or 30d; defaults to the last setting, or else to 7d
        #[arg(long, value_name = "DURATION", value_parser = long_time)]
        retention: Option<Duration>,
        /// Time between uploads while there are changes, from 1s to 30s; defaults to the current setting, or else to 2s
        #[arg(long, value_name = "DURATION", value_parser = time)]
        interval: Option<Duration>,
        /// Do not encrypt, although the cluster requires credentials or its other backups are encrypted
        #[arg(long, conflicts_with = "key_file")]
        no_encryption: bool,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
        /// How to reach it.
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Stops the continuous backup after a last upload, and keeps its objects
    Stop(ConfirmArgs),
    /// Shows the restorable points, and the progress of backups and restores
    Status,
    /// Makes a one-off backup, which never expires
    Create {
        /// Do not encrypt, although the cluster requires credentials or its other backups are encrypted
        #[arg(long, conflicts_with = "key_file")]
        no_encryption: bool,
        /// The backup, and whether to wait.
        #[command(flatten)]
        job: JobArgs,
    },
    /// Lists a backup's timelines. Given BACKUP, it needs no cluster
    List(WhichArgs),
    /// Reads a whole backup; exits with 1 if an object is missing or damaged. Given BACKUP, it needs no cluster
    Verify(JobArgs),
    /// Makes a primary forget a standby that is stopped for good. Standbys that still run attach themselves again
    Detach {
        /// Instead declare the previous primary gone for good. A restored cluster then gets its standbys, and stops it if it returns
        #[arg(long)]
        old_primary: bool,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) fn backup(BackupArgs { ask, action }: &BackupArgs) -> ExitCode {
    exit(match action.as_ref().unwrap_or(&BackupAction::Status) {
        BackupAction::Start {
            backup,
            retention,
            interval,
            no_encryption,
            access,
            confirm: flags,
        } => confirm(ask, *flags, || loss_by_start(ask, backup, *retention))
            .and_then(|()| start(ask, backup, *retention, *interval, *no_encryption, access)),
        BackupAction::Stop(flags) => stop(ask, *flags),
        BackupAction::Status => status(ask),
        BackupAction::Create { job, no_encryption } => create(ask, job, *no_encryption),
        BackupAction::List(which) => list(ask, which),
        BackupAction::Verify(args) => verify(ask, args),
        BackupAction::Detach { old_primary, confirm: flags } => detach(ask, *old_primary, *flags),
    })
}

fn failure(error: anyhow::Error) -> Refused {
    Refused::new(FAILURE, format!("{error:#}"))
}

fn continuous(ask: &AskArgs) -> Result<Option<Continuous>, Refused> {
    let status: BackupStatus = insist(ask, STATUS, &Sent::Nothing)?.read()?;
    Ok(status.continuous.map(|backup| backup.settings))
}

/// Describes what new settings take away from the running backup, if anything.
fn loss_by_start(
    ask: &AskArgs,
    url: &str,
    retention: Option<Duration>,
) -> Result<Option<String>, Refused> {
    let Some(current) = continuous(ask)? else { return Ok(None) };
    if current.location.url != url {
        return Ok(Some(format!(
            "stop the backup to {}, and begin one to {url}",
            current.location.url
        )));
    }

    match retention.map(|retention| retention.as_secs() * 1_000) {
        Some(new_ms) if new_ms < current.retention_ms => Ok(Some(format!(
            "shorten the retention of {url} from {} to {}, which deletes its older points",
            backups::duration(current.retention_ms),
            backups::duration(new_ms)
        ))),
        _ => Ok(None),
    }
}

fn start(
    ask: &AskArgs,
    url: &str,
    retention: Option<Duration>,
    interval: Option<Duration>,
    no_encryption: bool,
    access: &AccessArgs,
) -> Result<(), Refused> {
    let retention_ms = retention.map(|retention| retention.as_secs() * 1_000);
    let interval_ms = interval.map(|interval| interval.as_secs() * 1_000);
    let request = StartBackup {
        location: location(url, access).map_err(usage)?,
        retention_ms,
        interval_ms,
        no_encryption,
    };
    let started: BackupStarted = send(ask, STATUS, &Sent::Put(&json!(request)))?.read()?;
    if let Some(error) = &started.delete_error {
        note!("plinth: warning: old objects may never expire: {error}");
    }
    let settings = backups::settings(&started.location, started.retention_ms);
    let text = format!(
        "backing up to {url}, {settings}; `plinth backup status` shows when it is restorable"
    );
    print(ask, &json!(started), &text);
    Ok(())
}

fn stop(ask: &AskArgs, flags: ConfirmArgs) -> Result<(), Refused> {
    if document::ask::<ClusterRole>(ask, "/v1/standby").is_some_and(|it| it.has_standby) {
        note!(
            "plinth: warning: until the backup is on again, its standby gets no changes, and a planned switch waits"
        );
    }

    confirm(ask, flags, || {
        Ok(continuous(ask)?.map(|backup| format!("stop the backup to {}", backup.location.url)))
    })?;

    let stopped: BackupStopped = send(ask, STATUS, &Sent::Delete)?.read()?;
    print(ask, &json!(stopped), "the continuous backup is off; its objects are kept");
    stopped.missing(format_point).map_or(Ok(()), |why| Err(Refused::new(FAILURE, why)))
}

fn detach(ask: &AskArgs, old_primary: bool, flags: ConfirmArgs) -> Result<(), Refused> {
    let (path, text) = if old_primary {
        let effect =
            "declare the previous primary gone for good, and stop its writes if it returns";
        confirm(ask, flags, || Ok(Some(effect.to_owned())))?;
        ("/v1/standby/detach?old_primary=true", "the previous primary counts as gone for good")
    } else {
        let text =
            "this cluster forgets its standbys within a minute, unless one of them still runs";
        ("/v1/standby/detach", text)
    };
    let response = insist(ask, path, &Sent::Idempotent(Method::POST))?;
    print(ask, &response.document, text);
    Ok(())
}

fn status(ask: &AskArgs) -> Result<(), Refused> {
    let status: BackupStatus = insist(ask, STATUS, &Sent::Nothing)?.read()?;

    let role = (!ask.json).then(|| document::ask::<ClusterRole>(ask, "/v1/standby")).flatten();
    let standby = role.and_then(|it| it.standby);
    print(ask, &json!(status), &backups::status(&status, standby.as_ref()));
    Ok(())
}

fn list(ask: &AskArgs, which: &WhichArgs) -> Result<(), Refused> {
    let location = named(which)?;
    let in_cluster = || {
        let request = json!(WhichBackup { location: location.clone() });
        send(ask, "/v1/backup/list", &Sent::Post(&request))?.read()
    };
    let listed: Timelines = match &location {
        Some(location) => {
            let timelines = with_store(location, plinth_backup::list).map_err(failure)?;
            // The cluster may know the key, as it does for a REST request.
            let needs_key = timelines.iter().any(|timeline| timeline.needs_key);
            needs_key.then(in_cluster).and_then(Result::ok).unwrap_or(Timelines { timelines })
        }
        None => in_cluster()?,
    };
    print(ask, &json!(listed), &backups::timelines(&listed.timelines));
    let is_intact = listed.timelines.iter().all(|it| it.problems.is_empty());
    is_intact
        .then_some(())
        .ok_or_else(|| Refused::new(FAILURE, "the backup has problems".to_owned()))
}

/// Starts or cancels a job, and returns its last status if the command waits for it.
fn run_job(
    ask: &AskArgs,
    args: &JobArgs,
    path: &str,
    request: &Value,
    select: Select,
) -> Result<Option<JobStatus>, Refused> {
    if args.cancel {
        return cancel(ask, path, select).map(|()| None);
    }
    let started: JobStarted = send(ask, path, &Sent::Post(request))?.read()?;
    if args.no_wait {
        print(ask, &json!(started), "started; `plinth backup status` shows the progress");
        return Ok(None);
    }
    follow(ask, &started.id, select).and_then(unless_cancelled).map(Some)
}

fn create(ask: &AskArgs, args: &JobArgs, no_encryption: bool) -> Result<(), Refused> {
    let request = json!(CreateBackup { location: named(&args.which)?, no_encryption });
    if let Some(job) = run_job(ask, args, "/v1/backup/create", &request, |status| status.create)? {
        let (point, size) = (format_point(job.point.unwrap_or_default()), size(job.bytes));
        let (url, rows, encryption) = (&job.url, job.rows, backups::job_encryption(&job));
        print(
            ask,
            &json!(job),
            &format!("{url} has the state of {point}: {rows} rows, {size}{encryption}"),
        );
    }
    Ok(())
}

fn verify(ask: &AskArgs, args: &JobArgs) -> Result<(), Refused> {
    let location = named(&args.which)?;
    let request = json!(WhichBackup { location: location.clone() });
    let in_cluster = || run_job(ask, args, "/v1/backup/verify", &request, |status| status.verify);
    let job = match location.filter(|_| !args.no_wait) {
        Some(location) => {
            let show =
                |now: &Verification| redraw(&progress_line(Some(now.percent), &size(now.bytes)));
            let result =
                with_store(&location, async |store| plinth_backup::verify(store, show).await);
            redraw("");
            let Verification { rows, bytes, problems, percent, needs_key, .. } =
                result.map_err(failure)?;
            let state = if problems.is_empty() { "done" } else { "failed" }.to_owned();
            let retried = needs_key.then(in_cluster).and_then(Result::ok).flatten();
            retried.or(Some(JobStatus {
                url: location.url,
                state,
                rows,
                bytes,
                problems,
                percent: Some(percent),
                ..JobStatus::default()
            }))
        }
        None => in_cluster()?,
    };
    let Some(job) = job else { return Ok(()) };
    let is_intact = job.problems.is_empty();
    let intact =
        format!("{} is intact: {} rows and changes, {}", job.url, job.rows, size(job.bytes));
    print(ask, &json!(job), &if is_intact { intact } else { job.problems.join("\n") });
    is_intact
        .then_some(())
        .ok_or_else(|| Refused::new(FAILURE, format!("{} did not pass the verification", job.url)))
}
