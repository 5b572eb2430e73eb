//! A deliberate bug, which the simulation must notice. The real runtime never has it.

use super::controller::Teams;
use crate::epoch::context::EpochContext;

/// Commits wait for the slowest storage of each team, because the team seems so large that a majority needs all of them.
pub(super) fn on_teams(ctx: &EpochContext, teams: &mut Teams) {
    if !ctx.service.runtime().fault("director.waits_for_slowest_storage") {
        return;
    }

    // The added members have the director's name, so they never report.
    for team in teams.values_mut().filter(|team| team.len() > 2) {
        team.resize(2 * (team.len() - 1), ctx.service.service().clone());
    }
}
