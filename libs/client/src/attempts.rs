//! Attempts, on ever newer knowledge of the layout, until one is done or time is up.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::{CallError, ErrorCode, standby};
use plinth_runtime::Runtime;
use plinth_types::Epoch;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::error::ClientError;
use crate::timeline::{self, Stage};
use crate::topology::{Followed, Topology};

/// The longest that one peer may take before another one is tried.
pub(crate) const PEER: Duration = Duration::from_millis(1_500);
/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(5);
/// The longest pause between two attempts.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// When something must be done, and how long that was.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    pub(crate) at: Instant,
    pub(crate) within: Duration,
}

impl Deadline {
    pub(crate) fn after(within: Duration) -> Deadline {
        Deadline { at: Instant::now() + within, within }
    }

    pub(crate) fn at(at: Instant) -> Deadline {
        Deadline { at, within: at.saturating_duration_since(Instant::now()) }
    }

    pub(crate) fn left(&self) -> Duration {
        self.at.saturating_duration_since(Instant::now())
    }
}

/// What an attempt came to.
pub(crate) enum Attempt<T> {
    Done(T),
    Again(String),
}

/// Attempts until a deadline.
pub(crate) struct Attempts<'a> {
    topology: watch::Receiver<Option<Arc<Topology>>>,
    followed: &'a Followed,
    deadline: Deadline,
    /// How long to wait before the next attempt; none before the first.
    pause: Option<Duration>,
    last: Option<String>,
    /// The epoch of the last attempt.
    epoch: Option<Epoch>,
    /// The latest refusal by a commit proxy that limits writes in that epoch.
    throttling: Option<String>,
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(followed: &'a Followed, deadline: Deadline) -> Attempts<'a> {
        Attempts {
            topology: followed.watch(),
            followed,
            deadline,
            pause: None,
            last: None,
            epoch: None,
            throttling: None,
        }
    }

    /// What to make the next attempt on, and the time that is left for it: an epoch that accepts
    /// commits.
    pub(crate) async fn next(&mut self) -> Result<(Arc<Topology>, Duration), ClientError> {
        let usable: fn(&Topology) -> bool = if self.followed.is_restorer {
            |topology| topology.live.accepting_commits
        } else {
            // The cluster may turn out to be a standby, which would discard a commit.
            |topology| topology.live.accepting_commits && !topology.backups().is_role_unknown
        };
        self.next_where(usable).await
    }

    /// The same with any epoch, however little of it works.
    pub(crate) async fn next_in_any_state(
        &mut self,
    ) -> Result<(Arc<Topology>, Duration), ClientError> {
        self.next_where(|_| true).await
    }

    async fn next_where(
        &mut self,
        usable: fn(&Topology) -> bool,
    ) -> Result<(Arc<Topology>, Duration), ClientError> {
        let current = self.pause.is_none().then(|| self.topology.borrow_and_update().clone());
        let left = self.deadline.left();
        let (topology, left) = match current.flatten() {
            Some(topology) if usable(&topology) && !left.is_zero() => (topology, left),
            _ => self.wait_for(usable).boxed().await?,
        };
        topology.check_level()?;

        if self.epoch.replace(topology.epoch()).is_some_and(|last| last != topology.epoch()) {
            timeline::reassign(Stage::OF_ATTEMPT, Stage::Recovery);
            self.throttling = None;
        }

        // This also stops the expiry of leases and idempotency records, whose rows are incomplete until the end.
        if let Some(fence) = topology.fence()
            && fence.whole_restore().is_some()
            && !self.followed.is_restorer
        {
            if let Some(refusal) = standby::refusal(fence) {
                return Err(ClientError::Refused(Box::new(refusal)));
            }
            let detail = "the cluster is being restored from a backup".to_owned();
            return Err(ClientError::Unavailable { within_ms: 0, detail });
        }
        Ok((topology, left))
    }

    async fn wait_for(
        &mut self,
        usable: fn(&Topology) -> bool,
    ) -> Result<(Arc<Topology>, Duration), ClientError> {
        if let Some(pause) = self.pause {
            let _stage = timeline::enter(self.unless_throttled(Stage::Retry));
            // A new layout is worth an attempt at once; else the same peers get a moment.
            tokio::select! {
                biased;
                _ = self.topology.changed() => self.pause = Some(PAUSE),
                () = sleep_until((Instant::now() + pause).min(self.deadline.at)) => {}
            }
        }

        let _stage = timeline::enter(Stage::Recovery);
        let open = self
            .topology
            .wait_for(|topology| topology.as_ref().is_some_and(|topology| usable(topology)));
        let current = match timeout_at(self.deadline.at, open).await {
            Ok(Ok(current)) => current.clone(),
            Ok(Err(_)) | Err(_) => None,
        };
        let left = self.deadline.left();
        let reason = match current {
            Some(topology) if !left.is_zero() => return Ok((topology, left)),
            Some(_) => "earlier steps of the request have used up its time",
            None if self.followed.look(|it| it.backups().is_role_unknown) == Some(true) => {
                "no gateway has found out yet whether the cluster was a standby before `plinth recover`"
            }
            None => "no director tells the layout",
        };
        Err(ClientError::Unavailable {
            within_ms: u64::try_from(self.deadline.within.as_millis()).unwrap_or(u64::MAX),
            detail: self.last.take().unwrap_or_else(|| reason.to_owned()),
        })
    }

    /// Notes that an attempt has done a part of the work, so that the next one begins without a pause.
    pub(crate) fn progressed(&mut self) {
        self.pause = None;
    }

    /// Sets the reason that is reported if the time runs out, without delaying the next attempt.
    pub(crate) fn set_reason(&mut self, why: &str) {
        self.last = Some(why.to_owned());
    }

    /// Notes that the last attempt at a commit was refused because the cluster limits writes.
    pub(crate) fn throttled(&mut self, why: String) {
        timeline::reassign(&[Stage::Commit], Stage::Throttled);
        self.throttling = Some(why);
    }

    pub(crate) fn unless_throttled(&self, stage: Stage) -> Stage {
        if self.throttling.is_some() { Stage::Throttled } else { stage }
    }

    /// Adds the throttling to the error at the deadline. The last attempt usually times out before it can be refused.
    pub(crate) fn explain(&self, mut error: ClientError) -> ClientError {
        if let Some(why) = &self.throttling
            && let ClientError::Unavailable { detail, .. }
            | ClientError::CommitUnknownResult(detail) = &mut error
        {
            *detail = if detail == why {
                format!("commits are throttled: {why}")
            } else {
                format!("commits are throttled: {why}; the last attempt: {detail}")
            };
        }
        error
    }

    pub(crate) fn failed(&mut self, why: String) {
        self.followed.doubt();
        self.last = Some(why);
        self.pause = Some(self.pause.map_or(PAUSE, |pause| (pause * 2).min(MAX_PAUSE)));
    }
}

/// An attempt that had no effect is worth another one, unless the cluster will always refuse it, or until
/// somebody makes room.
pub(crate) fn retry<T>(error: CallError) -> Result<Attempt<T>, ClientError> {
    match error {
        CallError::Problem(problem)
            if !problem.retryable || problem.code == ErrorCode::DiskFull =>
        {
            Err(ClientError::Refused(problem))
        }
        other => Ok(Attempt::Again(other.to_string())),
    }
}

/// Reads have no effect, so whatever happened they are worth another attempt.
pub(crate) fn retry_read<T>(error: CallError) -> Result<Attempt<T>, ClientError> {
    match error {
        CallError::Problem(problem)
            if !problem.retryable && problem.code != ErrorCode::DeadlineExceeded =>
        {
            Err(ClientError::Refused(problem))
        }
        other => Ok(Attempt::Again(other.to_string())),
    }
}

/// Returns a random time up to `maximum`.
pub(crate) fn jitter(runtime: &Runtime, maximum: Duration) -> Duration {
    let maximum = u64::try_from(maximum.as_micros()).unwrap_or(u64::MAX);
    Duration::from_micros(runtime.random_u64() % maximum.saturating_add(1))
}
