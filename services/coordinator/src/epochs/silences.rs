//! Lengthens the directors' failure timeout while one after another falls silent.
//!
//! That pattern means overloaded machines rather than failures. Each recovery adds to the load, so with a fixed timeout the
//! cluster would keep recovering.

use std::time::Duration;

use tokio::time::Instant;

/// A series of silences ends after this time without one.
const QUIET_PERIOD: Duration = Duration::from_secs(30);
/// The timeout does not grow beyond this.
const MAX_TIMEOUT: Duration = Duration::from_secs(3);

/// The latest series of silent directors.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Silences {
    count: u32,
    last: Option<Instant>,
}

impl Silences {
    pub(super) fn record(&mut self, now: Instant) {
        *self = Silences { count: self.count_at(now).saturating_add(1), last: Some(now) };
    }

    /// Returns the configured timeout, doubled for each silence of the series after the first.
    pub(super) fn timeout(self, configured: Duration, now: Instant) -> Duration {
        let factor = 2_u32.saturating_pow(self.count_at(now).saturating_sub(1));
        configured.saturating_mul(factor).min(MAX_TIMEOUT).max(configured)
    }

    fn count_at(self, now: Instant) -> u32 {
        if self.last.is_some_and(|last| now - last < QUIET_PERIOD) { self.count } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_grows_during_a_series_and_returns_afterwards() {
        let (mut silences, mut now) = (Silences::default(), Instant::now());
        let configured = Duration::from_millis(400);

        let timeouts = [0, 60, 5, 5, 5, 5].map(|seconds| {
            now += Duration::from_secs(seconds);
            silences.record(now);
            silences.timeout(configured, now).as_millis()
        });
        assert_eq!(timeouts, [400, 400, 800, 1_600, 3_000, 3_000]);

        assert_eq!(silences.timeout(2 * MAX_TIMEOUT, now), 2 * MAX_TIMEOUT);
        assert_eq!(silences.timeout(configured, now + QUIET_PERIOD), configured);
    }
}
