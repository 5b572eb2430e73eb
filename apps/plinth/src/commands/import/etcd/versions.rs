//! Chooses the version above which a cluster continues after an import. No I/O.
//!
//! The original may have gone on after the imported revision. A client that has seen a revision which the cluster has not
//! reached would resume its watch in the future, and miss events without an error.

use plinth_etcd_snapshot::Producer;
use plinth_system_config::bootstrap::VERSION_GAPS;
use plinth_types::{VERSION_GAP, VERSIONS_PER_SECOND, Version};

/// As for a backup: 1,000 recoveries of Plinth, or a day of clock error. etcd needs months for as many writes.
const MARGIN: u64 = VERSION_GAPS * VERSION_GAP;
/// The clock's share, and a quarter more for transactions.
const VERSIONS_PER_MS: u64 = VERSIONS_PER_SECOND / 1_000 * 5 / 4;

/// Returns a version that the original has not exceeded, if it was at `revision` when it was read or saved.
pub(super) fn upper_bound(revision: Version, producer: Producer, now_ms: u64) -> Version {
    let age_ms = match producer {
        Producer::Plinth { unix_ms: Some(saved_ms) } => now_ms.saturating_sub(saved_ms),
        Producer::Plinth { unix_ms: None } | Producer::Etcd => 0,
    };
    revision.plus(age_ms.saturating_mul(VERSIONS_PER_MS)).plus(MARGIN)
}

/// Returns the reason why the bound may be too low, if there is one.
pub(super) fn doubt(producer: Producer, now_ms: u64) -> Option<&'static str> {
    match producer {
        Producer::Plinth { unix_ms: None } => {
            Some("the snapshot does not record its age, and is assumed to be less than a day old")
        }
        Producer::Plinth { unix_ms: Some(saved_ms) } if saved_ms > now_ms + 3_600_000 => Some(
            "the snapshot's time is in the future by this machine's clock, so its age is unknown",
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;
    const NOW_MS: u64 = 20_000 * DAY_MS;

    #[test]
    fn the_bound_exceeds_a_cluster_that_ran_on_for_a_month() {
        let (revision, age_ms) = (Version(5_000_000_000), 30 * DAY_MS);
        let reached = revision.plus(age_ms / 1_000 * VERSIONS_PER_SECOND + 500 * VERSION_GAP);

        let producer = Producer::Plinth { unix_ms: Some(NOW_MS - age_ms) };
        assert!(upper_bound(revision, producer, NOW_MS) > reached);
        assert_eq!(doubt(producer, NOW_MS), None);
    }

    #[test]
    fn an_unknown_age_gets_the_margin_and_a_warning() {
        for unix_ms in [None, Some(NOW_MS + DAY_MS)] {
            let producer = Producer::Plinth { unix_ms };
            assert_eq!(upper_bound(Version(7), producer, NOW_MS), Version(7 + MARGIN));
            assert!(doubt(producer, NOW_MS).is_some());
        }
        assert_eq!(doubt(Producer::Etcd, NOW_MS), None);
    }
}
