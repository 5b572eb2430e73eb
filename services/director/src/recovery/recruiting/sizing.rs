//! Decides how many workers of each kind the new epoch needs.

use std::collections::BTreeSet;

use plinth_api::foreman::NodeReport;
use plinth_api::log;
use plinth_system_config::{Parameters, Recorded, ShardMap, Supply};

use super::placement::Wanted;
use crate::config::{HEAVY_BACKLOG_BYTES, MAX_MERGED_BYTES};
use crate::epoch::context::EpochContext;
use crate::epoch::plan::first_storages;
use crate::epoch::registry::Registry;
use crate::recovery::locking::Locked;

/// Returns the epoch's parameters. Only a new cluster is sized here. The distributor resizes an existing one, once the nodes'
/// reports have settled.
pub(super) fn parameters(ctx: &EpochContext, nodes: &Registry, locked: &Locked) -> Parameters {
    if let Some(recorded) = &locked.recorded {
        return recorded.config.parameters.clone();
    }
    let supply = Supply(nodes.nodes().map(NodeReport::supply).collect());
    let mut parameters = ctx.initial.parameters.sized_for(&supply);

    // A protected gateway sets this too, but only after the others have begun to serve anonymous callers.
    let is_protected = supply.0.iter().any(|node| node.requires_credentials);
    if is_protected {
        parameters.require_credentials = 1;
    }
    parameters
}

/// Returns the number of seats of each kind. Storages are wanted only for tags that have no team yet.
pub(super) fn wanted(ctx: &EpochContext, parameters: &Parameters, locked: &Locked) -> Wanted {
    let size = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
    let storages = match &locked.recorded {
        // Restored shards all begin on the storages of an unsplit cluster. The distributor then spreads them by zone.
        None if ctx.initial.restore.is_some() => first_storages(parameters, &ShardMap::initial()),
        None => first_storages(parameters, &ctx.initial.shards).min(ctx.initial.max_storages),
        Some(recorded) if lacks_a_team(recorded) => {
            first_storages(parameters, &ShardMap::initial())
        }
        Some(_) => 0,
    };
    let held = locked.logs.iter().map(|log| log::bytes_of(&log.answer.tags)).max().unwrap_or(0);
    let has_backlog = held >= MAX_MERGED_BYTES || ctx.assumes_backlog();

    Wanted {
        logs: size(parameters.logs),
        storages,
        commit_proxies: size(parameters.commit_proxies),
        resolvers: size(parameters.resolvers),
        config_team: size(parameters.config_team),
        replication: size(parameters.replication),
        // The distributor ends an epoch to move a log only below `HEAVY_BACKLOG_BYTES`. The factor keeps a little growth since
        // then from cancelling the move.
        keeps_logs: held >= 2 * HEAVY_BACKLOG_BYTES,
        avoids_merges: has_backlog && parameters.majority_commit != 0,
        separates_logs: parameters.majority_commit != 0,
        needs_two_log_nodes: locked.recorded.as_ref().is_some_and(needs_two_log_nodes),
    }
}

/// Returns true if the cluster must wait rather than acknowledge commits from a single node.
///
/// A config team on three nodes needs two of them for any recovery, so no failure that the cluster otherwise survives leaves
/// only one node. A manual recovery shrinks that team or abandons the logs, and may then continue on one.
fn needs_two_log_nodes(recorded: &Recorded) -> bool {
    let (parameters, layout) = (&recorded.config.parameters, &recorded.config.layout);
    let config_nodes: BTreeSet<_> =
        layout.config_team().iter().map(|member| &member.service.node).collect();
    let log_nodes: BTreeSet<_> = layout.logs.iter().map(|log| &log.service.node).collect();

    parameters.replication >= 2 && config_nodes.len() >= 3 && log_nodes.len() >= 2
}

/// Returns true if a tag starts again empty, because an operator has declared its data lost.
fn lacks_a_team(recorded: &Recorded) -> bool {
    recorded.config.layout.storage_teams.iter().any(|team| team.members.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::recorded;

    #[test]
    fn a_manual_recovery_may_continue_on_one_node() {
        assert!(needs_two_log_nodes(&recorded()));

        let mut without_logs = recorded();
        without_logs.config.layout.logs.clear();
        assert!(!needs_two_log_nodes(&without_logs));

        let mut without_members = recorded();
        without_members.config.layout.storage_teams[0].members.truncate(1);
        assert!(!needs_two_log_nodes(&without_members));
    }
}
