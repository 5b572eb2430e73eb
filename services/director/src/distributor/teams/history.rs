//! Decides whether planned work must wait for history. Pure.
//!
//! A new copy fetches the history of earlier changes once its rows are whole, and a move or a drain keeps its source until
//! that is done. The copy can end without that history, and always does below format level 17. The source then stays until
//! another copy has a minute of it, or watches and backups would lose theirs if all members were replaced in quick succession.

use std::time::Duration;

use plinth_system_config::{JoiningMember, StorageMember};
use plinth_types::{ServiceRef, Tag, Version};

use super::placement::Team;
use super::{Change, View, milliseconds};
use crate::epoch::history::{is_long_enough, planned_ms};

/// How long the source may be silent before its history is given up. The newcomer serves no reads until then.
const SOURCE_PATIENCE: Duration = Duration::from_secs(5);

impl View<'_> {
    /// Returns true if the member that a newcomer replaces must stay for now.
    pub(super) fn awaits_history(&self, team: &Team, newcomer: &JoiningMember<ServiceRef>) -> bool {
        let Some(leaver) = team.members.iter().find(|it| Some(it.store) == newcomer.replaces)
        else {
            return false;
        };
        // The newcomer gives up by itself if no member provides the history.
        if self.status(newcomer.store, team.tag).is_some_and(|status| status.is_copying_history) {
            return self.is_planned(team, newcomer, leaver);
        }

        let wait_ms = planned_ms(&self.recorded.config.parameters);
        // Versions stand still without commits, so the director's clock limits the wait too.
        let has_waited =
            self.whole.get(&newcomer.store).copied().unwrap_or_default() >= milliseconds(wait_ms);
        if team.tag == Tag::SYSTEM || has_waited {
            return false;
        }
        let statuses =
            || team.everybody().filter_map(|(it, _)| Some((it, self.status(it, team.tag)?)));
        let now = statuses().map(|(_, status)| status.version).max().unwrap_or_default();
        let is_enough = |floor: Version| {
            self.status(leaver.store, team.tag).is_some_and(|status| floor <= status.history)
                || is_long_enough(self.recorded, floor, now)
        };
        !statuses().any(|(store, status)| store != leaver.store && is_enough(status.history))
            && self.is_planned(team, newcomer, leaver)
    }

    /// Returns true if a change is a repair, which removes a member without waiting for its history.
    pub(crate) fn gives_up_history(&self, change: &Change) -> bool {
        match change {
            Change::Drop { .. } => true,
            Change::Complete { store, .. } => self.places_of(*store).any(|(team, newcomer)| {
                let leaver = team.members.iter().find(|it| Some(it.store) == newcomer.replaces);
                leaver.is_some_and(|leaver| !self.is_planned(team, newcomer, leaver))
            }),
            _ => false,
        }
    }

    /// Returns true if a healthy member is being replaced, and waiting for it endangers no data.
    fn is_planned(
        &self,
        team: &Team,
        newcomer: &JoiningMember<ServiceRef>,
        leaver: &StorageMember<ServiceRef>,
    ) -> bool {
        let is_voluntary = self.move_of(team.tag, newcomer).is_some()
            || !self.is_usable(&leaver.service.node)
            || self.spreads_better(team, leaver.store, &newcomer.service.node);
        let is_healthy = self.gone(leaver.store) < SOURCE_PATIENCE
            && !self.is_lagging(leaver.store)
            && !self.statuses.get(&leaver.store).is_some_and(|status| status.is_full);
        // A storage receives one copy at a time, so a waiting newcomer could delay a repair.
        is_voluntary && is_healthy && !self.is_short(team) && !self.needs_repair()
    }
}
