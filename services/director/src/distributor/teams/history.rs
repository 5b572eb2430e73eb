//! Decides whether planned work must wait for history. Pure.
//!
//! A new copy fetches the history of earlier changes once its rows are whole, and a move or a drain keeps its source until
//! that is done. The copy can end without that history. The source then stays until
//! another copy has a minute of it, or watches and backups would lose theirs if all members were replaced in quick succession.

use std::time::Duration;

use plinth_types::{Tag, Version};

use super::change::Change;
use super::view::{Member, Newcomer, Team, View};
use super::{placement, repair};
use crate::epoch::history::{is_long_enough, planned_ms};

/// How long the source may be silent before its history is given up. The newcomer serves no reads until then.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns true if the member that a newcomer replaces must stay for now.
pub(super) fn is_awaited(view: &View<'_>, team: &Team, newcomer: &Newcomer) -> bool {
    let Some(leaver) = team.members.iter().find(|it| Some(it.store) == newcomer.replaces) else {
        return false;
    };
    // The newcomer gives up by itself if no member provides the history.
    if view.status(newcomer.store, team.tag).is_some_and(|status| status.is_copying_history) {
        return is_planned(view, team, newcomer, leaver);
    }

    let wait_ms = planned_ms(&view.recorded.config.parameters);
    // Versions stand still without commits, so the director's clock limits the wait too.
    let has_waited = view.whole.get(&newcomer.store).copied().unwrap_or_default()
        >= Duration::from_millis(wait_ms);
    if team.tag == Tag::SYSTEM || has_waited {
        return false;
    }
    let statuses = || team.everybody().filter_map(|(it, _)| Some((it, view.status(it, team.tag)?)));
    let now = statuses().map(|(_, status)| status.version).max().unwrap_or_default();
    let is_enough = |floor: Version| {
        view.status(leaver.store, team.tag).is_some_and(|status| floor <= status.history)
            || is_long_enough(view.recorded, floor, now)
    };
    !statuses().any(|(store, status)| store != leaver.store && is_enough(status.history))
        && is_planned(view, team, newcomer, leaver)
}

/// Returns true if a change is a repair, which removes a member without waiting for its history.
pub(crate) fn gives_up_history(view: &View<'_>, change: &Change) -> bool {
    match change {
        Change::Drop { .. } => true,
        Change::Complete { store, .. } => view.places_of(*store).any(|(team, newcomer)| {
            let leaver = team.members.iter().find(|it| Some(it.store) == newcomer.replaces);
            leaver.is_some_and(|leaver| !is_planned(view, team, newcomer, leaver))
        }),
        _ => false,
    }
}

/// Returns true if a healthy member is being replaced, and waiting for it endangers no data.
fn is_planned(view: &View<'_>, team: &Team, newcomer: &Newcomer, leaver: &Member) -> bool {
    let is_voluntary = view.move_of(team.tag, newcomer).is_some()
        || !view.sites.is_usable(&leaver.service.node)
        || placement::spreads_better(view, team, leaver.store, &newcomer.service.node);
    let is_healthy = view.gone(leaver.store) < SOURCE_TIMEOUT
        && !view.is_lagging(leaver.store)
        && !view.statuses.get(&leaver.store).is_some_and(|status| status.is_full);
    // A storage receives one copy at a time, so a waiting newcomer could delay a repair.
    is_voluntary
        && is_healthy
        && repair::missing_copy(view, team).is_none()
        && !repair::is_pending(view)
}
