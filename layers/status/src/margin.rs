//! Counts the node failures that the copies and logs still tolerate. No I/O.
//!
//! The coordinators count the processes that the foremen report. A frozen storage or log is among those, but no recovery
//! could use it, so the gateway counts again with the ones that have responded.

use std::collections::BTreeSet;

use plinth_api::diagnosis::spare_nodes;
use plinth_system_config::Recorded;
use plinth_types::{ServiceRef, StoreId, Tag};

/// The number of nodes that may fail in the worst case.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Margin {
    /// Without a loss of data; `None` if some data has no working copy.
    pub(super) data: Option<u32>,
    /// Without stopping commits for longer than a recovery.
    pub(super) availability: u32,
}

impl Margin {
    pub(super) fn of(
        recorded: &Recorded,
        missing_copies: &BTreeSet<(Tag, StoreId)>,
        stuck_logs: &[ServiceRef],
    ) -> Margin {
        let layout = &recorded.config.layout;
        let copies = |tag: Tag| {
            let members = layout.team(tag).iter();
            let working = members.filter(move |it| !missing_copies.contains(&(tag, it.store)));
            working.map(|member| &member.service.node)
        };

        // `None` sorts first, so one group without enough services decides.
        let mut data = Some(u32::MAX);
        for team in recorded.current_teams() {
            let logs = layout.logs_of(team.tag).filter(|log| !stuck_logs.contains(&log.service));
            let logs =
                spare_nodes(logs.map(|log| &log.service.node), layout.locks_needed(team.tag));
            data = data.min(logs).min(spare_nodes(copies(team.tag), 1));
        }

        let config = spare_nodes(copies(Tag::SYSTEM), layout.config_team().len() / 2 + 1);
        Margin { data, availability: data.min(config).unwrap_or(0) }
    }
}
