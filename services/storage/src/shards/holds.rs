//! This storage's knowledge of the cluster's holds on the history. Pure.
//!
//! The holds are rows in the database, and gateways report the oldest one. Nothing about them is stored here, so a storage
//! that has just started must assume that all of its history is held.

use std::time::Duration;

use plinth_api::storage::HoldRequest;
use plinth_system_config::{Feature, SystemConfig};
use plinth_types::{ServiceRef, Version};
use tokio::time::Instant;

use crate::history::archive::Hold;

/// How long a storage waits for the first report. Exports and snapshots do not outlast so long a time without gateways, but
/// the continuous backup does, so a cluster that has one waits indefinitely.
const FIRST_REPORT: Duration = Duration::from_secs(60);

pub(crate) struct Holds {
    started: Instant,
    newest: Option<HoldRequest>,
    /// The budget until the first report.
    configured_bytes: u64,
    has_backup: bool,
}

impl Holds {
    pub(super) fn new(started: Instant) -> Holds {
        Holds { started, newest: None, configured_bytes: 0, has_backup: false }
    }

    /// Takes the assumptions for the time before the first report from the kept configuration.
    pub(crate) fn configure(&mut self, config: &SystemConfig<ServiceRef>) {
        if config.supports(Feature::HistoryHolds) {
            self.configured_bytes = config.parameters.history_hold_bytes;
            self.has_backup = config.backups.continuous.is_some();
        }
    }

    /// Adopts a report, unless another gateway has read the holds later.
    pub(crate) fn report(&mut self, request: HoldRequest) {
        if self.newest.is_none_or(|newest| newest.as_of <= request.as_of) {
            self.newest = Some(request);
        }
    }

    /// Returns the hold in force, with its configured budget.
    pub(crate) fn current(&self, now: Instant) -> Option<Hold> {
        let hold = match self.newest {
            Some(request) => Hold { oldest: request.oldest?, bytes: request.budget_bytes },
            None if self.has_backup || now < self.started + FIRST_REPORT => {
                Hold { oldest: Version::ZERO, bytes: self.configured_bytes }
            }
            None => return None,
        };
        (hold.bytes > 0).then_some(hold)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(as_of: u64, oldest: Option<u64>) -> HoldRequest {
        HoldRequest { as_of: Version(as_of), oldest: oldest.map(Version), budget_bytes: 9 }
    }

    #[test]
    fn everything_is_held_until_the_first_report() {
        let start = Instant::now();
        let everything = Some(Hold { oldest: Version::ZERO, bytes: 7 });
        assert_eq!(Holds::new(start).current(start), None, "below the format level");

        let mut holds = Holds { configured_bytes: 7, ..Holds::new(start) };
        assert_eq!(holds.current(start), everything);
        assert_eq!(holds.current(start + FIRST_REPORT), None);

        holds.has_backup = true;
        assert_eq!(holds.current(start + 1_000 * FIRST_REPORT), everything);
        holds.report(request(5, None));
        assert_eq!(holds.current(start), None);
    }

    #[test]
    fn a_late_report_releases_nothing() {
        let start = Instant::now();
        let mut holds = Holds::new(start);
        holds.report(request(20, Some(10)));
        holds.report(request(19, None));
        assert_eq!(holds.current(start), Some(Hold { oldest: Version(10), bytes: 9 }));

        holds.report(HoldRequest { budget_bytes: 0, ..request(20, Some(10)) });
        assert_eq!(holds.current(start), None);
    }
}
