//! Describes the shards and their missing copies for operators. Pure.

use std::collections::BTreeMap;

use plinth_api::director::DataEstimate;
use plinth_api::shards::{Shard, ShardMove, ShardNode, Shards};
use plinth_types::{KeyRange, NodeId, Tag};

use super::placement::{can_spread, target_bytes, zones_of};
use super::view::{Newcomer, Team, View};
use super::{drain, history, repair, zones};

/// Returns the listing. `data` is the size of a single shard that is not measured.
pub(crate) fn shards(view: &View<'_>, data: Option<DataEstimate>) -> Shards {
    let (recorded, sizes) = (view.recorded, view.sizes);
    let teams: BTreeMap<_, _> = view.teams().map(|team| (team.tag, team)).collect();
    let data = data.filter(|_| !recorded.shards.is_split());
    let shard = |(KeyRange { from, to }, tag)| {
        let (team, size) = (*teams.get(&tag)?, sizes.shards.get(&tag));
        let bytes = size.map(|it| it.bytes).or(data.map(|it| it.bytes));
        // A storage with a full disk responds, but its copy falls behind.
        let current = view.responding(tag).filter(|status| !status.is_full);
        let state = match view.responding(tag).count() {
            0 => "unavailable",
            _ if current.count() < view.copies(tag) => "degraded",
            _ => "healthy",
        };
        let mut nodes: Vec<NodeId> =
            team.members.iter().map(|it| it.service.node.clone()).collect();
        nodes.sort();
        Some(Shard {
            shard: tag,
            from,
            to: to.filter(|to: &plinth_types::Key| !to.is_system()),
            bytes,
            keys: size.map(|it| it.keys).or(data.map(|it| it.keys)),
            reads_per_second: size.map(|it| it.reads_per_second),
            writes_per_second: size.map(|it| it.writes_per_second),
            nodes,
            state: state.to_owned(),
            moves: moves(view, team, bytes.unwrap_or(0)),
        })
    };
    let (service, shards): (Vec<Shard>, Vec<Shard>) =
        recorded.shards.data_shards().filter_map(shard).partition(|it| it.from.is_system());
    let sharding = &recorded.config.sharding;
    Shards {
        config_version: recorded.config.config_version,
        nodes: nodes(view, &shards),
        shards,
        service_shard: service.into_iter().next(),
        paused: sharding.paused,
        target_bytes: can_spread(view).then(|| target_bytes(view)),
        splits: sharding.splits.clone(),
        merges: sharding.merges.clone(),
    }
}

fn nodes(view: &View<'_>, shards: &[Shard]) -> Vec<ShardNode> {
    let mut totals: BTreeMap<&NodeId, (u32, u64)> = view.hosts().map(|it| (it, (0, 0))).collect();
    for shard in shards {
        for node in &shard.nodes {
            let (count, bytes) = totals.entry(node).or_default();
            (*count, *bytes) = (*count + 1, *bytes + shard.bytes.unwrap_or(0));
        }
    }
    let node = |(node, (shards, bytes)): (&NodeId, _)| ShardNode {
        node: node.clone(),
        zone: view.sites.zone(node),
        shards,
        bytes,
        free_bytes: view.sizes.disks.get(node).map(|disk| disk.free_bytes),
        reserve_bytes: view.sizes.disks.get(node).map(|disk| disk.reserve()),
    };
    totals.into_iter().map(node).collect()
}

fn moves(view: &View<'_>, team: &Team, bytes: u64) -> Vec<ShardMove> {
    let order = view.recorded.config.sharding.move_of(team.tag).filter(|_| team.joining.is_empty());
    let waiting = order.map(|order| ShardMove {
        from: Some(order.from.clone()),
        to: order.to.clone(),
        reason: order.reason.clone(),
        state: "waiting".to_owned(),
        percent: 0,
    });
    team.joining.iter().map(|newcomer| copy(view, team, newcomer, bytes)).chain(waiting).collect()
}

fn copy(view: &View<'_>, team: &Team, newcomer: &Newcomer, bytes: u64) -> ShardMove {
    let leaver = team.members.iter().find(|member| Some(member.store) == newcomer.replaces);
    let reason = match (view.move_of(team.tag, newcomer), leaver.map(|it| (it.store, &it.service)))
    {
        (Some(order), _) => order.reason.clone(),
        (_, None) => "there are too few copies".to_owned(),
        (_, Some((_, it))) if !view.sites.is_usable(&it.node) => {
            format!("{} is being drained", it.node)
        }
        (_, Some((store, it))) if !view.is_serving(store) => format!("{it} is gone"),
        (_, Some((_, it))) => format!("{it} shares its zone with another copy"),
    };
    let (state, percent) = match view.status(newcomer.store, team.tag).map(|it| it.copying) {
        None => ("waiting", 0),
        Some(Some(copy)) if !copy.catching_up => {
            ("copying", (copy.bytes * 100 / bytes.max(1)).min(99))
        }
        Some(None) if history::is_awaited(view, team, newcomer) => ("collecting_history", 100),
        Some(_) => ("catching_up", 99),
    };
    ShardMove {
        from: leaver.map(|member| member.service.node.clone()),
        to: newcomer.service.node.clone(),
        reason,
        state: state.to_owned(),
        percent: percent as u32,
    }
}

/// Returns a sentence for each missing copy, and for each zone with too many copies or logs of a tag.
pub(crate) fn degraded(view: &View<'_>) -> Vec<String> {
    let mut problems = unavailable(view);
    for team in view.teams() {
        let tag = team.tag;
        let (here, wanted) = (view.here(team).count(), view.copies(tag));
        if here < wanted {
            let absent = team.members.iter().filter(|it| !view.is_here(it.store, tag));
            let absent: String = absent.map(|it| format!(" ({} is not)", it.service)).collect();
            problems.push(format!("{here} of {wanted} copies of tag {tag} are available{absent}"));
        }
        problems.extend(waiting_copy(view, team));

        // Five members of the config team in three zones keep their majority if any one zone fails.
        let harmless = if tag == Tag::SYSTEM && team.members.len() >= 5 { 2 } else { 1 };
        for (zone, count) in zones_of(view, team) {
            if count > harmless {
                problems.push(format!("{count} copies of tag {tag} are in zone {zone}"));
            }
        }

        // Likewise, a majority of four logs survives the loss of two.
        let layout = &view.recorded.config.layout;
        let harmless = if layout.majority { layout.log_quorum(tag) - 1 } else { 1 };
        for (zone, count) in
            view.sites.count_by_zone(layout.logs_of(tag).map(|log| &log.service.node))
        {
            if count > harmless {
                problems.push(format!("{count} logs of tag {tag} are in zone {zone}"));
            }
        }
    }
    problems
}

/// Describes the new copy that a team needs, if it waits for free space or for a node.
fn waiting_copy(view: &View<'_>, team: &Team) -> Option<String> {
    if !team.joining.is_empty() {
        return None;
    }
    let repair = repair::missing_copy(view, team);
    let is_repair = repair.is_some();
    let need = repair
        .or_else(|| drain::copy_to_move(view, team))
        .or_else(|| zones::copy_to_move(view, team))?;

    let tag = team.tag;
    if need.lacks_space(view) {
        let megabytes = view.copy_bytes(team).div_ceil(1_000_000);
        return Some(format!(
            "new copies of tag {tag} wait for a node with {megabytes} MB of free space above its reserve"
        ));
    }
    if is_repair && need.candidates(view).is_empty() {
        return Some(format!("new copies of tag {tag} wait for a node that has none"));
    }
    None
}

/// Returns a sentence for each of several shards that has no usable copy. The gateway's diagnosis recognises it.
fn unavailable(view: &View<'_>) -> Vec<String> {
    let shards = view.recorded.shards.data_shards().filter(|_| view.recorded.shards.is_split());
    let describe = |(KeyRange { from, to }, tag)| {
        let members = view.recorded.config.layout.team(tag);
        view.responding(tag).next().is_none().then(|| {
            let is_silent = members.iter().all(|it| !view.statuses.contains_key(&it.store));
            let fault = if is_silent { "responds" } else { "responds with a complete copy" };
            let names: Vec<String> = members.iter().map(|it| it.service.to_string()).collect();
            let keys = match to {
                Some(to) => format!("the keys from '{from}' to '{to}'"),
                None => "the leases and idempotency records".to_owned(),
            };
            format!(
                "shard {tag} is unavailable: it has {keys}, and none of its storages {fault} ({})",
                names.join(", ")
            )
        })
    };
    shards.filter_map(describe).collect()
}
