//! The tasks that speak to the logs: one pulls a tag, one a log and tag pops.

use std::time::Duration;

use plinth_api::log::{POP, PULL, PopRequest, PullAnswer, PullQuery, ShardPull};
use plinth_api::{CallError, ErrorCode, Target};
use plinth_service::Context;
use plinth_types::{Epoch, StoreId, Tag, Version};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::config::Limits;
use crate::driver::Command;
use crate::shared_calls::SharedCalls;

/// An idle tag's pull waits this many times `pull_wait`.
const LAZY_WAIT_FACTOR: u32 = 4;

/// A task that ends when nobody wants its work any more.
pub(crate) struct Task(JoinHandle<Option<()>>);

impl Task {
    pub(crate) const fn new(task: JoinHandle<Option<()>>) -> Task {
        Task(task)
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A log, as one tag calls it.
#[derive(Clone)]
pub(crate) struct LogRoute {
    pub(crate) target: Target,
    /// Present if the tag is one of several shards.
    pub(crate) shared: Option<SharedCalls>,
}

impl LogRoute {
    async fn pull(
        &self,
        context: &Context,
        mut query: PullQuery,
        is_lazy: bool,
        timeout: Duration,
    ) -> Result<PullAnswer, CallError> {
        if let Some(shared) = &self.shared {
            if let Some(answer) = shared.pull(ShardPull { query: query.clone(), is_lazy }).await? {
                return Ok(answer);
            }
            // The waiting is over; this call only fetches the entries or the error.
            query.wait_ms = 0;
        }
        context.peers().call(&self.target, &PULL, &query, Some(query.epoch), timeout).await
    }

    async fn pop(
        &self,
        context: &Context,
        request: PopRequest,
        timeout: Duration,
    ) -> Result<(), CallError> {
        if let Some(shared) = &self.shared
            && shared.pop(request.clone()).await?.is_some()
        {
            return Ok(());
        }
        let epoch = Some(request.epoch);
        context.peers().call(&self.target, &POP, &request, epoch, timeout).await.map(drop)
    }
}

/// From where to pull on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    pub(crate) after: Version,
    pub(crate) known_committed: Version,
}

/// How the driver took an answer.
pub(crate) enum Next {
    /// It was applied.
    Go(Place),
    /// It was applied, and the next pull may wait for the tag's next mutation until this channel closes.
    Idle(Place, oneshot::Receiver<()>),
    /// It could not be: another log may do better.
    Other(Place),
}

/// What a pull brought, for the driver to apply.
pub(crate) struct Pulled {
    /// The assignment that the pull belongs to.
    pub(crate) session: u64,
    pub(crate) tag: Tag,
    pub(crate) answer: PullAnswer,
    /// Dropped where there is nothing more to pull.
    pub(crate) next: oneshot::Sender<Next>,
}

/// What a puller is to do.
pub(crate) struct Pull {
    pub(crate) session: u64,
    pub(crate) epoch: Epoch,
    pub(crate) tag: Tag,
    /// Logs that hold the tag, best first; at least one.
    pub(crate) logs: Vec<LogRoute>,
    pub(crate) from: Place,
}

/// Pulls a tag until the driver wants no more.
pub(crate) fn pull(
    context: &Context,
    limits: Limits,
    pull: Pull,
    commands: mpsc::Sender<Command>,
) -> Task {
    let task = pull_on(context.clone(), limits, pull, commands);
    Task(context.scope().spawn("pulling", task))
}

async fn pull_on(context: Context, limits: Limits, pull: Pull, commands: mpsc::Sender<Command>) {
    let Pull { session, epoch, tag, logs, mut from } = pull;
    let mut woken = None;
    let mut failures = 0;
    let mut last_error = None;
    // Logs in a row that have dropped what is to come next.
    let mut dropped = 0;
    for log in logs.iter().cycle() {
        loop {
            let is_lazy = woken.is_some();
            let wait = limits.pull_wait * if is_lazy { LAZY_WAIT_FACTOR } else { 1 };
            let Place { after, known_committed } = from;
            let (wait_ms, limit_bytes) =
                (u64::try_from(wait.as_millis()).unwrap_or(u64::MAX), limits.pull_bytes);
            let query = PullQuery { tag, epoch, after, known_committed, wait_ms, limit_bytes };
            let call = log.pull(&context, query, is_lazy, wait + limits.peer_timeout);
            let Some(answer) = unless_woken(call, woken.take()).await else { continue };
            let answer = match answer {
                Ok(answer) => answer,
                Err(error) => {
                    // Said once, not at each attempt.
                    if failures < logs.len() {
                        tracing::warn!(log = log.target.address, %tag, %error, "the log can't be pulled from");
                    }
                    let is_dropped = error.code() == Some(ErrorCode::TransactionTooOld);
                    dropped = if is_dropped { dropped + 1 } else { 0 };
                    last_error = Some(error);
                    break;
                }
            };
            let (next, taken) = oneshot::channel();
            let pulled = Pulled { session, tag, answer, next };
            if commands.send(Command::Pulled(pulled)).await.is_err() {
                return;
            }
            match taken.await {
                Ok(Next::Go(on)) => {
                    (from, failures, dropped, last_error) = (on, 0, 0, None);
                }
                Ok(Next::Idle(on, wake)) => {
                    (from, failures, dropped, last_error, woken) = (on, 0, 0, None, Some(wake));
                }
                Ok(Next::Other(on)) => {
                    from = on;
                    break;
                }
                Err(_) => return,
            }
        }
        failures += 1;
        // Each log is tried once before there is a pause.
        if failures >= logs.len() {
            let detail = last_error
                .as_ref()
                .map_or("no answer that can be applied".to_owned(), ToString::to_string);
            if dropped >= logs.len() {
                let (retry, retried) = oneshot::channel();
                let command = Command::Dropped { session, tag, detail, retry };
                // What begins a copy again follows the logs anew, by another puller.
                if commands.send(command).await.is_err() || retried.await.is_err() {
                    return;
                }
            } else if commands.send(Command::Stuck { session, tag, detail }).await.is_err() {
                return;
            }
            sleep(pause(limits.retry_delay, failures / logs.len())).await;
        }
    }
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

/// Longer from round to round, up to 16 times.
pub(crate) fn pause(first: Duration, round: usize) -> Duration {
    let doublings = u32::try_from(round.saturating_sub(1)).unwrap_or(u32::MAX).min(4);
    first.saturating_mul(1 << doublings)
}

/// What a popper is to do.
pub(crate) struct Pop {
    pub(crate) epoch: Epoch,
    pub(crate) tag: Tag,
    pub(crate) store: StoreId,
    pub(crate) log: LogRoute,
    /// What is durable.
    pub(crate) durable: watch::Receiver<Version>,
}

/// Tells a log what is durable, whenever that changes.
pub(crate) fn pop(context: &Context, limits: Limits, pop: Pop) -> Task {
    Task(context.scope().spawn("popping", pop_on(context.clone(), limits, pop)))
}

async fn pop_on(context: Context, limits: Limits, pop: Pop) {
    let Pop { epoch, tag, store, log, mut durable } = pop;
    let mut popped = Version::ZERO;
    let mut round = 0;
    while durable.wait_for(|version| *version > popped).await.is_ok() {
        let version = *durable.borrow();
        let request = PopRequest { epoch, tag, store, version };
        match log.pop(&context, request, limits.peer_timeout).await {
            Ok(()) => {
                (popped, round) = (version, 0);
                if tag == Tag::SYSTEM {
                    sleep(limits.pop_pause).await;
                }
            }
            Err(error) => {
                tracing::debug!(log = log.target.address, %tag, %error, "the log can't be popped");
                round += 1;
                sleep(pause(limits.retry_delay, round)).await;
            }
        }
    }
}
