//! Encodes the updates of the live layout for its followers: every gateway, and each program with the Rust client.

use std::collections::VecDeque;

use plinth_api::director::LiveLayout;
use plinth_api::layout_updates::{ConfigUpdate, LayoutChange, LayoutUpdate, LayoutUpdateQuery};
use plinth_system_config::{ConfigDelta, Recorded, Stamp};
use serde_json::value::{RawValue, to_raw_value};

/// How many configurations a follower may be behind and still get a delta.
const KEPT_CONFIGS: usize = 16;

/// The index that an update leads to, and the configuration that it builds on.
type UpdateKey = (u64, Option<Stamp>);

/// The state from which updates are made.
#[derive(Default)]
pub(super) struct LayoutUpdates {
    /// The epoch's latest configurations, oldest first.
    configs: VecDeque<Recorded>,
    /// The latest update. All followers ask for the same one at the same moment, and encoding it
    /// for each would keep the director from its heartbeats.
    encoded: Option<(UpdateKey, Box<RawValue>)>,
}

impl LayoutUpdates {
    /// Remembers a configuration that followers are about to get.
    pub(super) fn remember(&mut self, recorded: &Recorded) {
        if self.configs.len() == KEPT_CONFIGS {
            self.configs.pop_front();
        }
        self.configs.push_back(recorded.clone());
    }

    /// Returns the [`LayoutUpdate`] from the caller's layout to `live`, as JSON.
    pub(super) fn encode(
        &mut self,
        live: &LiveLayout,
        query: &LayoutUpdateQuery,
    ) -> serde_json::Result<Box<RawValue>> {
        if query.has(live) {
            return to_raw_value(&LayoutUpdate { change: None });
        }
        let known = Stamp { epoch: query.epoch, config_version: query.config_version };
        let base = self.configs.iter().find(|it| it.stamp() == known);
        let key = (live.index, base.map(Recorded::stamp));
        if let Some((_, json)) = self.encoded.as_ref().filter(|(made_for, _)| *made_for == key) {
            return Ok(json.clone());
        }
        let config = match base {
            Some(base) => ConfigUpdate::Delta(ConfigDelta::between(base, &live.recorded).into()),
            None => ConfigUpdate::Whole(live.recorded.clone().into()),
        };
        let LiveLayout { index, accepting_commits, epoch_format_level, .. } = *live;
        let change = LayoutChange {
            index,
            accepting_commits,
            directory: live.directory.clone(),
            config,
            epoch_format_level,
        };
        let json = to_raw_value(&LayoutUpdate { change: Some(change) })?;
        self.encoded = Some((key, json.clone()));
        Ok(json)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::epoch::live::Live;
    use crate::samples::{pid, recorded, service};

    #[test]
    fn follower_gets_only_what_it_lacks() {
        let (live, mut recorded) = (Live::new(), recorded());
        live.publish(&recorded, &Default::default());
        let current = || live.subscribe().borrow().clone().unwrap();
        let follow = |known: Option<&LiveLayout>| {
            let json = live.update(&LayoutUpdateQuery::after(known, 0)).unwrap().unwrap();
            let Some(change) = serde_json::from_str::<LayoutUpdate>(json.get()).unwrap().change
            else {
                return "nothing";
            };
            let is_whole = matches!(change.config, ConfigUpdate::Whole(_));
            assert_eq!(change.apply(known), Some(current()));
            if is_whole { "whole" } else { "delta" }
        };
        let first = current();
        assert_eq!([follow(None), follow(Some(&first))], ["whole", "nothing"]);
        live.place(&service("storage-1@node-2"), Some(pid("node-2", 1)));
        assert_eq!([follow(Some(&first)), follow(None)], ["delta", "whole"]);

        // An earlier director counted its own indexes.
        let mut earlier = current();
        earlier.recorded.config.epoch.0 -= 1;
        assert_eq!(follow(Some(&earlier)), "whole");

        for behind in 1..=KEPT_CONFIGS {
            recorded.config.config_version = recorded.config.config_version.next();
            recorded.config.layout.storage_teams[1].members.rotate_left(1);
            live.amend(&recorded);
            assert_eq!(follow(Some(&first)), if behind < KEPT_CONFIGS { "delta" } else { "whole" });
        }
    }
}
