//! The members of the tags' teams: those that the log keeps data for.
//!
//! The assignment names them before its layout is recorded, and the layout may yet be refused; so what
//! counts then are those that counted before *and* those of the assignment. Once the log is told to
//! keep a configuration of the epoch, that one is recorded, and its layout says who counts: members
//! and newcomers that are given a copy. A newcomer counts from the version on that the tag has been
//! dropped up to; a store that is none of these stops counting. This is durable together with the
//! configuration: before the response, or for an epoch's first one no later than the next entry. A log
//! that restarts before then stays closed, and counts the assignment's members as well. So once every log keeps a configuration
//! all data is there from where a member's disk ends, for every store that it names.

use std::collections::BTreeSet;

use plinth_system_config::StorageTeam;
use plinth_types::{StoreId, Tag};

use super::Machine;

impl Machine {
    /// Takes the members from the kept configuration, if that belongs to the open epoch. They are durable with the rows that
    /// are queued now.
    pub fn take_members(&mut self) {
        let Some(kept) = self.config.recorded() else { return };
        let layout = &kept.config.layout;
        if self.confirm(layout.epoch).is_err() {
            return;
        }

        // A retired tag leaves the layout once no storage needs it. No recovery needs the tags of earlier layouts either, and
        // a log that still lacks some of their data may find no source for it.
        let teams: BTreeSet<Tag> = layout.storage_teams.iter().map(|it| it.tag).collect();
        let is_catching_up = self.lacks_recovered();
        let mut has_released =
            self.tags.retain(
                |tag, record| {
                    if record.assigned { teams.contains(&tag) } else { !is_catching_up }
                },
            );

        for team in &layout.storage_teams {
            let stores: Vec<StoreId> =
                StorageTeam::everybody(team).map(|(store, _)| store).collect();
            has_released |= self.tags.set_members(team.tag, &stores);
        }

        if has_released {
            self.drop_what_is_popped();
        }
        self.rewrite_state();
    }
}
