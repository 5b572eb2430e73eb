//! Measures the age of versions without a wall clock. No I/O.
//!
//! A wall clock that has jumped ahead cannot be told from a long shutdown, and makes every object look old. Expiry
//! therefore also requires that the backup has *run* for the retention period. Its holders add up that time with their
//! monotonic clocks, so the sum can fall behind the true time, but cannot overtake it.

use plinth_types::Version;
use serde::{Deserialize, Serialize};

/// Samples per retention period. Objects expire up to one interval late.
const SAMPLES: u64 = 10;

/// The time for which the continuous backup has run, across holders and timelines.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Uptime {
    total_ms: u64,
    /// Earlier values of `total_ms`, each with a version that was committed by then. Oldest first.
    samples: Vec<(u64, Version)>,
}

impl Uptime {
    /// Adds running time, at whose end `version` is committed.
    pub(super) fn advance(&mut self, elapsed_ms: u64, version: Version, retention_ms: u64) {
        self.total_ms += elapsed_ms;

        let is_recent =
            |(at_ms, _): &(u64, Version)| self.total_ms - at_ms < retention_ms / SAMPLES;
        if !self.samples.last().is_some_and(is_recent) {
            self.samples.push((self.total_ms, version));
        }

        // Of the samples from before the period, only the newest is needed.
        self.samples.drain(..self.count_older_than(retention_ms).saturating_sub(1));
    }

    /// Returns a version that was committed at least `age_ms` ago, or zero if none is known.
    pub(super) fn version_older_than(&self, age_ms: u64) -> Version {
        let older = &self.samples[..self.count_older_than(age_ms)];
        older.last().map_or(Version::ZERO, |(_, version)| *version)
    }

    fn count_older_than(&self, age_ms: u64) -> usize {
        self.samples.partition_point(|(at_ms, _)| self.total_ms - at_ms >= age_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_old_only_after_the_period_and_at_most_a_tenth_later() {
        let mut uptime = Uptime::default();
        for second in 1..=1_000_u64 {
            uptime.advance(1_000, Version(second), 100_000);

            let old = uptime.version_older_than(100_000).0;
            assert!((second.saturating_sub(109)..=second.saturating_sub(100)).contains(&old));
            assert!(uptime.samples.len() <= 11, "{uptime:?}");
        }

        // A longer period begins at the oldest sample, and a shorter one applies at once.
        assert_eq!(uptime.version_older_than(200_000), Version::ZERO);
        assert_eq!(uptime.version_older_than(5_000), Version(991));
    }
}
