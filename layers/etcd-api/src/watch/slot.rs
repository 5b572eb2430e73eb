//! One watch of a stream, while it waits for something to report.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_data::watch::RangeWatch;
use plinth_service::Failure;
use plinth_types::Version;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

use crate::patience::RETRY;

/// The interval of `progress_notify`. A quiet watch also checks its caller's grant this often.
const TICK: Duration = Duration::from_secs(5);
/// A watch that cannot be served for this long is cancelled. That happens only if its stream has watches that can be served;
/// otherwise the stream has ended earlier, and the client resumes.
const OUTAGE_LIMIT: Duration = Duration::from_secs(60);

pub(super) struct Slot {
    pub(super) id: i64,
    pub(super) watch: Box<RangeWatch>,
    /// Closed when the watch has ended. Its id may then belong to another.
    alive: oneshot::Receiver<()>,
    next_tick: Instant,
    /// The time since which the watch cannot be served.
    lost_since: Option<Instant>,
    /// True if the last request for the watch's changes has failed. Its keys may be readable all the same.
    has_failed: bool,
}

/// A slot that has something to report.
pub(super) type Woken = (Slot, Option<Stop>);

/// Why a watch cannot go on.
pub(super) enum Stop {
    /// Its history is gone, and a new watch can start at this version.
    Compacted(Version),
    /// Its changes have been unavailable for [`OUTAGE_LIMIT`].
    Unavailable,
    Failed(Failure),
}

impl Slot {
    /// Returns the slot, and a handle that ends it when dropped.
    pub(super) fn new(id: i64, watch: Box<RangeWatch>) -> (Slot, oneshot::Sender<()>) {
        let (handle, alive) = oneshot::channel();
        (
            Slot {
                id,
                watch,
                alive,
                next_tick: Instant::now() + TICK,
                lost_since: None,
                has_failed: false,
            },
            handle,
        )
    }

    pub(super) fn has_ended(&mut self) -> bool {
        self.alive.try_recv() != Err(oneshot::error::TryRecvError::Empty)
    }

    pub(super) fn is_lost(&self) -> bool {
        self.lost_since.is_some()
    }

    /// Returns true once in each interval.
    pub(super) fn take_tick(&mut self) -> bool {
        let now = Instant::now();
        let is_due = self.next_tick <= now;
        if is_due {
            self.next_tick = now + TICK;
        }
        is_due
    }

    /// Waits for changes, a tick, a change of contact, or until the stream's goal is reached. Returns `None` if the
    /// watch has ended meanwhile.
    pub(super) async fn wait(mut self, mut goals: watch::Receiver<Version>) -> Option<Woken> {
        // Catching up may advance the watch, but the machine knows only this version.
        let reported = self.watch.version();
        let (mut contact, began) = (self.watch.contact(), Instant::now());
        while (contact.lost().is_some() || self.has_failed) == self.is_lost() {
            if self.lost_since.is_some_and(|since| since.elapsed() >= OUTAGE_LIMIT) {
                return Some((self, Some(Stop::Unavailable)));
            }

            let goal = Some(*goals.borrow_and_update()).filter(|goal| reported < *goal);
            // After a failure, the recovery is reported at once.
            let within = if self.has_failed {
                Duration::ZERO
            } else {
                self.next_tick.saturating_duration_since(Instant::now())
            };
            let waited = tokio::select! {
                biased;
                _ = &mut self.alive => return None,
                () = contact.changed() => continue,
                Ok(()) = goals.changed(), if goal.is_none() => continue,
                waited = self.watch.wait_until(goal, within) => waited,
            };

            // A watch that waits for its turn at a busy gateway is given more time.
            let is_waiting =
                |it: &Failure| it.0.code == ErrorCode::Overloaded && began.elapsed() < OUTAGE_LIMIT;
            self.has_failed = waited.as_ref().is_err_and(|it| self.has_failed || !is_waiting(it));
            let stop = match waited {
                Ok(_) => None,
                Err(Failure(problem)) if problem.code == ErrorCode::HistoryGone => {
                    Some(Stop::Compacted(Box::pin(self.watch.oldest_start(&problem)).await))
                }
                Err(Failure(problem)) if problem.is_transient() => {
                    sleep(RETRY).await;
                    continue;
                }
                Err(failure) => Some(Stop::Failed(failure)),
            };
            return Some((self, stop));
        }
        self.lost_since = self.lost_since.xor(Some(Instant::now()));
        Some((self, None))
    }
}
