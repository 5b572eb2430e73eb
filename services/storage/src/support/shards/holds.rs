//! This storage's knowledge of the cluster's holds on the history. Pure.
//!
//! The holds are rows in the database, and gateways report the oldest one. Nothing about them is stored here, so a storage
//! that has just started must assume that all of its history is held.

use std::time::Duration;

use plinth_api::storage::HoldRequest;
use plinth_system_config::SystemConfig;
use plinth_types::{ServiceRef, Version};
use tokio::time::Instant;

use crate::format::history::KeptGarbage;
use crate::format::history::archive::Hold;

/// How long a storage waits for the first report, from its first assignment. Exports and snapshots do not outlast so long a time
/// without gateways, but the continuous backup does, so a cluster that has one waits indefinitely.
const FIRST_REPORT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Holds {
    /// No gateway can report before the cluster has an epoch, however long this process has run.
    first_assigned: Option<Instant>,
    newest: Option<HoldRequest>,
    /// The budget until the first report.
    configured_bytes: u64,
    has_backup: bool,
    /// As of the last round of the reclaimer.
    pub(crate) garbage: KeptGarbage,
}

impl Holds {
    pub(super) fn note_assignment(&mut self, now: Instant) {
        self.first_assigned.get_or_insert(now);
    }

    /// Takes the assumptions for the time before the first report from the kept configuration.
    pub(crate) fn configure(&mut self, config: &SystemConfig<ServiceRef>) {
        self.configured_bytes = config.parameters.history_hold_bytes;
        self.has_backup = config.backups.continuous.is_some();
    }

    /// Adopts a report, unless another gateway has read the holds later.
    pub(crate) fn report(&mut self, request: HoldRequest) {
        if self.newest.is_none_or(|newest| newest.as_of <= request.as_of) {
            self.newest = Some(request);
        }
    }

    /// Returns the hold in force, with its configured budget.
    pub(crate) fn current(&self, now: Instant) -> Option<Hold> {
        let awaits_report = self.first_assigned.is_none_or(|first| now < first + FIRST_REPORT);
        let hold = match self.newest {
            Some(request) => Hold { oldest: request.oldest?, bytes: request.budget_bytes },
            None if self.has_backup || awaits_report => {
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
        assert_eq!(Holds::default().current(start), None, "no configuration is kept");

        let mut holds = Holds { configured_bytes: 7, ..Holds::default() };
        assert_eq!(holds.current(start + FIRST_REPORT), everything, "the cluster is still down");
        holds.note_assignment(start);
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
        let mut holds = Holds::default();
        holds.report(request(20, Some(10)));
        holds.report(request(19, None));
        assert_eq!(holds.current(start), Some(Hold { oldest: Version(10), bytes: 9 }));

        holds.report(HoldRequest { budget_bytes: 0, ..request(20, Some(10)) });
        assert_eq!(holds.current(start), None);
    }
}
