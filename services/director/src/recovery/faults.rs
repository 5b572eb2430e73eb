//! Deliberate faults in the phases of a recovery, which the real runtime never has. Most are bugs that simulations must notice.

use plinth_types::{VERSION_GAP, Version};

use super::locking::Locked;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::plan::Versions;

/// The director exits before it has locked anything, which is no bug.
pub(super) fn before_locking(ctx: &EpochContext) -> Result<(), Fatal> {
    if ctx.service.runtime().fault("director.exits_before_locking") {
        return Err(Fatal::new("a deliberate fault before locking"));
    }
    Ok(())
}

/// The epoch continues with the parameters of a new cluster, instead of the recorded ones.
pub(super) fn on_locked(ctx: &EpochContext, locked: &mut Locked) {
    if let Some(recorded) = &mut locked.recorded
        && ctx.service.runtime().fault("director.write_old_parameters_back")
    {
        recorded.config.parameters = ctx.initial.parameters.clone();
    }
}

/// Replaces the chosen versions with those of a wrong rule.
pub(super) fn on_versions(ctx: &EpochContext, locked: &Locked, versions: &mut Versions) {
    let runtime = ctx.service.runtime();
    let ends = || locked.logs.iter().map(|log| log.answer.end);

    // Loses the last commits, which only the next batch would have announced.
    if runtime.fault("director.recover_to_known_committed") {
        versions.recovery = versions.known_committed;
    }

    // Loses what a majority has acknowledged while one log was behind.
    if runtime.fault("director.recovers_to_lowest_end") {
        let lowest = ends().min().unwrap_or(versions.recovery);
        versions.recovery = lowest.max(versions.known_committed);
    }

    // Keeps a batch that no locked log of some tag has.
    if runtime.fault("director.recovers_to_highest_end") {
        versions.recovery = ends().fold(versions.recovery, Version::max);
    }

    // Reuses the versions of an epoch that has committed nothing.
    if runtime.fault("director.forgets_first_version") {
        versions.first = versions.recovery.plus(VERSION_GAP);
    }
}

/// The epoch opens without its system transaction, and so has no record of its recovery.
pub(super) fn skips_system_transaction(ctx: &EpochContext) -> bool {
    ctx.service.runtime().fault("director.skip_system_transaction")
}
