//! Measures the time during which leases could be renewed. No I/O.

use std::time::Duration;

use plinth_types::Epoch;
use tokio::time::Instant;

/// The most time that counts between two probes. A renewal would have stalled just as the probe did.
const LONGEST_STEP: Duration = Duration::from_millis(700);
/// A longer failure is an outage, after which holders need time to reconnect.
const OUTAGE: Duration = Duration::from_secs(1);
/// How long the clock stands still after an outage.
const GRACE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Uptime {
    last_probe: Option<(Instant, Epoch)>,
    has_failed: bool,
    grace: Duration,
    /// The time for which probes were skipped. It counts only if the next probe succeeds soon, in the same epoch.
    skipped: Duration,
}

impl Uptime {
    /// Notes a successful probe. Returns how much of the time since the previous one counts, or `None` after an
    /// interruption.
    pub(super) fn probed(&mut self, now: Instant, epoch: Epoch) -> Option<Duration> {
        let gap = self.gap(now);
        let has_failed = std::mem::take(&mut self.has_failed);
        let skipped = std::mem::take(&mut self.skipped);
        let Some((_, last_epoch)) = self.last_probe.replace((now, epoch)) else {
            // This may be the first gateway after all of them were down.
            self.grace = GRACE;
            return None;
        };
        if has_failed || epoch != last_epoch || gap > GRACE {
            if gap > OUTAGE {
                self.grace = GRACE;
            }
            return None;
        }

        let step = skipped + gap.min(LONGEST_STEP);
        let waived = step.min(self.grace);
        self.grace -= waived;
        Some(step - waived)
    }

    /// Skips a probe in an idle cluster. Returns false if the probe is needed, because the clock may have to stand still.
    pub(super) fn skip(&mut self, now: Instant) -> bool {
        let gap = self.gap(now);
        let Some((then, _)) = &mut self.last_probe else { return false };
        if self.has_failed || gap > LONGEST_STEP || !self.grace.is_zero() {
            return false;
        }
        *then = now;
        self.skipped += gap;
        true
    }

    pub(super) fn skipped(&self) -> Duration {
        self.skipped
    }

    /// Returns the time since a probe last succeeded or was skipped.
    pub(super) fn gap(&self, now: Instant) -> Duration {
        self.last_probe.map(|(then, _)| now - then).unwrap_or_default()
    }

    pub(super) fn fail(&mut self) {
        self.has_failed = true;
    }

    pub(super) fn end_grace(&mut self) {
        self.grace = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_time_in_which_renewals_were_possible_counts() {
        let (mut uptime, mut now) = (Uptime::default(), Instant::now());
        let mut probe = |after_ms, epoch, has_failed| {
            now += Duration::from_millis(after_ms);
            uptime.has_failed = has_failed;
            uptime.probed(now, Epoch(epoch)).unwrap_or_default().as_millis()
        };
        // The first probe, and the grace that follows a start.
        assert_eq!([0, 600, 600, 600, 600].map(|ms| probe(ms, 1, false)), [0, 0, 0, 0, 400]);
        assert_eq!(probe(1_500, 1, false), 700, "a stall");
        assert_eq!([probe(300, 2, false), probe(200, 2, false)], [0, 200], "a quick recovery");
        assert_eq!(probe(15_000, 2, true), 0, "an outage");
        assert_eq!([600; 5].map(|ms| probe(ms, 2, false)), [0, 0, 0, 400, 600]);
    }

    #[test]
    fn skipped_probes_count_only_if_the_next_one_confirms_them() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut uptime = Uptime { last_probe: Some((start, Epoch(1))), ..Uptime::default() };

        assert!((1..=9).all(|step| uptime.skip(at(step * 400))));
        assert_eq!(uptime.probed(at(4_000), Epoch(1)), Some(Duration::from_secs(4)));

        assert!(uptime.skip(at(4_400)));
        assert!(!uptime.skip(at(9_000)), "the process was frozen");
        assert_eq!(uptime.probed(at(9_000), Epoch(1)), None);
    }
}
