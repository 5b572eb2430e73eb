//! `plinth backup` and `plinth restore`.

mod report;
mod restore;

use std::process::ExitCode;
use std::time::Duration;

use plinth_api::backup::{
    BackupStarted, BackupStatus, BackupStopped, JobStarted, JobStatus, StartBackup, Timelines,
    WhichBackup,
};
use plinth_backup::{Verification, format_point};
use plinth_system_config::backup::Location;
use serde_json::{Value, json};
use tokio::time::Instant;

pub(crate) use self::report::summary;
pub(crate) use self::restore::restore;
use crate::cli::{AccessArgs, AskArgs, BackupAction, BackupArgs, JobArgs, WhichArgs};
use crate::connection::bucket::{location, with_store};
use crate::connection::request::{Answer, Refused, Sent, exchange, failed, insist};
use crate::output::{FAILURE, USAGE, progress_line, redraw, say, size};

const STATUS: &str = "/v1/backup";
/// Longer than a gateway's own limit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(65);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a job may fail, or the cluster be unavailable, before the command stops waiting.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn backup(BackupArgs { ask, action }: &BackupArgs) -> ExitCode {
    exit(match action.as_ref().unwrap_or(&BackupAction::Status) {
        BackupAction::Start { backup, retention, interval, access } => {
            start(ask, backup, *retention, *interval, access)
        }
        BackupAction::Stop => stop(ask),
        BackupAction::Status => status(ask),
        BackupAction::Create(args) => create(ask, args),
        BackupAction::List(which) => list(ask, which),
        BackupAction::Verify(args) => verify(ask, args),
    })
}

fn exit(result: Result<(), Refused>) -> ExitCode {
    result.map_or_else(|refused| failed(refused.into()), |()| ExitCode::SUCCESS)
}

fn send(ask: &AskArgs, path: &str, sent: &Sent<'_>) -> Result<Answer, Refused> {
    exchange(ask, path, sent, REQUEST_TIMEOUT)
}

fn print(ask: &AskArgs, document: &Value, text: &str) {
    if ask.json { say(document) } else { say(&text) }
}

fn failure(error: anyhow::Error) -> Refused {
    Refused::new(FAILURE, format!("{error:#}"))
}

fn usage(error: anyhow::Error) -> Refused {
    Refused::new(USAGE, format!("{error:#}"))
}

fn named(WhichArgs { backup, access }: &WhichArgs) -> Result<Option<Location>, Refused> {
    match backup {
        Some(url) => location(url, access).map(Some).map_err(usage),
        None if *access == AccessArgs::default()
            || std::env::var_os("PLINTH_BACKUP_KEY_FILE").is_some() =>
        {
            Ok(None)
        }
        None => {
            Err(Refused::new(USAGE, "the flags for access to a backup need its URL".to_owned()))
        }
    }
}

fn start(
    ask: &AskArgs,
    url: &str,
    retention: Option<Duration>,
    interval: Option<Duration>,
    access: &AccessArgs,
) -> Result<(), Refused> {
    let retention_ms = retention.map(|retention| retention.as_secs() * 1_000);
    let interval_ms = interval.map(|interval| interval.as_secs() * 1_000);
    let request =
        StartBackup { location: location(url, access).map_err(usage)?, retention_ms, interval_ms };
    let started: BackupStarted = send(ask, STATUS, &Sent::Put(&json!(request)))?.read()?;
    if let Some(cluster) = started.other_cluster {
        eprintln!(
            "plinth: warning: cluster {cluster} also backs up to {url}; give each cluster its own prefix"
        );
    }
    let encryption = report::encryption(&started.location);
    let text = format!(
        "backing up to {url}, {encryption}; `plinth backup status` shows when it is restorable"
    );
    print(ask, &json!(started), &text);
    Ok(())
}

fn stop(ask: &AskArgs) -> Result<(), Refused> {
    let stopped: BackupStopped = send(ask, STATUS, &Sent::Delete)?.read()?;
    print(ask, &json!(stopped), "the continuous backup is off; its objects are kept");
    stopped.missing(format_point).map_or(Ok(()), |why| Err(Refused::new(FAILURE, why)))
}

fn status(ask: &AskArgs) -> Result<(), Refused> {
    let status: BackupStatus = insist(ask, STATUS, &Sent::Nothing)?.read()?;
    print(ask, &json!(status), &report::status(&status));
    Ok(())
}

fn list(ask: &AskArgs, which: &WhichArgs) -> Result<(), Refused> {
    let listed: Timelines = match named(which)? {
        Some(location) => {
            Timelines { timelines: with_store(&location, plinth_backup::list).map_err(failure)? }
        }
        None => send(ask, "/v1/backup/list", &Sent::Post(&json!({})))?.read()?,
    };
    print(ask, &json!(listed), &report::timelines(&listed.timelines));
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
    select: Select,
) -> Result<Option<JobStatus>, Refused> {
    if args.cancel {
        return cancel(ask, path, select).map(|()| None);
    }
    let request = WhichBackup { location: named(&args.which)? };
    let started: JobStarted = send(ask, path, &Sent::Post(&json!(request)))?.read()?;
    if args.no_wait {
        print(ask, &json!(started), "started; `plinth backup status` shows the progress");
        return Ok(None);
    }
    follow(ask, &started.id, select).and_then(unless_cancelled).map(Some)
}

fn create(ask: &AskArgs, args: &JobArgs) -> Result<(), Refused> {
    if let Some(job) = run_job(ask, args, "/v1/backup/create", |status| status.create)? {
        let point = format_point(job.point.unwrap_or_default());
        print(
            ask,
            &json!(job),
            &format!(
                "{} has the state of {point}: {} rows, {}",
                job.url,
                job.rows,
                size(job.bytes)
            ),
        );
    }
    Ok(())
}

fn verify(ask: &AskArgs, args: &JobArgs) -> Result<(), Refused> {
    let job = match named(&args.which)?.filter(|_| !args.no_wait) {
        Some(location) => {
            let show =
                |now: &Verification| redraw(&progress_line(Some(now.percent), &size(now.bytes)));
            let result =
                with_store(&location, async |store| plinth_backup::verify(store, show).await);
            redraw("");
            let Verification { rows, bytes, problems, percent, .. } = result.map_err(failure)?;
            let state = if problems.is_empty() { "done" } else { "failed" }.to_owned();
            Some(JobStatus {
                url: location.url,
                state,
                rows,
                bytes,
                problems,
                percent: Some(percent),
                ..JobStatus::default()
            })
        }
        None => run_job(ask, args, "/v1/backup/verify", |status| status.verify)?,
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

/// Selects one kind of job from the status.
type Select = fn(BackupStatus) -> Option<JobStatus>;

fn cancel(ask: &AskArgs, path: &str, select: Select) -> Result<(), Refused> {
    let running =
        select(insist(ask, STATUS, &Sent::Nothing)?.read()?).filter(|job| job.state == "running");
    let running =
        running.ok_or_else(|| Refused::new(FAILURE, "no such job is in progress".to_owned()))?;
    send(ask, path, &Sent::Delete)?;
    let job = follow(ask, &running.id, select)?;
    print(ask, &json!(job), &format!("the job is {}", job.state));
    Ok(())
}

fn unless_cancelled(job: JobStatus) -> Result<JobStatus, Refused> {
    if job.state == "cancelled" {
        Err(Refused::new(FAILURE, "the job was cancelled".to_owned()))
    } else {
        Ok(job)
    }
}

/// Shows a job's progress until it has ended.
fn follow(ask: &AskArgs, id: &str, select: Select) -> Result<JobStatus, Refused> {
    let mut healthy = Instant::now();
    let result = loop {
        let (trouble, is_final) = match send(ask, STATUS, &Sent::Nothing).and_then(Answer::read) {
            Ok(status) => match select(status).filter(|job| job.id == id) {
                None => {
                    break Err(Refused::new(
                        FAILURE,
                        "the job has ended, and another has replaced its status".to_owned(),
                    ));
                }
                Some(job) if job.state != "running" => break Ok(job),
                Some(job) => {
                    redraw(&progress_line(
                        job.percent,
                        &format!("{} rows, {}", job.rows, size(job.bytes)),
                    ));
                    job.error
                        .map_or((None, false), |error| (Some(error.message), error.needs_operator))
                }
            },
            Err(refused) => (Some(refused.message.clone()), !refused.may_pass()),
        };
        match trouble {
            Some(why) if is_final || healthy.elapsed() > PATIENCE => {
                let advice = "the cluster keeps retrying: see `plinth backup status`, or end the job with --cancel";
                break Err(Refused::new(FAILURE, format!("{why}; {advice}")));
            }
            Some(_) => {}
            None => healthy = Instant::now(),
        }
        std::thread::park_timeout(POLL_INTERVAL);
    };
    redraw("");
    result
}
