//! The versions that the only proxy of an epoch hands out by itself, from those that the sequencer has reserved for it.

use std::time::Duration;

use plinth_api::sequencer::CommitVersion;
use plinth_types::{VERSIONS_PER_SECOND, Version, version_step};

/// Versions that are reserved at a time: those of ten seconds.
pub(super) const RESERVE: u64 = 10 * VERSIONS_PER_SECOND;

/// Nobody else has versions of the epoch. So each batch follows the one before, whatever the sequencer has reserved
/// meanwhile.
#[derive(Clone, Debug)]
pub(super) struct OwnVersions {
    first: Version,
    last: Version,
    last_at: Duration,
    /// The last one that is reserved.
    end: Version,
}

impl OwnVersions {
    pub(super) fn new(recovery_version: Version, first_version: Version) -> OwnVersions {
        OwnVersions {
            first: first_version,
            last: recovery_version,
            last_at: Duration::ZERO,
            end: Version::ZERO,
        }
    }

    /// The sequencer has reserved more.
    pub(super) fn reserve(&mut self, answer: CommitVersion) {
        self.end = self.end.max(answer.version).max(answer.reserved);
    }

    /// Returns the next batch's place, at least `needed` above the last. Returns `None` if too few versions are reserved.
    pub(super) fn next(&mut self, now: Duration, needed: u64) -> Option<CommitVersion> {
        let least = self.last.max(self.first.minus(1)).plus(needed);
        let by_clock = match self.last < self.first {
            true => self.first,
            false => self.last.plus(version_step(now.saturating_sub(self.last_at))),
        };
        let version = by_clock.min(self.end).max(least);
        if version > self.end {
            return None;
        }
        let place = CommitVersion { prev: self.last, version, reserved: self.end };
        (self.last, self.last_at) = (version, now);
        Some(place)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_follow_each_other_whatever_is_reserved_meanwhile() {
        let version = Version;
        let answer = |prev, version, reserved| CommitVersion { prev, version, reserved };
        let mut own = OwnVersions::new(version(7), version(100));
        assert_eq!(own.next(Duration::ZERO, 1), None);
        own.reserve(answer(version(7), version(100), version(5_000)));
        let at = Duration::from_millis;
        assert_eq!(own.next(at(9), 1), Some(answer(version(7), version(100), version(5_000))));
        assert_eq!(own.next(at(10), 1).unwrap().version, version(1_100));
        own.reserve(answer(version(5_000), version(6_000), version(9_000)));
        let next = own.next(at(11), 1).unwrap();
        assert_eq!((next.prev, next.version), (version(1_100), version(2_100)));
        assert_eq!(
            own.next(at(99), 1).unwrap().version,
            version(9_000),
            "no more than is reserved"
        );
        assert_eq!(own.next(at(100), 1), None);
        own.reserve(answer(version(9_000), version(9_050), version(9_050)));
        assert_eq!(own.next(at(100), 1).unwrap().version, version(9_050));
        // A batch outruns the clock if it has to, and never the reservation.
        own.reserve(answer(version(9_050), version(9_060), version(9_100)));
        assert_eq!(own.next(at(100), 30).unwrap().version, version(9_080));
        assert_eq!(own.next(at(200), 21), None);
    }
}
