//! Keeps the service shard on the config team's nodes. Pure.
//!
//! Writes with an idempotency key and all leases depend on the service shard. No epoch begins without a majority of the
//! config team, so with copies on at least half of that team's nodes, the shard is available whenever the cluster is.

use std::collections::BTreeSet;

use plinth_types::{NodeId, Tag};

use super::change::{Step, order_move};
use super::placement::{holders, is_apart_from_config, neighbours};
use super::view::View;

const REASON: &str = "the service shard belongs with the configuration";

/// Orders the move of one copy of the service shard to a node of the config team, if one is apart and can move.
pub(super) fn follow_config_team(view: &View<'_>) -> Option<Step> {
    let recorded = view.recorded;
    let tag = recorded.shards.service_shard().filter(|tag| recorded.is_settled(*tag))?;
    // Wait for a changing config team, or the copy could follow a member that is about to leave.
    if view.teams().any(|team| team.tag == Tag::SYSTEM && !team.joining.is_empty()) {
        return None;
    }
    let team = view.teams().find(|team| team.tag == tag)?;
    let holders = holders(view, team);
    let hosts: BTreeSet<&NodeId> = view.hosts().collect();
    let config_nodes = recorded.config.layout.config_team().iter().map(|it| &it.service.node);
    let destinations: Vec<&NodeId> = config_nodes
        .filter(|node| !holders.contains(node) && hosts.contains(node))
        .filter(|node| view.sizes.has_room(node, view.sizes.bytes(tag)))
        .collect();
    let mut sources = holders.iter().filter(|node| is_apart_from_config(view, tag, node));
    sources.find_map(|from| {
        // A move that crowded a zone would be undone by the repair of that zone.
        let crowd = |node| neighbours(view, team, node, Some(from));
        let to = destinations.iter().find(|to| crowd(to) <= crowd(from))?;
        order_move(view, tag, from, to, REASON.to_owned())
    })
}
