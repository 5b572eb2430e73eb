//! Turns a complete placement into the epoch's recruits: locks the new logs, and forms the storage teams.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use plinth_api::commit_proxy::Peer;
use plinth_system_config::{NodeEntry, Parameters, StorageMember, StorageTeam};
use plinth_types::{Incarnation, NodeId, ServiceKind, ServiceRef, StoreId, Tag};

use super::placement::{Candidate, Placement};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::log_plan::LogRecruit;
use crate::epoch::plan::{Recruits, first_teams};
use crate::epoch::registry::Registry;
use crate::epoch::standby::lock;
use crate::recovery::locking::Locked;

/// The result of locking the logs that the phase `locking` has not locked.
#[derive(Default)]
pub(super) struct NewLogs {
    /// The logs that could not be locked, for example because their disk hangs, and their processes.
    pub(super) stuck: Vec<(ServiceRef, Incarnation)>,
    /// The tags that each locked log holds in full. Only a log of the last epoch that responded late has any.
    pub(super) held: BTreeMap<ServiceRef, Vec<Tag>>,
}

/// Locks the placement's logs that hold no tag yet, concurrently.
///
/// # Errors
/// A log knows a later epoch, or shows that a log which determined the recovery version has lost commits.
pub(super) async fn lock_new_logs(
    ctx: &EpochContext,
    locked: &Locked,
    placement: &Placement,
) -> Result<NewLogs, Fatal> {
    let new = placement.taken(ServiceKind::Log).filter(|log| log.holds.is_empty());
    let locks = new
        .map(|log| async move { Ok::<_, Fatal>((log, lock(ctx, &log.service, &log.pid).await?)) });

    let mut logs = NewLogs::default();
    for (log, answer) in try_join_all(locks).await? {
        match (answer, log.store) {
            (Some(answer), Some(store)) => {
                let missing_commit = Some(answer.known_committed);
                let held = locked.late(store, &log.pid, answer);
                let held = held.map_err(|fatal| Fatal { missing_commit, ..fatal })?;
                if !held.is_empty() {
                    ctx.mark("director.kept_a_late_log");
                }
                logs.held.insert(log.service.clone(), held);
            }
            _ => logs.stuck.push((log.service.clone(), log.pid.incarnation)),
        }
    }
    Ok(logs)
}

/// Lists the recruits of a placement in which every worker is running. Returns `None` if it has no sequencer.
pub(super) fn assemble(
    ctx: &EpochContext,
    nodes: &Registry,
    locked: &Locked,
    parameters: &Parameters,
    placement: &Placement,
    held: &BTreeMap<ServiceRef, Vec<Tag>>,
) -> Option<Recruits> {
    let logs: Vec<LogRecruit> = placement
        .taken(ServiceKind::Log)
        .filter_map(|log| {
            Some(LogRecruit {
                peer: Peer { service: log.service.clone(), pid: log.pid.clone() },
                store: log.store?,
                zone: nodes.zone(&log.service.node),
                holds: held.get(&log.service).unwrap_or(&log.holds).clone(),
            })
        })
        .collect();

    // A recorded team is kept. Only a tag without members gets the new storages.
    let shards = locked.recorded.as_ref().map_or(&ctx.initial.shards, |recorded| &recorded.shards);
    let storages = placement.taken(ServiceKind::Storage).filter_map(|storage| {
        Some(StorageMember { store: storage.store?, service: storage.service.clone() })
    });
    let is_rotated = ctx.initial.restore.is_none();
    let mut teams = first_teams(parameters, shards, &storages.collect::<Vec<_>>(), is_rotated);
    if let Some(recorded) = &locked.recorded {
        let before = recorded.config.layout.storage_teams.iter();
        let fresh = std::mem::take(&mut teams);
        let whole = |team: &StorageTeam<ServiceRef>| match team.members.is_empty() {
            true => fresh.iter().find(|fresh| fresh.tag == team.tag).unwrap_or(team).clone(),
            false => team.clone(),
        };
        teams = before.map(whole).collect();
    }

    // Separate the logs and storages of the last layout from the new ones.
    let was_there = |store: StoreId| {
        locked.recorded.as_ref().is_some_and(|recorded| recorded.config.layout.names_store(store))
    };
    let storages = teams.iter().flat_map(|team| &team.members);
    let durable: BTreeMap<StoreId, ServiceRef> = logs
        .iter()
        .map(|log| (log.store, log.peer.service.clone()))
        .chain(storages.map(|member| (member.store, member.service.clone())))
        .collect();
    let (reused, made): (BTreeMap<_, _>, BTreeMap<_, _>) =
        durable.into_iter().partition(|(store, _)| was_there(*store));

    let mut seen: BTreeMap<NodeId, NodeEntry> =
        locked.recorded.as_ref().map(|r| r.config.nodes.clone()).unwrap_or_default();
    for report in nodes.nodes() {
        NodeEntry::note(&mut seen, &report.node, report.entry());
    }

    for degraded in &placement.degraded {
        tracing::warn!(degraded, "copies are not spread over zones");
    }
    Some(Recruits {
        parameters: parameters.clone(),
        sequencer: peers(placement, ServiceKind::Sequencer).into_iter().next()?,
        commit_proxies: peers(placement, ServiceKind::CommitProxy),
        resolvers: peers(placement, ServiceKind::Resolver),
        logs,
        teams,
        nodes: seen,
        reused: reused.into_values().collect(),
        made: made.into_values().collect(),
    })
}

fn peers(placement: &Placement, kind: ServiceKind) -> Vec<Peer> {
    let peer = |one: &Candidate| Peer { service: one.service.clone(), pid: one.pid.clone() };
    placement.taken(kind).map(peer).collect()
}
