//! Decides how long a user's request waits for its rate limits, with the generic cell rate algorithm. No I/O.
//!
//! Each limit has a *due* time, by which the traffic so far would have passed at the permitted rate. A request waits while
//! that time is more than `BURST` ahead. Its bytes are known only afterwards, so they delay the requests that follow.

use std::time::Duration;

use tokio::time::Instant;

/// A user may send this interval's worth of requests and bytes at once.
const BURST: Duration = Duration::from_secs(1);
/// Bytes beyond this interval's worth are forgiven, so that one huge response cannot lock a user out for hours.
const LONGEST_DEBT: Duration = Duration::from_secs(30);

/// Chooses the limits that a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Any request without one of the other purposes.
    Ordinary,
    /// Renewals have the rate of requests to themselves, so that a user's other traffic cannot make its leases expire.
    Renewal,
    /// Requests for a watch's progress have the rate to themselves too. Kubernetes follows a read with one, and would
    /// otherwise pay twice for that read.
    Progress,
}

/// A user's rate limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RateLimits {
    pub(super) requests_per_second: Option<u32>,
    pub(super) bytes_per_second: Option<u64>,
}

/// The limit for which a request would wait too long, with its value per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exceeded {
    Requests(u32),
    Bytes(u64),
}

/// One user's recent traffic.
#[derive(Debug)]
pub(super) struct Rates {
    limits: RateLimits,
    requests_due: Instant,
    renewals_due: Instant,
    progress_due: Instant,
    bytes_due: Instant,
    /// A moving average of the time that one message takes at the permitted rate of bytes.
    message_time: Duration,
    /// When the last request that waits for bytes may begin.
    last_turn: Instant,
}

impl Rates {
    pub(super) fn new(limits: RateLimits, now: Instant) -> Rates {
        Rates {
            limits,
            requests_due: now,
            renewals_due: now,
            progress_due: now,
            bytes_due: now,
            message_time: Duration::ZERO,
            last_turn: now,
        }
    }

    pub(super) fn limits(&self) -> RateLimits {
        self.limits
    }

    /// Counts a request, and returns how long it must wait. One that would wait longer than `timeout` is not counted.
    pub(super) fn reserve(
        &mut self,
        now: Instant,
        purpose: Purpose,
        timeout: Duration,
    ) -> Result<Duration, Exceeded> {
        // Waiters leave one by one. Otherwise all would begin when the debt is paid, and incur a far larger one.
        let debt = self.debt(now);
        let mut bytes_wait = Duration::ZERO;
        if let Some(rate) = self.limits.bytes_per_second
            && purpose == Purpose::Ordinary
            && (!debt.is_zero() || self.last_turn > now)
        {
            let next_turn = self.last_turn + self.message_time;
            bytes_wait = debt.max(next_turn.saturating_duration_since(now));
            if bytes_wait > timeout {
                return Err(Exceeded::Bytes(rate));
            }
        }

        let mut requests_wait = Duration::ZERO;
        if let Some(rate) = self.limits.requests_per_second {
            let due = match purpose {
                Purpose::Ordinary => &mut self.requests_due,
                Purpose::Renewal => &mut self.renewals_due,
                Purpose::Progress => &mut self.progress_due,
            };
            let ahead = due.saturating_duration_since(now) + Duration::from_secs(1) / rate.max(1);
            requests_wait = ahead.saturating_sub(BURST);
            if requests_wait > timeout {
                return Err(Exceeded::Requests(rate));
            }
            *due = now + ahead;
        }

        if !bytes_wait.is_zero() {
            self.last_turn = now + bytes_wait;
        }
        Ok(bytes_wait.max(requests_wait))
    }

    /// Counts the bytes of a request or response.
    pub(super) fn charge(&mut self, now: Instant, bytes: usize) {
        let Some(rate) = self.limits.bytes_per_second else { return };
        let seconds = bytes as f64 / rate.max(1) as f64;
        let time = Duration::from_secs_f64(seconds.min(LONGEST_DEBT.as_secs_f64()));

        self.bytes_due = (self.bytes_due.max(now) + time).min(now + LONGEST_DEBT);
        self.message_time = (self.message_time * 7 + time) / 8;
    }

    /// Returns the time until the user is within its limit of bytes again.
    pub(super) fn debt(&self, now: Instant) -> Duration {
        self.bytes_due.saturating_duration_since(now).saturating_sub(BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_burst_passes_then_requests_wait_and_then_they_are_refused() {
        let now = Instant::now();
        let limits = RateLimits { requests_per_second: Some(50), bytes_per_second: None };
        let mut rates = Rates::new(limits, now);

        // An idle minute does not allow a larger burst.
        for now in [now, now + 60 * SECOND] {
            let waits: Vec<Duration> = (0..1_000)
                .filter_map(|_| rates.reserve(now, Purpose::Ordinary, 2 * SECOND).ok())
                .collect();
            assert_eq!(waits.len(), 150);
            assert_eq!(
                [waits[49], waits[50], waits[149]],
                [0, 20, 2_000].map(Duration::from_millis)
            );
            assert_eq!(rates.reserve(now, Purpose::Renewal, SECOND), Ok(Duration::ZERO));
        }
    }

    #[test]
    fn progress_requests_are_bounded_without_taking_from_the_other_rates() {
        let now = Instant::now();
        let limits = RateLimits { requests_per_second: Some(50), bytes_per_second: None };
        let mut rates = Rates::new(limits, now);

        for purpose in [Purpose::Progress, Purpose::Ordinary, Purpose::Renewal] {
            let passed = (0..1_000).filter(|_| rates.reserve(now, purpose, Duration::ZERO).is_ok());
            assert_eq!(passed.count(), 50, "{purpose:?}");
        }
    }

    #[test]
    fn bytes_delay_the_next_requests_which_leave_one_by_one() {
        let now = Instant::now();
        let limits = RateLimits { requests_per_second: None, bytes_per_second: Some(1_000) };
        let mut rates = Rates::new(limits, now);
        rates.charge(now, 4_000);

        let waits = [(); 4].map(|()| rates.reserve(now, Purpose::Ordinary, 4 * SECOND));
        let [first, second, third] = [3_000, 3_500, 4_000].map(Duration::from_millis);
        assert_eq!(waits, [Ok(first), Ok(second), Ok(third), Err(Exceeded::Bytes(1_000))]);
        assert_eq!(rates.reserve(now, Purpose::Renewal, SECOND), Ok(Duration::ZERO));

        rates.charge(now, usize::MAX);
        let later = now + LONGEST_DEBT;
        assert_eq!(rates.reserve(later, Purpose::Ordinary, SECOND), Ok(Duration::ZERO));
    }
}
