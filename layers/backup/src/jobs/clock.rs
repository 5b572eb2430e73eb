//! Gives times to versions, although the wall clock may be wrong for a while. No I/O.
//!
//! The *offset* is the wall clock minus the monotonic clock. It changes only when the wall clock is set, or the machine
//! is suspended. After such a step the clock is *in doubt*: marks are recorded, but get no time. The doubt ends when the
//! wall clock returns to the accepted offset, or when a new offset has lasted for [`SETTLE_MS`]. For example:
//!
//! ```text
//! monotonic   wall clock   mark
//!      10 s     09:00:10   09:00:10
//!      11 s     11:00:11   no time yet
//!      70 s     09:01:10   09:01:10, and the previous mark gets 09:00:11
//! ```
//!
//! A process may also start with a wrong clock. Its first offset is therefore in doubt too, until it has lasted as long or
//! is found to continue the timeline's times.

use std::collections::VecDeque;

use plinth_system_config::backup::Point;
use plinth_types::Version;

/// How long an offset must last before it is believed.
const SETTLE_MS: u64 = 120_000;
/// A smaller change of the offset is followed at once.
const STEP_MS: u64 = 500;
/// A time that precedes the last recorded one by at most this much is raised to it. Gateways' clocks differ slightly.
pub(super) const SKEW_MS: u64 = 2_000;
/// The clock of a new process is believed if it is at most this far ahead of another's last reading.
const HANDOVER_MS: u64 = 10_000;
/// The marks that a gateway remembers: those of more than an hour.
const MARKS: usize = 16_384;

struct Mark {
    version: Version,
    monotonic_ms: u64,
    /// `None` while the clock is in doubt.
    offset: Option<i64>,
}

pub(super) struct Clock {
    /// The monotonic time of the last reading.
    now_ms: u64,
    accepted: i64,
    /// The last offset that was read, and the monotonic time of the step that led to it.
    observed: (i64, u64),
    /// True once an offset has lasted for [`SETTLE_MS`].
    is_settled: bool,
    is_confirmed: bool,
    /// Ascending in version.
    marks: VecDeque<Mark>,
}

impl Clock {
    /// Starts at monotonic time zero.
    pub(super) const fn new(unix_ms: u64) -> Clock {
        let offset = unix_ms as i64;
        Clock {
            now_ms: 0,
            accepted: offset,
            observed: (offset, 0),
            is_settled: false,
            is_confirmed: false,
            marks: VecDeque::new(),
        }
    }

    /// Takes a reading of both clocks.
    pub(super) fn observe(&mut self, monotonic_ms: u64, unix_ms: u64) {
        let offset = unix_ms as i64 - monotonic_ms as i64;
        let (last, since_ms) = self.observed;
        let since_ms = if offset.abs_diff(last) > STEP_MS { monotonic_ms } else { since_ms };
        (self.now_ms, self.observed) = (monotonic_ms, (offset, since_ms));
        let has_lasted = monotonic_ms - since_ms >= SETTLE_MS;
        if !self.agrees() {
            if !has_lasted {
                return;
            }
            if !self.is_settled {
                // The process has started with a wrong clock.
                self.marks.iter_mut().for_each(|mark| mark.offset = None);
            }
        }
        self.accepted = offset;
        self.is_settled |= has_lasted;
        let undated = self.marks.iter_mut().rev().take_while(|mark| mark.offset.is_none());
        undated.for_each(|mark| mark.offset = Some(offset));
    }

    const fn agrees(&self) -> bool {
        self.observed.0.abs_diff(self.accepted) <= STEP_MS
    }

    /// Returns the most likely time, in milliseconds since 1970.
    pub(super) const fn estimate(&self) -> u64 {
        self.now_ms.saturating_add_signed(self.accepted)
    }

    /// Returns the time, unless it is in doubt.
    pub(super) fn trusted(&self) -> Option<u64> {
        (self.agrees() && self.has_basis()).then(|| self.estimate())
    }

    /// Returns false while even the estimate may be wrong, because the process may have started with a wrong clock.
    pub(super) const fn has_basis(&self) -> bool {
        self.is_settled || self.is_confirmed
    }

    pub(super) const fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Ends the doubt about the offset with which the process has started.
    pub(super) const fn confirm(&mut self) {
        self.is_confirmed = true;
    }

    /// Ends that doubt if this clock continues a trusted one, whose last reading was `last_ms`.
    pub(super) fn confirm_after(&mut self, last_ms: u64) {
        let plausible = last_ms.saturating_sub(SKEW_MS)..=last_ms + HANDOVER_MS;
        self.is_confirmed |= plausible.contains(&self.estimate());
    }

    /// Accepts the last reading without a doubt. Only a negative control does this.
    pub(super) const fn believe(&mut self) {
        self.accepted = self.observed.0;
    }

    /// Records that a version is committed by now, and returns it with the most likely time.
    pub(super) fn mark(&mut self, version: Version) -> Point {
        if self.marks.back().is_none_or(|last| last.version < version) {
            if self.marks.len() == MARKS {
                self.marks.pop_front();
            }
            let offset = self.agrees().then_some(self.accepted);
            self.marks.push_back(Mark { version, monotonic_ms: self.now_ms, offset });
        }
        Point { version, unix_ms: self.estimate() }
    }

    /// Returns false if marks after a version were made before this process started, or are forgotten.
    pub(super) fn reaches_back_to(&self, version: Version) -> bool {
        self.marks.front().is_some_and(|oldest| oldest.version <= version)
    }

    /// Returns `first` and the marks after it that have a time, up to a version. Their times never go back.
    pub(super) fn marks_from(&self, first: Point, through: Version) -> Vec<Point> {
        let mut points = vec![first];
        if !self.has_basis() {
            return points;
        }
        let start = self.marks.partition_point(|mark| mark.version <= first.version);
        for mark in self.marks.range(start..).take_while(|mark| mark.version <= through) {
            let Some(offset) = mark.offset else { break };
            let unix_ms = mark.monotonic_ms.saturating_add_signed(offset);
            push_mark(&mut points, Point { version: mark.version, unix_ms });
        }
        points
    }
}

/// Appends a mark, unless its version or its time would go back.
pub(super) fn push_mark(marks: &mut Vec<Point>, mark: Point) {
    let last = marks.last().copied().unwrap_or_default();
    if mark.version > last.version && mark.unix_ms + SKEW_MS >= last.unix_ms {
        marks.push(Point { unix_ms: mark.unix_ms.max(last.unix_ms), ..mark });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: i64 = 3_600_000;

    /// Marks version N in second N, with a wall clock that is wrong by `error_ms(N)`.
    fn run(seconds: u64, error_ms: impl Fn(u64) -> i64) -> Clock {
        let wall =
            |second: u64| (START_MS + second * 1_000).saturating_add_signed(error_ms(second));
        let mut clock = Clock::new(wall(0));
        for second in 1..=seconds {
            clock.observe(second * 1_000, wall(second));
            clock.mark(Version(second));
        }
        clock
    }

    /// Returns the error of each mark's time.
    fn errors(clock: &Clock) -> Vec<i64> {
        let marks =
            clock.marks_from(Point { version: Version(0), unix_ms: START_MS }, Version(999));
        let error = |it: &Point| it.unix_ms as i64 - (START_MS + it.version.0 * 1_000) as i64;
        marks[1..].iter().map(error).collect()
    }

    #[test]
    fn a_clock_that_is_wrong_for_a_minute_leaves_no_trace() {
        for error_ms in [-HOUR_MS, -1_000, 1_000, 9_000 * HOUR_MS] {
            for from in [0, 5, 200] {
                let error = |second| if (from..from + 60).contains(&second) { error_ms } else { 0 };
                assert_eq!(run(from + 59, error).trusted(), None, "{error_ms} ms from {from} s");
                assert_eq!(errors(&run(400, error)), [0; 400], "{error_ms} ms from {from} s");
            }
        }
    }

    #[test]
    fn marks_after_a_suspension_wait_for_the_new_time() {
        let error = |second| if second > 200 { HOUR_MS } else { 0 };
        assert_eq!(errors(&run(300, error)), [0; 200]);
        assert_eq!(errors(&run(400, error)), [[0; 200], [HOUR_MS; 200]].concat());
    }

    #[test]
    fn times_that_were_already_recorded_get_no_second_mark() {
        let clock = run(400, |second| if second > 200 { -100_000 } else { 0 });
        assert_eq!(errors(&clock).len(), 400 - 97);
    }
}
