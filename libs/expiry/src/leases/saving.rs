//! Decides when the lease clock is saved. No I/O.
//!
//! Each save is a commit. In a busy cluster that costs little, but in an idle one it makes every log and storage write
//! to its disk. An idle cluster therefore saves rarely until a lease is nearly due. Meanwhile every process counts the
//! time itself, so the unsaved time is lost only if all of them crash.

use plinth_api::leases::Ttl;

use super::rows::{ClockRecord, Mark};
use super::timeline::PRECISION;

/// Bounds on the interval between saves in a busy cluster.
const BUSY_MS: (u64, u64) = (150, 5_000);
/// An idle cluster saves this often within the shortest TTL.
const IDLE_SAVES: u64 = 32;
/// The longest interval between saves in an idle cluster.
const LONGEST_IDLE_MS: u64 = 300_000;
/// With no more marks than this between two saves, writes are sporadic, and the cluster is probably idle again.
const FEW_MARKS: usize = 4;
/// The time after a save by which the leader has probed again.
const SETTLE_MS: u64 = 600;
/// How long a save may be overdue before another process takes over.
const TAKEOVER_MS: u64 = 400;

/// Returns the interval between saves in a busy cluster, which is the precision that the shortest lease needs.
pub(super) fn busy_interval_ms(least_ttl: Ttl) -> u64 {
    (least_ttl.seconds() * 1_000 / PRECISION).clamp(BUSY_MS.0, BUSY_MS.1)
}

fn idle_interval_ms(least_ttl: Ttl) -> u64 {
    (least_ttl.seconds() * 1_000 / IDLE_SAVES).min(LONGEST_IDLE_MS)
}

/// Returns the mark of the first commit since the last save. The mark before it is that of the save itself.
fn first_commit(unsaved: &[Mark]) -> Option<&Mark> {
    unsaved.get(1)
}

/// Returns true if a save should look for the earliest deadline, because the next save could then wait much longer.
pub(super) fn may_slow_down(least_ttl: Ttl, unsaved: &[Mark]) -> bool {
    unsaved.len() <= FEW_MARKS && idle_interval_ms(least_ttl) > 2 * busy_interval_ms(least_ttl)
}

/// Returns the clock's reading at which the save after `record` is due.
pub(super) fn next_save_ms(record: ClockRecord, least_ttl: Ttl, unsaved: &[Mark]) -> u64 {
    due_ms(record, least_ttl, first_commit(unsaved).map(|mark| mark.time_ms))
}

/// Returns the reading at which another process takes over. Each takeover loses a little time, so none must be needless.
pub(super) fn takeover_ms(
    record: ClockRecord,
    least_ttl: Ttl,
    unsaved: &[Mark],
    missed_ms: u64,
) -> u64 {
    // This process may have seen several versions before the leader's first probe after its save, such as those of the
    // save and of the empty batch that follows. To the leader they are all part of the save.
    let is_later = |mark: &&Mark| missed_ms > 0 || mark.time_ms > record.time_ms + SETTLE_MS;
    let commit = unsaved.iter().skip(1).find(is_later);

    // A leader that skips probes notices a commit to another shard only at its next probe. And all processes adopt
    // the clock of the one that saves, so the more time one has missed, the longer it waits.
    let delay_ms = busy_interval_ms(least_ttl) + (missed_ms / 8).min(BUSY_MS.1);
    let noticed_ms = commit.map(|mark| mark.time_ms + delay_ms);
    due_ms(record, least_ttl, noticed_ms) + TAKEOVER_MS
}

fn due_ms(record: ClockRecord, least_ttl: Ttl, commit_ms: Option<u64>) -> u64 {
    // Only a save shows that the leader runs and that commits succeed, so saves become frequent before a deadline.
    let half_left_ms = record.first_due_ms.saturating_sub(record.time_ms) / 2;
    let idle_end_ms = record.time_ms + idle_interval_ms(least_ttl).min(half_left_ms);
    let commit_ms = commit_ms.unwrap_or(u64::MAX);

    idle_end_ms.min(commit_ms).max(record.time_ms + busy_interval_ms(least_ttl))
}

#[cfg(test)]
mod tests {
    use plinth_types::Version;

    use super::*;

    #[test]
    fn a_version_that_the_leader_takes_for_its_save_causes_no_takeover() {
        let record = ClockRecord { first_due_ms: 86_400_000, ..ClockRecord::default() };
        let takeover = |second_ms| {
            let marks = [0, second_ms].map(|time_ms| Mark { version: Version(time_ms), time_ms });
            takeover_ms(record, Ttl::new(86_400).unwrap(), &marks, 0)
        };
        assert_eq!([takeover(200), takeover(1_000)], [300_400, 6_400]);
    }

    #[test]
    fn saves_are_rare_only_while_nothing_is_committed_or_nearly_due() {
        let next = |ttl, first_due_ms, marks: &[u64]| {
            let mark = |time_ms: &u64| Mark { version: Version(*time_ms), time_ms: *time_ms };
            let marks: Vec<Mark> = marks.iter().map(mark).collect();
            let record = ClockRecord { first_due_ms, ..ClockRecord::default() };
            next_save_ms(record, Ttl::new(ttl).unwrap(), &marks)
        };
        assert_eq!(next(86_400, 86_400_000, &[200]), 300_000);
        assert_eq!(next(86_400, 60_000, &[200]), 30_000, "nearly due");
        assert_eq!(next(86_400, 0, &[200]), 5_000, "saved by an earlier release");
        assert_eq!(next(86_400, 86_400_000, &[200, 400]), 5_000, "busy");
        assert_eq!(next(86_400, 86_400_000, &[200, 70_000]), 70_000, "busy again");
        assert_eq!(next(32, 86_400_000, &[200]), 1_000, "a shorter lease right after the save");
    }
}
