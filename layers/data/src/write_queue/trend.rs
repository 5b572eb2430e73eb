//! Decides whether a queue is overloaded, from its arrivals and departures. No I/O.
//!
//! The length of a queue does not show that. A burst, a recovery, and clients that each wait for their response all leave
//! long queues that drain by themselves. Only a queue that keeps growing while the cluster works needs refusals.

use std::time::Duration;

use tokio::time::Instant;

/// The shortest period. A period ends with a commit, so a stall of any length falls into a single one.
const PERIOD: Duration = Duration::from_secs(1);
/// A queue is overloaded once it has fallen behind in this many periods in a row.
const PERIODS: u32 = 2;

/// The work that has passed a queue in one period.
#[derive(Debug, Default)]
pub(super) struct Flow {
    /// This includes the work that was refused.
    pub(super) arrived: u64,
    pub(super) served: u64,
    /// The work whose time ran out in the queue, or whose client left.
    pub(super) abandoned: u64,
}

/// The history of a queue since it was last empty.
#[derive(Debug)]
pub(super) struct Trend {
    pub(super) flow: Flow,
    period_start: Instant,
    /// The gateway's work in flight at that time.
    in_flight: u64,
    periods_behind: u32,
    /// The work finished per second in the last period.
    speed: f64,
}

impl Trend {
    pub(super) fn new(now: Instant, in_flight: u64) -> Trend {
        Trend { flow: Flow::default(), period_start: now, in_flight, periods_behind: 0, speed: 0.0 }
    }

    /// Ends the period if it is long enough. Call it after each commit.
    pub(super) fn advance(&mut self, now: Instant, in_flight: u64) {
        let length = now.duration_since(self.period_start);
        if length < PERIOD {
            return;
        }

        // A window that shrinks only moves the backlog into the queue. The cluster has finished that work too.
        let Flow { arrived, served, abandoned } = std::mem::take(&mut self.flow);
        let finished = served + self.in_flight.saturating_sub(in_flight);

        // A queue that has grown until its clients give up grows no further, but serves each of them too late.
        let is_behind = arrived > finished + finished / 10 || abandoned > finished / 32;
        self.periods_behind = if is_behind { self.periods_behind.saturating_add(1) } else { 0 };
        self.speed = finished as f64 / length.as_secs_f64();
        (self.period_start, self.in_flight) = (now, in_flight);
    }

    /// Returns true if the queue is overloaded, and needs longer than `wait` for `work`.
    pub(super) fn exceeds(&self, work: u64, wait: Duration) -> bool {
        self.periods_behind >= PERIODS && work as f64 > self.speed * wait.as_secs_f64()
    }
}
