//! A configuration from what durable workers have, where none can be read anywhere.
//!
//! Workers know their directories, epochs, versions and tags, and the rows of the system shard tell
//! which keys belong to which tag. Nobody knows the parameters, so this is never done unless an
//! operator says so.

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::{
    ConfigVersion, Epoch, GroupId, KeyRange, NodeId, ServiceKind, ServiceName, ServiceRef, Tag,
    UserName, VERSION_GAP, Version, Zone,
};

use super::survey::newest_epoch_start;
use super::{Doubt, EPOCH_GAP, Held, Inputs, Keeper, Manifest};
use crate::old_data::{MAJORITY_LEVEL, UNRECORDED_LEVEL};
use crate::{
    ANONYMOUS, Coordinator, Layout, LogEntry, NodeEntry, Parameters, Policies, Recorded,
    ResolverEntry, ShardMap, StorageMember, StorageTeam, SystemConfig, User, VersionMarks,
};

type Worker<'a> = (&'a Manifest, &'a Held);

fn workers(inputs: &Inputs, kind: ServiceKind) -> Vec<Worker<'_>> {
    let of_kind = inputs.own_manifests().filter(|manifest| manifest.service.kind() == kind);
    let mut workers: Vec<Worker<'_>> =
        of_kind.filter_map(|manifest| Some((manifest, manifest.held.as_ref()?))).collect();
    workers.sort_by(|(a, _), (b, _)| a.service.cmp(&b.service));
    workers
}

fn keeper(manifest: &Manifest) -> Keeper {
    Keeper { service: manifest.service.clone(), store: manifest.store }
}

/// The configuration, and what is lost or doubtful about it. `coordinators` are to be its own.
///
/// # Errors
/// Why there is none, in words.
pub(super) fn rebuild(
    inputs: &Inputs,
    coordinators: &BTreeSet<ServiceRef>,
) -> Result<(Recorded, Vec<Doubt>), String> {
    let mut doubts = vec![Doubt::DefaultParameters];
    let all_logs = workers(inputs, ServiceKind::Log);
    let newest = all_logs.iter().map(|(_, held)| held.generation).max().unwrap_or_default();
    if newest == Epoch::ZERO {
        return Err("no responding log was ever part of an epoch".to_owned());
    }
    let (logs, older): (Vec<_>, Vec<_>) =
        all_logs.into_iter().partition(|(_, held)| held.generation == newest);
    for (manifest, held) in older {
        doubts.push(Doubt::OlderLog { log: keeper(manifest), epoch: held.generation, newest });
    }
    let storages = workers(inputs, ServiceKind::Storage);
    let stored: BTreeSet<Tag> =
        storages.iter().flat_map(|(_, held)| held.tags.iter().copied()).collect();
    let shards = shards(&storages, &stored)?;
    // A storage that has missed a split still has the parent. It counts for none of the children.
    let tags: BTreeSet<Tag> = shards.tags().into_iter().collect();
    for tag in &tags {
        if !logs.iter().any(|(_, held)| held.tags.contains(tag)) {
            return Err(format!("no responding log of epoch {newest} holds tag {tag}"));
        }
        if !stored.contains(tag) {
            return Err(format!("no responding storage holds tag {tag}"));
        }
    }

    // The level never goes down, so a lower one comes from a storage that was away. Old
    // data keeps its level here, because the recovery that follows migrates it.
    let levels = storages.iter().filter_map(|(_, held)| held.format_level);
    let format_level = levels.max().unwrap_or(UNRECORDED_LEVEL);

    // The lost configuration may have had users. One user without grants keeps the data closed.
    let anonymous = ANONYMOUS.parse::<UserName>().map_err(|error| error.to_string())?;
    let users = BTreeMap::from([(anonymous, User::default())]);
    doubts.push(Doubt::UsersLost);

    doubt_storages(&storages, newest, &mut doubts);
    let epoch = logs.iter().chain(&storages).map(|(_, held)| held.epoch).fold(newest, Epoch::max);
    // Every coordinator picks the same node.
    let node = coordinators.first().map_or(&inputs.me.node, |first| &first.node);
    let mut layout = layout(node, newest, &logs, &storages, &tags);
    if format_level >= MAJORITY_LEVEL {
        assume_majority(&mut layout, &logs, &storages);
    }

    // If the logs then prove unusable, a second manual recovery needs this to avoid a new era.
    let epoch_start = newest_epoch_start(inputs);

    let mut config = SystemConfig {
        cluster_id: inputs.cluster_id,
        // Of no group: the founding gives its own to the next configuration.
        group_id: GroupId(0),
        format_level,
        epoch,
        // Above any that there can have been.
        config_version: ConfigVersion(epoch.0.saturating_add(EPOCH_GAP)),
        coordinators: (0..)
            .zip(coordinators)
            // Where they answer, the next configuration says.
            .map(|(raft_id, it)| Coordinator { service: it.clone(), raft_id, address: None })
            .collect(),
        next_coordinators: Vec::new(),
        parameters: default_parameters(format_level, storages.len().max(coordinators.len())),
        policies: Policies::default(),
        nodes: nodes(inputs, coordinators),
        users,
        issuers: BTreeMap::new(),
        client_trust: None,
        tenancy: Default::default(),
        roles: BTreeMap::new(),
        authentication: Default::default(),
        backups: Default::default(),
        sharding: Default::default(),
        versions: VersionMarks { epoch_start, loss_floor: None },
        layout,
        shards: shards.summary(),
    };

    // Only a row in the service shard remembers that the cluster is a standby, and no worker reports that row.
    config.backups.is_role_unknown = true;

    let recorded = Recorded::new(config, shards);
    recorded.validate().map_err(|invalid| invalid.to_string())?;
    Ok((recorded, doubts))
}

/// Returns the parameters of a new cluster of this size. Old data keeps waiting for all logs.
fn default_parameters(format_level: u32, nodes: usize) -> Parameters {
    let majority_commit = u32::from(format_level >= MAJORITY_LEVEL);
    Parameters { majority_commit, ..Parameters::of_new_cluster() }.founded_on(nodes)
}

/// Adds a doubt for each storage that is behind the others, or ahead of the logs' `newest` epoch.
fn doubt_storages(storages: &[Worker<'_>], newest: Epoch, doubts: &mut Vec<Doubt>) {
    let furthest = storages.iter().map(|(_, held)| held.generation).max().unwrap_or_default();
    for (manifest, held) in storages.iter().filter(|(_, held)| !held.tags.is_empty()) {
        if held.generation < furthest {
            let (storage, epoch) = (keeper(manifest), held.generation);
            doubts.push(Doubt::OlderStorage { storage, epoch, newest: furthest });
        }
    }
    // Commits of an epoch whose logs are all gone may be lost, although storages have served it.
    doubts.extend(storages.iter().filter(|(_, held)| held.generation > newest).map(
        |(manifest, held)| Doubt::LaterEpoch {
            service: manifest.service.clone(),
            epoch: held.generation,
        },
    ));
}

/// The layout of an epoch whose logs these are. What keeps nothing is named on `node`, and recruited anew.
fn layout(
    node: &NodeId,
    epoch: Epoch,
    logs: &[Worker<'_>],
    storages: &[Worker<'_>],
    tags: &BTreeSet<Tag>,
) -> Layout<ServiceRef> {
    let team = |tag: Tag| StorageTeam {
        tag,
        // One whose copy is not whole holds nothing.
        joining: Vec::new(),
        members: members(storages, tag),
    };
    let here = |kind| ServiceRef::new(ServiceName::new(kind, 1), node.clone());
    Layout {
        // What the logs have taken up. The versions are told by the logs themselves when they are
        // locked, and the group's floor keeps new ones apart.
        epoch,
        recovery_version: Version::ZERO,
        first_version: Version(VERSION_GAP),
        director: here(ServiceKind::Director),
        sequencer: here(ServiceKind::Sequencer),
        commit_proxies: vec![here(ServiceKind::CommitProxy)],
        resolvers: vec![ResolverEntry {
            service: here(ServiceKind::Resolver),
            range: KeyRange::all(),
        }],
        logs: logs
            .iter()
            .map(|(manifest, held)| LogEntry {
                store: manifest.store,
                service: manifest.service.clone(),
                tags: held.tags.iter().copied().filter(|tag| tags.contains(tag)).collect(),
            })
            .collect(),
        majority: false,
        storage_teams: tags.iter().copied().map(team).collect(),
    }
}

/// Returns the storages that form a tag's team.
///
/// A storage that has left the team is omitted: the logs have not kept the commits that it lacks, and in the config team it
/// would raise the majority without contributing to it. It stays if it is ahead of the rest, which may have been dropped
/// earlier and never told.
fn members(storages: &[Worker<'_>], tag: Tag) -> Vec<StorageMember<ServiceRef>> {
    let holders = storages.iter().filter(|(_, held)| held.tags.contains(&tag));
    let has_left = |held: &Held| held.released.contains(&tag);
    let version = |held: &Held| held.tag_versions.get(&tag).copied().unwrap_or_default();
    let remaining = holders.clone().filter(|(_, held)| !has_left(held));
    let furthest = remaining.map(|(_, held)| version(held)).max();

    holders
        .filter(|(_, held)| !has_left(held) || Some(version(held)) > furthest)
        .map(|(manifest, _)| StorageMember {
            store: manifest.store,
            service: manifest.service.clone(),
        })
        .collect()
}

/// Makes a rebuilt layout safe to recover if its epoch committed on a majority, which no worker records. The same rules are
/// safe if it did not. `logs` are in the order of the layout.
fn assume_majority(layout: &mut Layout<ServiceRef>, logs: &[Worker<'_>], storages: &[Worker<'_>]) {
    layout.majority = true;

    // Only one log of a node may count for a tag, so take the one that reaches furthest.
    for (entry, (own, own_held)) in layout.logs.iter_mut().zip(logs) {
        let further = logs.iter().filter(|(other, held)| {
            other.service.node == own.service.node
                && (held.version, other.store) > (own_held.version, own.store)
        });
        entry.tags.retain(|tag| further.clone().all(|(_, held)| !held.tags.contains(tag)));
    }

    // The layout omits the silent logs, so counting locks proves nothing. Require instead that the locked logs reach as far as
    // these workers do. If a storage is ahead of them all, the recovery stalls, and a second plan abandons the logs.
    let furthest = |tag: Tag| {
        let holders = logs.iter().filter(|(_, held)| held.tags.contains(&tag));
        holders.map(|(_, held)| held.version).max()
    };
    let logged = layout.storage_teams.iter().filter_map(|team| furthest(team.tag)).min();
    let stored = storages.iter().map(|(_, held)| held.version).max();
    layout.recovery_version = logged.max(stored).unwrap_or_default();
    layout.first_version = layout.recovery_version.plus(VERSION_GAP);
}

/// The shards as the storage with the newest rows has them. A cluster that never had others than the
/// first ones needs no rows.
fn shards(storages: &[Worker<'_>], tags: &BTreeSet<Tag>) -> Result<ShardMap, String> {
    let readable = storages.iter().filter_map(|(_, held)| {
        let shards = held.shards.as_ref().filter(|shards| shards.problems().is_empty())?;
        Some((held.shards_version, shards))
    });
    if let Some((_, shards)) = readable.max_by_key(|(version, _)| *version) {
        return Ok(shards.clone());
    }
    let first = ShardMap::initial();
    if tags.iter().copied().eq(first.tags()) {
        return Ok(first);
    }
    Err("no storage has readable rows that say which keys belong to which tag".to_owned())
}

fn nodes(inputs: &Inputs, coordinators: &BTreeSet<ServiceRef>) -> BTreeMap<NodeId, NodeEntry> {
    let named = inputs.foremen.keys().chain(coordinators.iter().map(|service| &service.node));
    named.map(|node| (node.clone(), NodeEntry::new(Zone::of_node(node), Vec::new()))).collect()
}
