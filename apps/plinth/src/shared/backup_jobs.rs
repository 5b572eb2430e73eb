//! Names a backup, and follows or cancels a job, for `plinth backup` and `plinth restore`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use plinth_api::backup::{BackupStatus, JobStatus};
use plinth_system_config::backup::Location;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::connection::bucket::location;
use crate::connection::request::{Answer, Refused, Sent, exchange, failed, insist};
use crate::flags::{AccessArgs, AskArgs, WhichArgs};
use crate::output::{ErrorKind, FAILURE, USAGE, progress_line, redraw, say, size};

pub(crate) const STATUS: &str = "/v1/backup";
/// Longer than a gateway's own limit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(65);
/// The pause between requests for a job's status is a tenth of the job's time so far, within these bounds.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// How long a job may fail, or the cluster be unavailable, before the command stops waiting.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn exit(result: Result<(), Refused>) -> ExitCode {
    result.map_or_else(failed, |()| ExitCode::SUCCESS)
}

pub(crate) fn send(ask: &AskArgs, path: &str, sent: &Sent<'_>) -> Result<Answer, Refused> {
    exchange(ask, path, sent, REQUEST_TIMEOUT)
}

pub(crate) fn print(ask: &AskArgs, document: &Value, text: &str) {
    if ask.json { say(document) } else { say(&text) }
}

pub(crate) fn usage(error: anyhow::Error) -> Refused {
    Refused::new(USAGE, format!("{error:#}"))
}

pub(crate) fn named(WhichArgs { backup, access }: &WhichArgs) -> Result<Option<Location>, Refused> {
    let variable = std::env::var_os("PLINTH_BACKUP_KEY_FILE").map(PathBuf::from);
    // The variable is meant for commands that name a backup, but another key must not be ignored.
    let has_only_variable = variable.is_some() && access.key_file == variable;
    match backup {
        Some(url) => location(url, access).map(Some).map_err(usage),
        None if *access == AccessArgs::default() || has_only_variable => Ok(None),
        None => {
            Err(Refused::new(USAGE, "the flags for access to a backup need its URL".to_owned()))
        }
    }
}

/// Selects one kind of job from the status.
pub(crate) type Select = fn(BackupStatus) -> Option<JobStatus>;

pub(crate) fn cancel(ask: &AskArgs, path: &str, select: Select) -> Result<(), Refused> {
    let running =
        select(insist(ask, STATUS, &Sent::Nothing)?.read()?).filter(|job| job.state == "running");
    let running = running.ok_or_else(|| {
        Refused::of_kind(ErrorKind::NotFound, "no such job is in progress".to_owned())
    })?;
    send(ask, path, &Sent::Delete)?;
    let job = follow(ask, &running.id, select)?;
    print(ask, &json!(job), &format!("the job is {}", job.state));
    Ok(())
}

pub(crate) fn unless_cancelled(job: JobStatus) -> Result<JobStatus, Refused> {
    if job.state != "cancelled" {
        return Ok(job);
    }
    let message = match job.problems.as_slice() {
        [] => "the job was cancelled".to_owned(),
        problems => format!("the job was cancelled: {}", problems.join("\n")),
    };
    Err(Refused::new(FAILURE, message))
}

/// Shows a job's progress until it has ended.
pub(crate) fn follow(ask: &AskArgs, id: &str, select: Select) -> Result<JobStatus, Refused> {
    let began = Instant::now();
    let mut healthy = began;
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
                break Err(Refused::of_kind(ErrorKind::UnknownOutcome, format!("{why}; {advice}")));
            }
            Some(_) => {}
            None => healthy = Instant::now(),
        }
        std::thread::park_timeout((began.elapsed() / 10).clamp(MIN_PAUSE, MAX_PAUSE));
    };
    redraw("");
    result
}
