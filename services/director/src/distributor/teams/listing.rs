//! Describes the shards and their missing copies for operators. Pure.

use std::collections::BTreeMap;

use plinth_api::director::DataEstimate;
use plinth_api::shards::{Shard, ShardMove, ShardNode, Shards};
use plinth_api::shortcomings::{Shortcoming, crowded_zones, missing_copies};
use plinth_types::{KeyRange, NodeId};

use super::placement::{can_spread, target_bytes};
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

/// Returns the shortcomings of the teams: missing copies, and zones with too many copies or logs of a tag.
pub(crate) fn degraded(view: &View<'_>) -> Vec<Shortcoming> {
    let mut found = unavailable(view);
    for team in view.teams() {
        found.extend(missing_copies(view.recorded, team, |store| view.is_here(store, team.tag)));
        found.extend(waiting_copy(view, team));
        found.extend(crowded_zones(view.recorded, team, |node| view.sites.zone(node)));
    }
    found
}

/// Describes the new copy that a team needs, if it waits for free space or for a node.
fn waiting_copy(view: &View<'_>, team: &Team) -> Option<Shortcoming> {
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
        return Some(Shortcoming::NoSpaceForCopy { tag, megabytes });
    }
    if is_repair && need.candidates(view).is_empty() {
        return Some(Shortcoming::NoNodeForCopy { tag });
    }
    None
}

/// Returns a shortcoming for each of several shards that has no usable copy.
fn unavailable(view: &View<'_>) -> Vec<Shortcoming> {
    let shards = view.recorded.shards.data_shards().filter(|_| view.recorded.shards.is_split());
    let lost = shards.filter(|(_, tag)| view.responding(*tag).next().is_none());
    let shortcomings = lost.map(|(KeyRange { from, to }, tag)| {
        let members = view.recorded.config.layout.team(tag);
        let keys = match to {
            Some(to) => format!("the keys from '{from}' to '{to}'"),
            None => "the leases and idempotency records".to_owned(),
        };
        Shortcoming::ShardUnavailable {
            tag,
            keys,
            storages: members.iter().map(|member| member.service.clone()).collect(),
            silent: members.iter().all(|member| !view.statuses.contains_key(&member.store)),
        }
    });
    shortcomings.collect()
}
