//! One watch of a stream, while it waits for something to report.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_service::Failure;
use plinth_types::Version;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

use super::patience::RETRY;
use crate::execute::RangeWatch;

/// The interval of `progress_notify`. A quiet watch also checks its caller's grant this often.
const TICK: Duration = Duration::from_secs(5);

pub(super) struct Slot {
    pub(super) id: i64,
    pub(super) watch: Box<RangeWatch>,
    /// Closed when the watch has ended. Its id may then belong to another.
    alive: oneshot::Receiver<()>,
    next_tick: Instant,
    /// True if some of the watched keys cannot be read.
    pub(super) is_lost: bool,
}

/// A slot that has something to report.
pub(super) type Woken = (Slot, Option<Stop>);

/// Why a watch cannot go on.
pub(super) enum Stop {
    /// Its history is gone, and a new watch can start at this version.
    Compacted(Version),
    Failed(Failure),
}

impl Slot {
    /// Returns the slot, and a handle that ends it when dropped.
    pub(super) fn new(id: i64, watch: Box<RangeWatch>) -> (Slot, oneshot::Sender<()>) {
        let (handle, alive) = oneshot::channel();
        (Slot { id, watch, alive, next_tick: Instant::now() + TICK, is_lost: false }, handle)
    }

    pub(super) fn has_ended(&mut self) -> bool {
        self.alive.try_recv() != Err(oneshot::error::TryRecvError::Empty)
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
        let mut contact = self.watch.contact();
        while contact.lost().is_some() == self.is_lost {
            let goal = Some(*goals.borrow_and_update()).filter(|goal| reported < *goal);
            let within = self.next_tick.saturating_duration_since(Instant::now());
            let waited = tokio::select! {
                biased;
                _ = &mut self.alive => return None,
                () = contact.changed() => continue,
                Ok(()) = goals.changed(), if goal.is_none() => continue,
                waited = self.watch.wait_until(goal, within) => waited,
            };
            let stop = match waited {
                Ok(_) => None,
                Err(Failure(problem)) if problem.code == ErrorCode::HistoryGone => {
                    // No storage reports the start of its history, and clients read the keys again anyway.
                    let latest = Box::pin(self.watch.latest_version()).await.unwrap_or_default();
                    Some(Stop::Compacted(latest.max(self.watch.version().plus(2))))
                }
                Err(Failure(problem)) if problem.retryable => {
                    sleep(RETRY).await;
                    continue;
                }
                Err(failure) => Some(Stop::Failed(failure)),
            };
            return Some((self, stop));
        }
        self.is_lost = !self.is_lost;
        Some((self, None))
    }
}
