//! Times a stalled recovery by the gateway's own clock. No I/O.
//!
//! The coordinators time recoveries too, but that clock begins again when they restart, and a coordinator that is still
//! starting has none.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time in which the coordinators elect a leader, or found a new group, if they can do so by themselves.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The time of the first observation without a ready epoch, unless a later one had such an epoch.
#[derive(Default)]
pub(crate) struct StallClock(Mutex<Option<Instant>>);

impl StallClock {
    /// Records an observation, and returns true if no epoch has been ready for longer than an election takes.
    pub(super) fn observe(&self, is_epoch_ready: bool) -> bool {
        let mut since = self.0.lock();
        *since = (!is_epoch_ready).then(|| since.unwrap_or_else(Instant::now));
        since.is_some_and(|since| since.elapsed() >= ELECTION_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_uninterrupted_outage_is_a_stall() {
        let clock = StallClock::default();
        let mut stalls = Vec::new();
        for is_epoch_ready in [false, false, true, false, false, false, false, true] {
            stalls.push(clock.observe(is_epoch_ready));
            tokio::time::advance(ELECTION_TIMEOUT / 2).await;
        }
        assert_eq!(stalls, [false, false, false, false, false, true, true, false]);
    }
}
