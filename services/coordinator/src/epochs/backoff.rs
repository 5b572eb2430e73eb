//! The delay before an appointment. It is zero at first, and grows only while epochs keep failing before they are ready.

use std::collections::BTreeSet;
use std::time::Duration;

use plinth_types::Epoch;

use crate::state::ClusterState;

const FIRST: Duration = Duration::from_secs(1);
/// The end of most causes, such as a full disk or a busy machine, is not reported to the leader. Only the next attempt shows it.
const LONGEST: Duration = Duration::from_secs(4);

/// The endings of this term that shorten the delay.
#[derive(Default)]
pub(super) struct Backoff {
    /// True if the last epoch's end has excluded another node. The next epoch then avoids the likely cause, and has no backoff.
    has_new_exclusion: bool,
    /// The epochs that a request has ended. They do not count as failures.
    ended_on_request: BTreeSet<Epoch>,
}

impl Backoff {
    /// Records that a request has ended `epoch`.
    pub(super) fn record_request(&mut self, epoch: Epoch) {
        self.ended_on_request.insert(epoch);
    }

    /// Records whether the last epoch's end has excluded another node.
    pub(super) fn record_exclusion(&mut self, is_new: bool) {
        self.has_new_exclusion = is_new;
    }

    /// Returns true if the next appointment need not wait, however many epochs have failed.
    pub(super) const fn is_waived(&self) -> bool {
        self.has_new_exclusion
    }

    /// Returns the number of epochs that have failed in a row, and forgets the requests up to the last ready epoch.
    pub(super) fn failed_epochs(&mut self, state: &ClusterState) -> u64 {
        self.ended_on_request.retain(|epoch| *epoch > state.ready_epoch);
        let ended_on_request = u64::try_from(self.ended_on_request.len()).unwrap_or(u64::MAX);
        state.failed_epochs().saturating_sub(ended_on_request)
    }
}

/// Returns the delay after `failed` consecutive epochs that never became ready. `random` shortens it by up to a quarter,
/// so that clusters that failed together do not retry together.
#[must_use]
pub(crate) fn delay(failed: u64, random: u64) -> Duration {
    let Some(doublings) = failed.checked_sub(2) else { return Duration::ZERO };
    let factor = 1u32.checked_shl(u32::try_from(doublings).unwrap_or(u32::MAX)).unwrap_or(u32::MAX);
    let full = FIRST.saturating_mul(factor).min(LONGEST);
    full - full.mul_f64((random % 1_000) as f64 / 4_000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_doubles_from_a_second_to_four() {
        let seconds: Vec<u64> = (0..=9).map(|failed| delay(failed, 0).as_secs()).collect();
        assert_eq!(seconds, [0, 0, 1, 2, 4, 4, 4, 4, 4, 4]);
        assert_eq!(delay(u64::MAX, 0), LONGEST);
    }

    #[test]
    fn jitter_takes_at_most_a_quarter() {
        for failed in 2..12 {
            let full = delay(failed, 0);
            for random in [1, 500, 999, u64::MAX] {
                let jittered = delay(failed, random);
                assert!(jittered <= full && jittered >= full.mul_f64(0.75), "{failed} {random}");
            }
        }
    }
}
