//! Per-user request rates, limited at each gateway with the generic cell rate algorithm.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use plinth_types::UserName;
use tokio::time::Instant;

/// A user may send this interval's worth of requests at once.
const BURST: Duration = Duration::from_secs(1);
/// Each consecutive refusal is delayed by this much more. Immediate refusals would invite thousands of retries a
/// second, at the expense of other users.
const PENALTY: Duration = Duration::from_millis(10);
const MAX_PENALTY: Duration = Duration::from_secs(1);

struct Sent {
    /// The time by which the accepted requests would have arrived at the permitted rate.
    due: Instant,
    /// Refusals since the user was last well below the limit.
    refused: u32,
}

#[derive(Default)]
pub(super) struct RateLimiter {
    sent: Mutex<BTreeMap<UserName, Sent>>,
}

impl RateLimiter {
    /// Counts a request. If the user is over the limit, returns how long to delay the refusal.
    pub(super) fn count(&self, name: &UserName, per_second: u32) -> Result<(), Duration> {
        let now = Instant::now();
        let mut all = self.sent.lock().unwrap_or_else(PoisonError::into_inner);
        let sent = all.entry(name.clone()).or_insert(Sent { due: now, refused: 0 });
        sent.due = sent.due.max(now);
        let ahead = sent.due - now;
        if ahead >= BURST {
            sent.refused = sent.refused.saturating_add(1);
            return Err(PENALTY.saturating_mul(sent.refused).min(MAX_PENALTY));
        }
        if ahead < BURST / 2 {
            sent.refused = 0;
        }
        sent.due += Duration::from_secs(1) / per_second.max(1);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_user_has_so_many_requests_a_second_and_a_second_at_once() {
        let users = RateLimiter::default();
        let (one, other) = ("one".parse().unwrap(), "other".parse().unwrap());
        let taken = |name: &UserName| (0..1_000).filter(|_| users.count(name, 50).is_ok()).count();
        assert_eq!(taken(&one), 50);
        assert_eq!(taken(&other), 50, "each is counted apart");
        tokio::time::advance(Duration::from_millis(100)).await;
        assert_eq!(taken(&one), 5);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(taken(&one), 50, "what was not used is not saved");
    }

    #[tokio::test(start_paused = true)]
    async fn refusals_take_longer_until_the_flood_is_over() {
        let users = RateLimiter::default();
        let name = "flood".parse().unwrap();
        let wait = || (0..).find_map(|_| users.count(&name, 50).err());
        assert_eq!(wait(), Some(PENALTY));
        assert_eq!(
            (0..1_000).filter_map(|_| users.count(&name, 50).err()).max(),
            Some(MAX_PENALTY)
        );
        tokio::time::advance(Duration::from_millis(100)).await;
        assert_eq!(wait(), Some(MAX_PENALTY), "it goes on");
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(wait(), Some(PENALTY));
    }
}
