//! Limits the time for which readers' reservations delay writers. No I/O.
//!
//! These reservations are granted in *rounds*. All that are waiting when a round begins take part in it, and it ends with
//! the last of them. A pause of four times its length follows, so rounds take at most a fifth of the time, however many
//! readers and gateways there are.

use std::time::Duration;

use tokio::time::Instant;

/// The length of a pause, relative to the round before it.
const PAUSE_FACTOR: u32 = 4;
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);

/// The current or last round.
#[derive(Default)]
pub(crate) struct Pacer {
    began: Option<Instant>,
    /// The latest end of a reservation.
    ended: Option<Instant>,
    members: usize,
}

impl Pacer {
    /// Returns the time at which a request that `arrived` should ask again, or `None` if it may [join](Pacer::join) now.
    pub(crate) fn wait_until(&self, arrived: Instant, now: Instant) -> Option<Instant> {
        let began = self.began?;
        let next_round = |end: Instant| end + ((end - began) * PAUSE_FACTOR).max(SHORTEST_PAUSE);
        if self.members > 0 {
            // Latecomers could prolong a round forever.
            return (arrived > began).then(|| next_round(now));
        }
        self.ended.map(next_round).filter(|next| now < *next)
    }

    pub(crate) fn members(&self) -> usize {
        self.members
    }

    pub(crate) fn join(&mut self, now: Instant) {
        if self.members == 0 {
            self.began = Some(now);
        }
        self.members += 1;
    }

    /// Records that a member was released or expired `at` some time.
    pub(crate) fn leave(&mut self, at: Instant) {
        self.members -= 1;
        self.ended = self.ended.max(Some(at));
    }
}
