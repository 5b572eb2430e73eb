//! Describes the shards for operators. Pure.

use std::collections::BTreeMap;

use plinth_api::director::DataEstimate;
use plinth_api::shards::{Shard, ShardMove, ShardNode, Shards};
use plinth_system_config::JoiningMember;
use plinth_types::{KeyRange, NodeId, ServiceRef};

use super::View;
use super::placement::Team;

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
        target_bytes: view.can_spread().then(|| view.target_bytes()),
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
        zone: view.zone(node),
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

fn copy(
    view: &View<'_>,
    team: &Team,
    newcomer: &JoiningMember<ServiceRef>,
    bytes: u64,
) -> ShardMove {
    let leaver = team.members.iter().find(|member| Some(member.store) == newcomer.replaces);
    let reason = match (view.move_of(team.tag, newcomer), leaver.map(|it| (it.store, &it.service)))
    {
        (Some(order), _) => order.reason.clone(),
        (_, None) => "there are too few copies".to_owned(),
        (_, Some((_, it))) if !view.is_usable(&it.node) => format!("{} is being drained", it.node),
        (_, Some((store, it))) if !view.is_serving(store) => format!("{it} is gone"),
        (_, Some((_, it))) => format!("{it} shares its zone with another copy"),
    };
    let (state, percent) = match view.status(newcomer.store, team.tag).map(|it| it.copying) {
        None => ("waiting", 0),
        Some(Some(copy)) if !copy.catching_up => {
            ("copying", (copy.bytes * 100 / bytes.max(1)).min(99))
        }
        Some(None) if view.awaits_history(team, newcomer) => ("collecting_history", 100),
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

/// Returns a sentence for each of several shards that has no usable copy. The gateway's diagnosis recognises it.
pub(super) fn unavailable(view: &View<'_>) -> Vec<String> {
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
