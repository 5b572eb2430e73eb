//! The state of one tag's puller. After each pull it waits for the driver's permission for the next.
//!
//! | state | when | ends |
//! |---|---|---|
//! | blocked | the window is full of committed changes | when a flush has made room |
//! | paused | the tag has caught up; one later pull brings many batches | after `pull_pause`, or when a request needs the tag |
//! | idle | one of several shards has nothing new; its pull waits at the log for a mutation of this tag | with that mutation, or when a request needs a newer version |
//!
//! The only shard of a cluster is never idle.

use plinth_types::Version;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::shard::stream::Stream;
use crate::support::command::{NextPull, PullPosition};

/// A puller that waits for its next step.
pub(crate) struct Puller {
    pub(crate) next: oneshot::Sender<NextPull>,
    /// True if its last pull brought no mutation.
    pub(crate) is_quiet: bool,
}

#[derive(Default)]
enum State {
    /// A pull is in flight or being applied, or there is no puller.
    #[default]
    Running,
    Blocked(Puller),
    Paused(Puller, Instant),
    /// Dropping the sender ends the wait at the log. The puller closes the channel when that wait ends by itself.
    Idle(oneshot::Sender<()>),
}

#[derive(Default)]
pub(crate) struct Pull {
    state: State,
    /// The newest version that a request has needed.
    wanted: Version,
    last_read: Option<Instant>,
    /// Tells the puller which version a request waits for, if its log may be behind.
    awaited: Option<watch::Sender<Version>>,
    /// The version up to which the poppers let the logs drop the tag.
    poppable: Option<watch::Sender<Version>>,
    /// The reason why neither the logs nor a copy make progress.
    pub(super) stall: Option<String>,
    /// True if the logs have dropped mutations that this member does not have.
    pub(crate) has_lost_data: bool,
}

impl Pull {
    pub(crate) fn position(stream: &Stream) -> PullPosition {
        PullPosition { after: stream.version(), known_committed: stream.known_committed() }
    }

    /// Opens a channel for new poppers. Earlier poppers exit once they have delivered their last version.
    pub(crate) fn start_popping(&mut self, durable: Version) -> watch::Receiver<Version> {
        self.poppable.insert(watch::Sender::new(durable)).subscribe()
    }

    /// Opens the channel through which a new puller learns what requests wait for. An epoch in which every log has every
    /// commit needs none.
    pub(crate) fn start_awaiting(&mut self, logs_may_lag: bool) -> Option<watch::Sender<Version>> {
        self.awaited = logs_may_lag.then(|| watch::Sender::new(Version::ZERO));
        self.awaited.clone()
    }

    /// Records that a request waits for a version which has not been applied.
    pub(super) fn await_version(&self, version: Version) {
        if let Some(awaited) = self.awaited.as_ref().filter(|it| *it.borrow() < version) {
            awaited.send_replace(version);
        }
    }

    pub(crate) fn pop(&self, version: Version) {
        if let Some(poppable) = &self.poppable {
            poppable.send_replace(version);
        }
    }

    /// Lets the puller continue at once.
    pub(crate) fn proceed(&mut self, puller: Puller, stream: &Stream) {
        let position = Pull::position(stream);
        let (state, step) = if puller.is_quiet && stream.may_idle() && !self.is_wanted(stream) {
            let (wake, woken) = oneshot::channel();
            (State::Idle(wake), NextPull::Idle(position, woken))
        } else {
            (State::Running, NextPull::Continue(position))
        };
        self.state = state;
        let _ = puller.next.send(step);
    }

    pub(crate) fn block(&mut self, puller: Puller) {
        self.state = State::Blocked(puller);
    }

    pub(crate) fn is_blocked(&self) -> bool {
        matches!(self.state, State::Blocked(_))
    }

    pub(super) fn unblock(&mut self, stream: &Stream) {
        match std::mem::take(&mut self.state) {
            State::Blocked(it) => drop(it.next.send(NextPull::Continue(Pull::position(stream)))),
            other => self.state = other,
        }
    }

    pub(crate) fn pause(&mut self, puller: Puller, until: Instant) {
        self.state = State::Paused(puller, until);
    }

    pub(crate) fn paused_until(&self) -> Option<Instant> {
        if let State::Paused(_, until) = self.state { Some(until) } else { None }
    }

    pub(crate) fn end_pause(&mut self, stream: &Stream) {
        match std::mem::take(&mut self.state) {
            State::Paused(puller, _) => self.proceed(puller, stream),
            other => self.state = other,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(&self.state, State::Idle(wake) if !wake.is_closed())
    }

    pub(super) fn end_idling(&mut self) {
        if matches!(self.state, State::Idle(_)) {
            self.state = State::Running;
        }
    }

    /// Records that a request needs a version. Returns true if the puller must be woken for it.
    pub(super) fn want(&mut self, version: Version) -> bool {
        self.wanted = self.wanted.max(version);
        matches!(self.state, State::Idle(_))
    }

    pub(crate) fn is_wanted(&self, stream: &Stream) -> bool {
        stream.version() < self.wanted
    }

    pub(crate) fn record_read(&mut self, now: Instant) {
        self.last_read = Some(now);
    }

    pub(crate) fn last_read(&self) -> Option<Instant> {
        self.last_read
    }

    /// Makes a waiting puller exit. Requests outlive an assignment, so their demand is kept.
    pub(super) fn end_assignment(&mut self) {
        (self.state, self.stall, self.has_lost_data) = (State::Running, None, false);
    }

    /// Forgets the puller and the demand for it, when a copy begins again.
    pub(super) fn forget_puller(&mut self) {
        (self.state, self.wanted, self.last_read) = (State::Running, Version::ZERO, None);
    }
}
