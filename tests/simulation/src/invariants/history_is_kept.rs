//! An old read or a resumed watch is refused only for one of the causes in `docs/internals/history.md`, and only if that cause
//! concerns the requested version.

use std::collections::BTreeMap;
use std::time::Duration;

use plinth_node::limits::Tuning;
use plinth_test_histories::model::{Missing, Refusal};

/// Its name.
pub const NAME: &str = "history_is_kept";

/// How often [`Threats::sample`] is called.
pub(crate) const SAMPLING: Duration = Duration::from_millis(100);
/// Moves and drains keep this fraction of `history_ms`.
pub(crate) const PLANNED_SHARE: u32 = 5;

/// The events of a run that may have destroyed history.
#[derive(Clone, Debug, Default)]
pub struct Threats {
    /// When a director replaced or dropped a failed copy, an operator gave up commits, or disks were short of space.
    pub(crate) losses: Vec<Duration>,
    /// When a wall clock was set, and how many milliseconds ahead. Storages expire history by their wall clocks.
    pub(crate) clock_steps: Vec<(Duration, i64)>,
    /// True once a disk has damaged rows. A storage that overwrites one refuses older reads of its key.
    pub(crate) has_damaged_rows: bool,
    /// True if storages keep the rows of only very small range deletions.
    pub(crate) limits_clears: bool,
    /// True once a fault may have made a copy fail or fall silent.
    pub(crate) has_faults: bool,
    /// True once a new copy has begun, which lacks earlier history.
    has_new_copies: bool,
    /// The number of repairs that are recorded in `losses`.
    repairs: u64,
}

impl Threats {
    /// Records what the directors' marks show. A director that takes planned work for a repair must not excuse itself, so
    /// a repair explains nothing before the first fault.
    pub(crate) fn sample(&mut self, now: Duration, marks: &BTreeMap<String, u64>) {
        let count = |mark: &str| marks.get(mark).copied().unwrap_or(0);
        self.has_new_copies = count("director.teams.join") + count("director.teams.complete") > 0;
        let repairs = count("director.gives_up_history");
        if std::mem::replace(&mut self.repairs, repairs) < repairs && self.has_faults {
            self.losses.push(now);
        }
    }

    fn explain(&self, refusal: &Refusal, retention: Duration) -> bool {
        let needed = refusal.latest_until..=refusal.at + SAMPLING;
        let kept = if self.has_new_copies { retention / PLANNED_SHARE } else { retention };
        let age = refusal.at.saturating_sub(refusal.latest_until) + self.clock_error(&needed);
        let is_gone = age >= kept || self.losses.iter().any(|at| needed.contains(at));

        let is_cleared = self.limits_clears && refusal.follows_clear;
        match refusal.missing {
            Missing::Changes => is_gone,
            // Only one node's disk is ever damaged, so its rows matter only if the other copies are new.
            Missing::Rows => {
                is_gone || is_cleared || (self.has_damaged_rows && self.has_new_copies)
            }
            // The event itself was kept, and came from whichever replica responded first.
            Missing::PreviousValue => is_gone || is_cleared || self.has_damaged_rows,
        }
    }

    /// Returns the most by which a storage can have misjudged the length of a period.
    fn clock_error(&self, period: &std::ops::RangeInclusive<Duration>) -> Duration {
        if !self.clock_steps.iter().any(|(at, _)| period.contains(at)) {
            return Duration::ZERO;
        }
        let earlier = self.clock_steps.iter().filter(|(at, _)| at <= period.end());
        let (least, most) = earlier
            .fold((0_i64, 0), |(least, most), (_, ahead)| (least.min(*ahead), most.max(*ahead)));
        Duration::from_millis(most.abs_diff(least))
    }
}

/// Returns true if the limit is so low that a workload's range deletion may not keep the rows that it removes.
pub(crate) fn limits_clears(tuning: &Tuning) -> bool {
    tuning.storage.clear_bytes < plinth_storage::Limits::default().clear_bytes
}

/// Returns the first refusal that nothing explains. `retention` is `history_ms`.
#[must_use]
pub fn check(
    refusals: impl IntoIterator<Item = Refusal>,
    retention: Duration,
    threats: &Threats,
) -> Option<String> {
    let refusal = refusals.into_iter().find(|refusal| !threats.explain(refusal, retention))?;
    Some(format!("history is gone without a cause: {refusal:?}, with {threats:?}"))
}

#[cfg(test)]
mod tests {
    use plinth_types::Version;

    use super::*;

    const fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    /// Returns true if a version that was the latest at 10 s may be refused at `at` seconds.
    fn may_be_gone(threats: &Threats, at: u64, is_watch: bool) -> bool {
        check([refusal(at, is_watch)], seconds(60), threats).is_none()
    }

    fn refusal(at: u64, is_watch: bool) -> Refusal {
        let (latest_until, at) = (seconds(10), seconds(at));
        let missing = if is_watch { Missing::Changes } else { Missing::Rows };
        Refusal { version: Version(1), missing, follows_clear: true, latest_until, at }
    }

    #[test]
    fn history_expires_with_its_age_and_sooner_after_a_move() {
        let mut threats = Threats::default();
        assert!(!may_be_gone(&threats, 69, true) && may_be_gone(&threats, 70, true));
        threats.sample(seconds(1), &[("director.teams.join".to_owned(), 1)].into());
        assert!(!may_be_gone(&threats, 21, true) && may_be_gone(&threats, 22, true));
    }

    #[test]
    fn a_repair_explains_only_versions_before_it_and_refusals_after_it() {
        let repaired_at = |at, has_faults| {
            let mut threats = Threats { has_faults, ..Threats::default() };
            for now in [at, at + 3] {
                threats.sample(seconds(now), &[("director.gives_up_history".to_owned(), 1)].into());
            }
            may_be_gone(&threats, 15, true)
        };
        assert_eq!([9, 12, 16].map(|at| repaired_at(at, true)), [false, true, false]);
        assert!(!repaired_at(12, false));
    }

    #[test]
    fn a_clock_step_must_be_large_enough_and_follow_the_version() {
        let stepped = |steps: &[(u64, i64)]| {
            let clock_steps = steps.iter().map(|(at, ahead)| (seconds(*at), *ahead)).collect();
            may_be_gone(&Threats { clock_steps, ..Threats::default() }, 15, true)
        };
        assert!(stepped(&[(12, -60_000)]) && stepped(&[(9, 60_000), (12, 0)]));
        assert!(!stepped(&[(12, 2_000)]) && !stepped(&[(9, 60_000)]));
    }

    #[test]
    fn a_large_range_deletion_explains_only_reads_of_its_keys() {
        let threats = Threats { limits_clears: true, ..Threats::default() };
        assert!(may_be_gone(&threats, 15, false) && !may_be_gone(&threats, 15, true));

        let elsewhere = Refusal { follows_clear: false, ..refusal(15, false) };
        assert!(!threats.explain(&elsewhere, seconds(60)));
    }
}
