//! The versions that a cluster records so that a loss of commits is safe and visible.
//!
//! After a loss, versions must continue above every lost one (invariant 7), although the surviving disks may be months
//! old. Versions follow a clock, so the time since an epoch began bounds them. `docs/adr/0020-eras.md` gives the reasons.

use plinth_types::{VERSIONS_PER_SECOND, Version};
use serde::{Deserialize, Serialize};

/// The highest average rate of versions. The quarter above the clock's rate allows for transactions, which add one
/// version each if there are several commit proxies, and for the gaps of recoveries.
const MAX_VERSIONS_PER_MS: u64 = VERSIONS_PER_SECOND / 1_000 * 5 / 4;
/// Allows for nine days of clock error, nine foundings or 10,000 recoveries of which no survivor knows.
const LOSS_MARGIN: u64 = 1_000_000_000_000;
/// A clock that is further behind the start of an epoch is not trusted.
const MAX_CLOCK_SKEW_MS: u64 = 86_400_000;

/// The versions that a manual recovery needs and leaves. Empty in a configuration from before format level 16.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct VersionMarks {
    /// The start of the layout's epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch_start: Option<EpochStart>,
    /// Reads and watches at lower versions are refused, because a manual recovery may have lost commits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_floor: Option<Version>,
}

impl VersionMarks {
    pub(crate) fn is_empty(&self) -> bool {
        *self == VersionMarks::default()
    }
}

/// An epoch's first version, and a time at which it had not been committed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct EpochStart {
    /// The first version.
    pub version: Version,
    /// Milliseconds since 1970, by the director's clock.
    pub unix_ms: u64,
}

/// The point at which versions continue after a manual recovery that may lose commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resumption {
    /// The clock bounds the lost versions. This version must be recorded as the [`VersionMarks::loss_floor`].
    Floor(Version),
    /// The start of the next era. Every service takes that for a loss, so it needs no record.
    Era(Version),
}

impl Resumption {
    /// Chooses a version above all that the cluster can have used by `now_ms`. `newest` is the highest version that a
    /// survivor knows, and `start` belongs to the newest epoch that one knows.
    #[must_use]
    pub fn after_loss(newest: Version, start: Option<EpochStart>, now_ms: u64) -> Resumption {
        let era = newest.plus(LOSS_MARGIN).next_era();
        let is_plausible = |it: &EpochStart| it.unix_ms <= now_ms.saturating_add(MAX_CLOCK_SKEW_MS);
        let Some(start) = start.filter(is_plausible) else { return Resumption::Era(era) };

        // If a survivor is ahead of the clock, versions have leapt, possibly right after the epoch began.
        let elapsed = now_ms.saturating_sub(start.unix_ms).saturating_mul(MAX_VERSIONS_PER_MS);
        let has_leapt = newest > start.version.plus(elapsed);
        let reached = if has_leapt { newest } else { start.version }.plus(elapsed);

        // Rounding also keeps a plan unchanged while the operator reviews it.
        let floor = reached.plus(LOSS_MARGIN).next_loss_boundary();
        if floor < era { Resumption::Floor(floor) } else { Resumption::Era(era) }
    }

    /// Returns the version above which the next epoch begins.
    #[must_use]
    pub const fn version(self) -> Version {
        let (Resumption::Floor(version) | Resumption::Era(version)) = self;
        version
    }

    /// Returns the floor that must be recorded, if any.
    #[must_use]
    pub const fn loss_floor(self) -> Option<Version> {
        match self {
            Resumption::Floor(version) => Some(version),
            Resumption::Era(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;
    const BEGAN_MS: u64 = 20_000 * DAY_MS;
    const BILLION: u64 = 1_000_000_000;

    #[test]
    fn versions_resume_above_all_that_the_elapsed_time_allows() {
        // Versions are in billions, and a day has 86.4 of those.
        for (case, first, newest, days, expected) in [
            ("a young epoch", 1, 1, 0, 1_100),
            ("current survivors", 1, 8_641, 100, 11_900),
            ("survivors that are 100 days old", 1, 1, 100, 11_900),
            ("a leap that only a log knows", 1, 50_000, 100, 61_900),
            ("a second loss", 1_101, 1_101, 0, 2_200),
            ("a later era", 1_000_001, 1_000_001, 0, 1_001_100),
        ] {
            let start = EpochStart { version: Version(first * BILLION), unix_ms: BEGAN_MS };
            let (newest, now_ms) = (Version(newest * BILLION), BEGAN_MS + days * DAY_MS);
            let chosen = Resumption::after_loss(newest, Some(start), now_ms);
            assert_eq!(chosen, Resumption::Floor(Version(expected * BILLION)), "{case}");
        }
    }

    #[test]
    fn a_missing_or_implausible_time_begins_an_era() {
        let version = Version(BILLION);
        for began_ms in [None, Some(0), Some(BEGAN_MS + 2 * DAY_MS)] {
            let start = began_ms.map(|unix_ms| EpochStart { version, unix_ms });
            let chosen = Resumption::after_loss(version, start, BEGAN_MS);
            assert_eq!(chosen, Resumption::Era(version.next_era()), "{began_ms:?}");
        }
    }
}
