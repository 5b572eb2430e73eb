//! Decides whether a worker keeps restarting.

use std::collections::VecDeque;
use std::time::Duration;

use plinth_api::foreman::RESTART_WINDOW;
use plinth_types::ServiceKind;

/// A worker keeps restarting once it has exited this often within [`RESTART_WINDOW`].
const MIN_EXITS: u32 = 3;
/// The shortest time without an exit after which a worker counts as steady again.
const MIN_STEADY: Duration = Duration::from_secs(10);

/// The times of a worker's unexpected exits, oldest first.
#[derive(Debug, Default)]
pub(super) struct Restarts(VecDeque<Duration>);

impl Restarts {
    pub(super) fn record(&mut self, now: Duration) {
        self.0.retain(|exit| *exit + RESTART_WINDOW > now);
        self.0.push_back(now);
    }

    /// Returns the number of recent exits, or `None` if they are few or have stopped.
    pub(super) fn count(&self, now: Duration) -> Option<u32> {
        let (first, last) = (*self.0.front()?, *self.0.back()?);
        let count = u32::try_from(self.0.len()).ok().filter(|count| *count >= MIN_EXITS)?;

        // The wait follows the worker's own rhythm: a slow loop stays reported, and a repaired fast one clears soon.
        let steady = (2 * (last - first) / (count - 1)).max(MIN_STEADY);
        (now < last + steady).then_some(count)
    }
}

/// Returns true if workers of this kind exit at the end of each epoch.
pub(super) const fn serves_one_epoch(kind: ServiceKind) -> bool {
    use ServiceKind::{CommitProxy, Director, Resolver, Sequencer};
    matches!(kind, Director | Sequencer | CommitProxy | Resolver)
}

/// Returns true if a process has chosen to exit, as opposed to a panic, a signal or wrong options.
pub(super) fn is_orderly(last_words: &str) -> bool {
    matches!(last_words.split(':').next(), Some("exited with status 0" | "exited with status 1"))
}
