//! `plinth check`: starts a replica check and follows its progress.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use plinth_api::check::{CheckPass, CheckStatus, LOST_KEYS, RepairedReplica, STATUS};
use serde_json::json;
use tokio::time::Instant;

use crate::connection::request::{ANSWER, Refused, Sent, exchange, failed};
use crate::flags::AskArgs;
use crate::output::cells::describe_size;
use crate::output::{FAILURE, fail, progress_line, redraw, say};

/// The flags of `plinth check`.
#[derive(Args, Clone, Debug)]
pub struct CheckArgs {
    /// Which cluster to check
    #[command(flatten)]
    pub ask: AskArgs,
    /// Slow the running check down to background speed instead of starting one
    #[arg(long)]
    pub cancel: bool,
}

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the cluster may be unavailable during a check.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long it may be unavailable at the start, when a wrong address is the more likely cause.
const START_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn check(args: &CheckArgs) -> ExitCode {
    run(args).unwrap_or_else(failed)
}

fn run(CheckArgs { ask, cancel }: &CheckArgs) -> Result<ExitCode, Refused> {
    if *cancel {
        let status = send(ask, &Sent::Delete, START_TIMEOUT)?;
        if ask.json {
            say(&json!(status));
        } else {
            say(&"the check continues at background speed");
        }
        return Ok(ExitCode::SUCCESS);
    }
    let pass = follow(ask, |pass| redraw(&progress_bar(pass)));
    redraw("");
    let pass = pass?;
    say(&if ask.json { json!(pass).to_string() } else { report(&pass) });
    let is_clean = pass.damaged.is_empty() && pass.skipped.is_empty();
    Ok(if is_clean {
        ExitCode::SUCCESS
    } else {
        fail(FAILURE, "a replica is damaged or was not compared")
    })
}

/// Starts a pass and returns it once it has finished.
fn follow(args: &AskArgs, show: impl Fn(&CheckPass)) -> Result<CheckPass, Refused> {
    loop {
        let mut status = send(args, &Sent::Post(&json!({})), START_TIMEOUT)?;
        let started = status.running.as_ref().map(|pass| pass.started_unix_ms);
        let is_ours = |pass: &CheckPass| Some(pass.started_unix_ms) == started;
        while let Some(pass) = status.running.take().filter(is_ours) {
            if !pass.fast {
                return Err(Refused::new(FAILURE, "the check was cancelled".to_owned()));
            }
            show(&pass);
            std::thread::park_timeout(POLL_INTERVAL);
            status = send(args, &Sent::Nothing, OUTAGE_TIMEOUT)?;
        }
        if let Some(pass) = status.last.filter(is_ours) {
            return Ok(pass);
        }
        // The cluster has lost the pass, as it does when all of it restarts. Start another.
    }
}

/// Sends a request, with retries. All three methods are idempotent.
fn send(args: &AskArgs, sent: &Sent<'_>, timeout: Duration) -> Result<CheckStatus, Refused> {
    let deadline = Instant::now() + timeout;
    loop {
        match exchange(args, STATUS.path, sent, ANSWER) {
            Err(refused) if refused.may_pass() && Instant::now() < deadline => {
                std::thread::park_timeout(POLL_INTERVAL);
            }
            answer => return answer?.read(),
        }
    }
}

fn progress_bar(pass: &CheckPass) -> String {
    progress_line(Some(pass.percent), &describe_size(pass.checked.keys, pass.checked.bytes))
}

fn report(pass: &CheckPass) -> String {
    let ms = pass.finished_unix_ms.unwrap_or(0).saturating_sub(pass.started_unix_ms);
    let checked = describe_size(pass.checked.keys, pass.checked.bytes);
    let mut lines = vec![format!("checked {checked} in {:.1} s", ms as f64 / 1e3)];
    for RepairedReplica { service, values, .. } in &pass.repaired {
        let noun = if *values == 1 { "value" } else { "values" };
        lines.push(format!("damaged: {values} {noun} of {service}, repaired from other replicas"));
    }
    lines.extend(pass.damaged.iter().map(|damage| format!("damaged: {damage}")));
    lines.extend(pass.lost_keys.iter().map(|key| format!("no replica can read the key {key:?}")));
    if pass.lost_keys.len() >= LOST_KEYS {
        lines.push(format!("only the first {LOST_KEYS} such keys are listed"));
    }
    lines.extend(
        pass.skipped.iter().map(|one| format!("not compared: {}: {}", one.service, one.reason)),
    );
    let verdict = match (pass.damaged.is_empty(), pass.skipped.is_empty()) {
        (true, true) => "all replicas agree",
        (true, false) => "no damage found, but the check is incomplete",
        (false, _) if !pass.lost_keys.is_empty() => {
            "delete these keys before you write them again, or restore them from a backup; then run `plinth check` again"
        }
        (false, _) => {
            "a damaged replica is rebuilt if its team has a verified copy; follow that with `plinth status`"
        }
    };
    lines.push(verdict.to_owned());
    lines.join("\n")
}
