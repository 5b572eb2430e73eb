//! The tasks that call the logs: a puller for each tag, and a popper for each tag and log.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::log::{PopRequest, PullQuery};
use plinth_api::{CallError, ErrorCode};
use plinth_types::{Epoch, Tag, Version};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

use super::log_choice::{LogChoice, LogRoute};
use crate::support::background::backoff;
use crate::support::command::{Command, NextPull, PullPosition, TaskId};
use crate::support::env::Env;

/// An idle tag's pull waits this many times `pull_wait`.
const LAZY_WAIT_FACTOR: u32 = 4;

/// Pulls a tag until the driver stops responding. After a failure, the logs are tried in turn.
pub(super) async fn pull(
    env: Arc<Env>,
    epoch: Epoch,
    task: TaskId,
    mut logs: LogChoice,
    mut from: PullPosition,
) {
    let (Env { context, limits, commands, .. }, tag) = (&*env, task.tag);
    let (mut woken, mut failures, mut last_error) = (None, 0, None);
    // How often a log has reported that it has dropped the next mutations, since the last successful pull.
    let mut dropped = 0;
    loop {
        loop {
            while env.fault("storage.stands_still") {
                sleep(limits.retry_delay).await;
            }
            let is_lazy = woken.is_some();
            let wait = limits.pull_wait * if is_lazy { LAZY_WAIT_FACTOR } else { 1 };
            let PullPosition { after, known_committed } = from;
            let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
            let limit_bytes = pull_bytes(&env).await;
            let query = PullQuery { tag, epoch, after, known_committed, wait_ms, limit_bytes };
            let usual = wait + limits.peer_timeout;
            let call = logs.pull(context, query, is_lazy, usual);
            let Some(answer) = unless_woken(call, woken.take()).await else { continue };
            let answer = match answer {
                Ok(answer) => answer,
                Err(error) => {
                    // Only the first round of failures is logged.
                    if failures < logs.len() {
                        tracing::warn!(log = logs.target().address, %tag, %error, "the log can't be pulled from");
                    }
                    dropped += usize::from(error.code() == Some(ErrorCode::TransactionTooOld));
                    last_error = Some(error);
                    break;
                }
            };
            let (next, taken) = oneshot::channel();
            if commands.send(Command::Pulled(task, answer, next)).await.is_err() {
                return;
            }
            match taken.await {
                Ok(NextPull::Continue(position)) => {
                    (from, failures, dropped, last_error) = (position, 0, 0, None);
                }
                Ok(NextPull::Idle(position, wake)) => {
                    (from, failures, dropped, last_error, woken) =
                        (position, 0, 0, None, Some(wake));
                }
                Ok(NextPull::SwitchLog(position)) => {
                    from = position;
                    break;
                }
                Err(_) => return,
            }
        }
        failures += 1;
        logs.switch();
        // Each log is tried once before there is a pause.
        if failures >= logs.len() {
            let detail = last_error
                .as_ref()
                .map_or("no answer that can be applied".to_owned(), ToString::to_string);
            // The logs learn that a member has left its team a moment before the member does, and drop what it has not
            // pulled. That is no loss, so the first round of refusals only counts as a stall.
            if dropped > logs.len() {
                let (retry, retried) = oneshot::channel();
                let command = Command::Dropped(task, detail, retry);
                // If the driver restarts the copy, it drops `retry` and later spawns a new puller, so this one exits.
                if commands.send(command).await.is_err() || retried.await.is_err() {
                    return;
                }
            } else if commands.send(Command::Stalled(task, detail)).await.is_err() {
                return;
            }
            sleep(backoff(limits.retry_delay, failures / logs.len())).await;
        }
    }
}

/// Returns the size of the next pull. A deliberate fault limits the storage to 5 kB a second, as if it had little processor time.
async fn pull_bytes(env: &Env) -> u64 {
    if !env.fault("storage.slow_pull") {
        return env.limits.pull_bytes;
    }
    sleep(Duration::from_millis(200)).await;
    1_000
}

async fn unless_woken<T>(
    call: impl Future<Output = T>,
    woken: Option<oneshot::Receiver<()>>,
) -> Option<T> {
    let Some(woken) = woken else { return Some(call.await) };
    tokio::select! {
        biased;
        answer = call => Some(answer),
        _ = woken => None,
    }
}

/// Reports each new durable version to a log, which may then drop the tag's mutations up to it.
pub(super) async fn pop(
    env: Arc<Env>,
    epoch: Epoch,
    tag: Tag,
    log: LogRoute,
    mut durable: watch::Receiver<Version>,
) {
    let Env { context, limits, id: store, .. } = &*env;
    let mut popped = Version::ZERO;
    let mut round = 0;
    let mut failing_since = None;
    while durable.wait_for(|version| *version > popped).await.is_ok() {
        let version = *durable.borrow();
        let request = PopRequest { epoch, tag, store: *store, version };
        match log.pop(context, request, limits.peer_timeout).await {
            Ok(()) => {
                (popped, round, failing_since) = (version, 0, None);
                if tag == Tag::SYSTEM {
                    sleep(limits.pop_pause).await;
                }
            }
            Err(error) => {
                tracing::debug!(log = log.target.address, %tag, %error, "the log can't be popped");
                round += 1;
                // A log that has died is usually replaced sooner, and its route needs no check.
                let since = *failing_since.get_or_insert_with(Instant::now);
                let is_unreachable = matches!(error, CallError::Transport(_))
                    && since.elapsed() >= limits.peer_timeout;
                if is_unreachable && !env.fault("storage.uses_no_relays") {
                    env.log_routes.doubt(&log.target.address);
                }
                sleep(backoff(limits.retry_delay, round)).await;
            }
        }
    }
}
