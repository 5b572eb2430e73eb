//! The latest slow requests of this gateway. No I/O.

use std::collections::VecDeque;
use std::time::Duration;

use plinth_api::activity::SlowRequest;

const ENTRIES: usize = 500;
/// One stall delays thousands of requests. They must neither displace all earlier entries nor flood the trace store.
const ENTRIES_PER_SECOND: u32 = 5;

/// Times are measured from the gateway's start.
#[derive(Default)]
pub(super) struct SlowLog {
    /// Each request with its end, newest first.
    entries: VecDeque<(Duration, SlowRequest)>,
    second: u64,
    /// The number of requests admitted in `second`, and the longest of them.
    admitted: u32,
    longest: Duration,
}

impl SlowLog {
    /// Returns true if a slow request should get an entry. Beyond the rate limit, it must be twice as slow as the others.
    pub(super) fn admit(&mut self, now: Duration, duration: Duration) -> bool {
        if now.as_secs() > self.second {
            (self.second, self.admitted, self.longest) = (now.as_secs(), 0, Duration::ZERO);
        }

        let is_admitted = self.admitted < ENTRIES_PER_SECOND || duration > 2 * self.longest;
        if is_admitted {
            self.admitted += 1;
            self.longest = self.longest.max(duration);
        }
        is_admitted
    }

    pub(super) fn push(&mut self, now: Duration, request: SlowRequest) {
        self.entries.push_front((now, request));
        self.entries.truncate(ENTRIES);
    }

    pub(super) fn newest(&self, now: Duration, limit: usize) -> Vec<SlowRequest> {
        let with_age = |(ended, request): &(Duration, SlowRequest)| SlowRequest {
            age_ms: millis(now.saturating_sub(*ended)),
            ..request.clone()
        };
        self.entries.iter().take(limit).map(with_age).collect()
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_cut_short_but_its_outlier_is_kept() {
        let mut log = SlowLog::default();
        let mut admit =
            |second, ms| log.admit(Duration::from_secs(second), Duration::from_millis(ms));
        assert_eq!((0..1_000).filter(|_| admit(1, 200)).count(), 5);
        assert_eq!([admit(1, 3_000), admit(1, 3_000), admit(2, 200)], [true, false, true]);
    }
}
