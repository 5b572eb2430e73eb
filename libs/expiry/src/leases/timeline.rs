//! Maps versions to readings of the lease clock. No I/O.

use plinth_api::leases::Ttl;

use super::rows::{Lease, Mark};

/// Old marks are thinned out until their distance is this fraction of their age. A lease is therefore late by at
/// most this fraction of its TTL, and a year takes about 20,000 marks.
pub(super) const PRECISION: u64 = 1_024;
/// New marks between two rounds of thinning.
const THINNING_INTERVAL: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Timeline {
    /// Ascending in version and in time.
    marks: Vec<Mark>,
    now_ms: u64,
    added: usize,
}

impl Timeline {
    pub(super) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Advances the clock to the mark's time, and keeps the mark if its version is new.
    pub(super) fn advance(&mut self, mark: Mark) {
        self.now_ms = self.now_ms.max(mark.time_ms);
        if self.marks.last().is_none_or(|last| last.version < mark.version) {
            self.marks.push(Mark { time_ms: self.now_ms, ..mark });
            self.added += 1;
        }
    }

    /// Returns the time at which a lease is due. If its renewal has no mark yet, the result is a lower bound that lies
    /// in the future.
    pub(super) fn deadline_ms(&self, lease: Lease) -> u64 {
        let index = self.marks.partition_point(|mark| mark.version < lease.renewed.version);
        self.marks.get(index).map_or(self.now_ms, |mark| mark.time_ms) + lease.ttl.seconds() * 1_000
    }

    /// Removes and returns marks that are no longer needed. Their leases fall to the next mark, which can only delay
    /// them.
    pub(super) fn thin(&mut self) -> Vec<Mark> {
        let mut removed = Vec::new();
        if self.added < THINNING_INTERVAL {
            return removed;
        }
        self.added = 0;
        let mut kept: Vec<Mark> = Vec::with_capacity(self.marks.len());
        for (index, mark) in self.marks.iter().enumerate() {
            let is_redundant = self.marks.get(index + 1).is_some_and(|next| {
                let age = self.now_ms - next.time_ms;
                let is_close = |before: &Mark| next.time_ms - before.time_ms <= age / PRECISION;
                age > Ttl::LONGEST * 1_000 || kept.last().is_some_and(is_close)
            });
            if is_redundant { removed.push(*mark) } else { kept.push(*mark) }
        }
        self.marks = kept;
        removed
    }
}

#[cfg(test)]
mod tests {
    use plinth_types::{Version, Versionstamp};

    use super::*;

    fn lease(seconds: u64, version: u64) -> Lease {
        let renewed = Versionstamp { version: Version(version), index: 0 };
        Lease { ttl: Ttl::new(seconds).unwrap(), renewed }
    }

    #[test]
    fn a_ttl_counts_from_the_first_mark_that_covers_the_renewal() {
        let mut timeline = Timeline::default();
        for (version, time_ms) in [(100, 5_000), (180, 5_200), (180, 5_400)] {
            timeline.advance(Mark { version: Version(version), time_ms });
        }
        let deadlines = [7, 100, 101, 180, 181].map(|at| timeline.deadline_ms(lease(3, at)));
        assert_eq!(deadlines, [8_000, 8_000, 8_200, 8_200, 8_400]);
    }

    #[test]
    fn two_years_take_few_marks_and_delay_no_lease_by_more_than_a_thousandth() {
        const STEP: u64 = 600;
        let mut timeline = Timeline::default();
        let end = 2 * Ttl::LONGEST;
        for second in (0..=end).step_by(STEP as usize) {
            timeline.advance(Mark { version: Version(second), time_ms: second * 1_000 });
            timeline.thin();
        }
        assert!(timeline.marks.len() < 8_000, "{} marks", timeline.marks.len());
        for ttl in (STEP..=Ttl::LONGEST).step_by(97 * STEP as usize) {
            let late_ms = timeline.deadline_ms(lease(ttl, end - ttl)).checked_sub(end * 1_000);
            assert!(late_ms.is_some_and(|late_ms| late_ms <= ttl), "{ttl} s: {late_ms:?}");
        }
    }
}
