//! Records when storages entered and left teams, so that a stale report can be recognised. Pure.
//!
//! Assignments reach storages asynchronously. Suppose that a storage leaves a team in configuration 8 and joins it again
//! in configuration 9. Until assignment 9 arrives, its reports describe the earlier copy, which it is about to discard.
//!
//! Changes of earlier epochs need no record: every assignment of this epoch is newer than they are.

use std::collections::{BTreeMap, BTreeSet};

use plinth_system_config::Recorded;
use plinth_types::{ConfigVersion, StoreId, Tag};

/// The latest configuration of this epoch in which each storage entered or left each team. A newcomer that becomes a
/// member keeps its copy, so that is no change here.
#[derive(Clone, Debug, Default)]
pub(crate) struct TeamChanges(BTreeMap<(StoreId, Tag), ConfigVersion>);

impl TeamChanges {
    /// Records the differences between two consecutive configurations.
    pub(crate) fn record(&mut self, before: &Recorded, next: &Recorded) {
        let (before, after) = (copies(before), copies(next));
        let changed = before.symmetric_difference(&after);
        self.0.extend(changed.map(|copy| (*copy, next.config.config_version)));
    }

    /// Returns the oldest configuration whose assignment gives a storage its present relation to a tag.
    pub(crate) fn of(&self, store: StoreId, tag: Tag) -> ConfigVersion {
        self.0.get(&(store, tag)).copied().unwrap_or_default()
    }

    /// Returns the latest configuration in which a storage entered or left any team.
    pub(crate) fn latest(&self, store: StoreId) -> ConfigVersion {
        let changes = self.0.range((store, Tag(0))..=(store, Tag(u32::MAX)));
        changes.map(|(_, version)| *version).max().unwrap_or_default()
    }
}

fn copies(recorded: &Recorded) -> BTreeSet<(StoreId, Tag)> {
    let teams = recorded.config.layout.storage_teams.iter();
    teams.flat_map(|team| team.everybody().map(|(store, _)| (store, team.tag))).collect()
}
