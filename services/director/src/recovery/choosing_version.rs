//! `choosing_version`: how far the committed history goes.
//!
//! **Keeps: an acknowledged commit survives** (invariant 5), **and no version number belongs to two
//! epochs** (invariant 7). Pure: the locked logs in, the versions out.
//!
//! | version | meaning |
//! |---|---|
//! | `known_committed` | The newest that a locked log knows to be committed. A log that has restarted may have forgotten the last commit. |
//! | `recovery` | The last that survives. Those above `known_committed` may have been acknowledged, so they are kept. |
//! | `first` | The new epoch's first. No batch has a version between `recovery` and this one. |

use plinth_system_config::{EpochStart, VersionMarks};
use plinth_types::{VERSION_GAP, Version};

use super::faults;
use super::locking::Locked;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::plan::Versions;

/// Chooses the versions of the new epoch, which begins above `floor`.
pub(crate) fn run(ctx: &EpochContext, locked: &Locked, floor: Version) -> Result<Versions, Fatal> {
    let mut versions = choose(locked, floor).map_err(Fatal::new)?;
    faults::on_versions(ctx, locked, &mut versions);

    assert!(
        versions.known_committed <= versions.recovery && versions.recovery < versions.first,
        "invariants 5 and 7: an epoch keeps every known commit and begins above it: {versions:?}"
    );

    for log in &locked.logs {
        tracing::info!(log = %log.service, end = %log.answer.end, "locked");
    }
    tracing::info!(?versions, "versions chosen");
    Ok(versions)
}

/// Returns the marks of an epoch that begins now at `first`. `founding_loss` is the coordinators' loss floor.
pub(crate) fn marks(
    ctx: &EpochContext,
    locked: &Locked,
    first: Version,
    founding_loss: Option<Version>,
) -> VersionMarks {
    // Every later epoch inherits a loss (invariant 14).
    let previous_loss =
        locked.recorded.as_ref().and_then(|recorded| recorded.config.versions.loss_floor);
    let loss_floor = previous_loss.max(founding_loss);
    debug_assert!(loss_floor < Some(first), "an epoch begins above every loss");

    let start = EpochStart { version: first, unix_ms: ctx.service.runtime().unix_ms() };
    VersionMarks { epoch_start: Some(start), loss_floor }
}

/// Chooses the versions. Whatever is above [`Locked::recovery_version`] was acknowledged to nobody.
///
/// # Errors
/// The locked logs contradict each other, which the quorum rules out.
fn choose(locked: &Locked, floor: Version) -> Result<Versions, String> {
    let layout = locked.recorded.as_ref().map(|recorded| &recorded.config.layout);

    // The locked logs decide how far the history goes. If an operator has given them up, the storages' remains do. Only the
    // very first epoch has neither.
    let recovery = if let Some(end) = locked.recovery_version() {
        end
    } else if let Some(remains) = &locked.given_up {
        remains.end
    } else if let Some(layout) = layout {
        return Err(format!("no log of epoch {} is locked", layout.epoch));
    } else {
        Version::ZERO
    };

    // A known commit above that version means that logs have lost data. To continue would lose it silently.
    let known = locked.logs.iter().map(|log| log.answer.known_committed);
    let known_committed = known.max().unwrap_or(Version::ZERO);
    if known_committed > recovery {
        return Err(format!(
            "version {known_committed} is committed, but the locked logs only reach {recovery}"
        ));
    }

    // The previous sequencer may have handed out versions that no log has, but it stayed within a gap of its last commit, or
    // of its first version if nothing was committed. The new epoch begins beyond both.
    let previous_first = match layout {
        Some(layout) => layout.first_version,
        None => Version::ZERO,
    };
    let used = recovery.max(previous_first).max(floor);
    let first = used.plus(VERSION_GAP);

    // The addition saturates.
    if first.minus(VERSION_GAP) < used {
        return Err("there are no version numbers left".to_owned());
    }
    Ok(Versions { recovery, known_committed, first })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::epoch::log_plan::LockedLog;
    use crate::samples::{lock_answer, pid, recorded};
    use proptest::prelude::*;

    fn locked(ends: &[(u64, u64)]) -> Locked {
        let recorded = recorded();
        let log = |(store, &(end, known)): (u128, &(u64, u64))| LockedLog {
            service: recorded.config.layout.logs[0].service.clone(),
            pid: pid("node-1", 1),
            tags: recorded.shards.tags(),
            answer: lock_answer(store, end, known),
        };
        let logs = (1..).zip(ends).map(log).collect();
        Locked { recorded: Some(recorded), logs, damaged: vec![], given_up: None }
    }

    #[test]
    fn the_least_end_is_kept_and_the_gap_follows() {
        let previous_first = 500 + VERSION_GAP;
        for (ends, floor, expected) in [
            // The example of FoundationDB's design.
            (&[(100, 80), (110, 90), (120, 95)][..], 0, (100, 95, previous_first + VERSION_GAP)),
            // Nothing was pushed in the old epoch: RV stays, the first version still advances.
            (&[(500, 0)], 0, (500, 0, previous_first + VERSION_GAP)),
            (&[(10 * VERSION_GAP, 7)], 0, (10 * VERSION_GAP, 7, 11 * VERSION_GAP)),
            // Re-founded coordinators ask for more.
            (&[(700, 600)], 50 * VERSION_GAP, (700, 600, 51 * VERSION_GAP)),
        ] {
            let versions = choose(&locked(ends), Version(floor)).unwrap();
            let found = (versions.recovery.0, versions.known_committed.0, versions.first.0);
            assert_eq!(found, expected, "{ends:?}");
        }
    }

    #[test]
    fn the_first_epoch_begins_at_nothing() {
        let nothing = Locked { recorded: None, logs: vec![], damaged: vec![], given_up: None };
        let versions = choose(&nothing, Version::ZERO).unwrap();
        assert_eq!((versions.recovery, versions.first), (Version::ZERO, Version(VERSION_GAP)));
    }

    #[test]
    fn contradictions_are_refused() {
        assert!(choose(&locked(&[]), Version::ZERO).is_err());
        assert!(choose(&locked(&[(100, 80), (120, 110)]), Version::ZERO).is_err());
        assert!(choose(&locked(&[(100, 80)]), Version(u64::MAX - 5)).is_err());
    }

    proptest! {
        #[test]
        fn nothing_acknowledged_is_above_and_no_version_is_used_twice(
            ends in proptest::collection::vec((1_000u64..5_000, 0u64..1_000), 1..5),
            floor in 0u64..10_000_000_000,
        ) {
            let set = locked(&ends);
            let versions = choose(&set, Version(floor)).unwrap();
            // This layout waits for all logs, so an acknowledged version is on each.
            prop_assert!(ends.iter().all(|(end, _)| versions.recovery.0 <= *end));
            prop_assert!(ends.iter().all(|(_, known)| *known <= versions.recovery.0));
            let previous = set.recorded.unwrap().config.layout.first_version;
            for below in [versions.recovery, previous, Version(floor)] {
                prop_assert!(versions.first >= below.plus(VERSION_GAP));
            }
        }
    }
}
