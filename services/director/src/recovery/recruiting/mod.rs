//! `recruiting`: assigns a worker to each role of the new epoch.
//!
//! Healthy logs and storages are kept. Vacancies are filled with standby workers, or else with new ones that foremen start.
//! A storage in the layout keeps its place even while it is down, because a replacement would not have its data. The nodes
//! that [`crate::epoch::health`] avoids are not probed, unless the others cannot fill every seat.
//!
//! Recruiting runs in rounds until every seat is filled:
//!
//! | step | module | state between rounds |
//! |---|---|---|
//! | Count the workers that the epoch needs. | `sizing` | |
//! | Probe the running workers. | `probes` | `Probes`: the unresponsive processes, and the logs that are opening or have restarted |
//! | Assign the seats, spread over zones. | `placement` | |
//! | Decide whether to wait, to start workers, or to finish. | `step` | |
//! | Start the missing workers, and repeat. | `foremen` | `Foremen`: the workers that were started, and the nodes that get no more for now |
//! | Lock the new logs, and list the recruits. | `recruits` | |
//!
//! # Rules
//!
//! - A durable worker is identified by its directory. Another directory under the same name is a different, empty worker.
//! - A process left over from an earlier epoch never counts as a member of this one until it is assigned again, by its
//!   incarnation.
//! - A log gets a seat only once it is locked, which shows that its disk works.
//! - A running log can get a seat even if its foreman is silent.
//! - While the logs hold a backlog, a kept log takes over no tag. The epoch gets more logs than `logs` instead.
//! - The logs are on at least two nodes if possible. A cluster of three or more nodes waits until it is possible.

mod foremen;
mod placement;
mod probes;
mod recruits;
mod sizing;
mod step;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::coordinator::CoordinatedState;
use plinth_api::diagnosis::Blocker;
use plinth_api::{Target, log};
use plinth_system_config::{Parameters, Recorded, SystemConfig};
use plinth_types::{NodeId, ServiceKind, ServiceName, ServiceRef};
use tokio::time::{Instant, sleep};

use self::foremen::{Foremen, create_worker};
use self::placement::{Placement, SPREAD_NODES, place_without};
use self::probes::Probes;
use self::recruits::{NewLogs, lock_new_logs};
use self::step::{Awaited, Step, lacks_a_log};
use super::locking::Locked;
use crate::config::{OPENING_LOOK, OPENING_PATIENCE, OPENING_SPEED, RETRY, STUCK_PAUSE};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::log_plan::merging_nodes;
use crate::epoch::plan::{Plan, Recruits};
use crate::epoch::registry::{Registry, WorkerStatus};

/// Recruits a worker for every seat. Waits indefinitely while a seat cannot be filled.
pub(crate) async fn run(
    ctx: &EpochContext,
    coordinated: &CoordinatedState,
    locked: &Locked,
) -> Result<Recruits, Fatal> {
    let mut registry = ctx.registry();
    let (mut probes, mut foremen) = (Probes::default(), Foremen::default());
    loop {
        let nodes = registry.borrow_and_update().clone();
        let parameters = sizing::parameters(ctx, &nodes, locked);
        let wanted = sizing::wanted(ctx, &parameters, locked);
        let avoided = ctx.health.avoided(&nodes);
        let candidates = probes.candidates(ctx, &nodes, locked, wanted, foremen.made()).await;
        foremen.review(&candidates, probes.opening_log().is_some());
        if ctx.health.avoided(&nodes) != avoided {
            // A probe has excluded a node. Another one may be needed in its place, and was not asked.
            continue;
        }

        let sites = foremen.sites(ctx, &nodes, locked);
        let vacated = locked.recorded.as_ref().map(|it| nodes.vacated(it)).unwrap_or_default();
        let placed = place_without(&vacated, wanted, &sites, &candidates);
        if !probes.includes_avoided() && step::needs_avoided(&placed, &sites) {
            probes.include_avoided();
            continue;
        }

        let awaited = Awaited {
            log: opening_log(ctx, locked, &probes),
            nodes: coming_nodes(ctx, &nodes, coordinated, locked, &parameters),
        };

        match step::next(placed, awaited) {
            // Later phases look storages up in the registry, so wait until it shows the new ones.
            Step::Take(placement) if !are_registered(&nodes, &placement) => ctx.unblocked(),
            Step::Take(placement) => {
                ctx.unblocked();
                let taking =
                    take(ctx, &nodes, locked, &parameters, &placement, &mut probes, &mut foremen);
                match taking.await? {
                    Some(recruits) => return Ok(recruits),
                    None => continue,
                }
            }
            Step::WaitForLog(log) => {
                let reason = format!("waiting for {log} to open its store");
                ctx.blocked(Blocker::new(reason).blaming([&log.node]));
                sleep(OPENING_LOOK).await;
                continue;
            }
            Step::WaitForNodes(coming) => {
                let names: Vec<&str> = coming.iter().map(NodeId::as_str).collect();
                let reason = format!("waiting for {} to come up", names.join(", "));
                ctx.blocked(Blocker::new(reason).blaming(&coming));
            }
            Step::Make(placement) => {
                foremen.make(ctx, &nodes, &placement).await?;
                continue;
            }
            Step::Stall(lacking) => {
                if let Some(log) = probes.restarted_log() {
                    let reason = format!("{log} was started again after it had been locked");
                    return Err(Fatal::new(reason).blaming([&log.node]));
                }
                probes.retry_unresponsive();
                ctx.blocked(foremen.blocker(lacking));
            }
        }

        tokio::select! {
            biased;
            Ok(()) = registry.changed() => {}
            () = sleep(RETRY) => {}
        }
    }
}

/// Locks the new logs of a complete placement, and returns its recruits. Returns `None` if the next round must replace a log
/// that cannot be locked, or add one.
async fn take(
    ctx: &EpochContext,
    nodes: &Registry,
    locked: &Locked,
    parameters: &Parameters,
    placement: &Placement,
    probes: &mut Probes,
    foremen: &mut Foremen,
) -> Result<Option<Recruits>, Fatal> {
    let NewLogs { stuck, held } = lock_new_logs(ctx, locked, placement).await?;
    if !stuck.is_empty() {
        for (log, incarnation) in stuck {
            probes.record_unresponsive(incarnation);
            // Another log on that node would be on the same disk.
            let why = format!("{log} can't be locked");
            ctx.health.warn(&log.node, why.clone());
            foremen.pause(log.node, STUCK_PAUSE, why);
        }
        return Ok(None);
    }

    let recruits = recruits::assemble(ctx, nodes, locked, parameters, placement, &held)
        .ok_or_else(|| Fatal::new("the placement has no sequencer"))?;
    assert!(
        recruits.logs.iter().all(|log| locked.damaged.iter().all(|(_, it, _)| *it != log.store)),
        "invariant 5: a damaged log gets no seat"
    );

    if let Some(recorded) = &locked.recorded {
        if sizing::wanted(ctx, parameters, locked).avoids_merges {
            let teams = &recorded.config.layout.storage_teams;
            let tags = Vec::from_iter(teams.iter().map(|it| it.tag).collect::<BTreeSet<_>>());
            if foremen.add_logs(merging_nodes(parameters, &recruits.logs, &tags)) {
                ctx.mark("director.adds_a_log");
                for log in recruits.logs.iter().filter(|it| held.contains_key(&it.peer.service)) {
                    probes.record_late_log(log.peer.pid.incarnation, log.holds.clone());
                }
                return Ok(None);
            }
        }

        for service in &recruits.made {
            ctx.mark(format_args!("director.replaced.{}", service.kind()));
        }
    }
    Ok(Some(recruits))
}

/// Starts the workers that the next recovery would have to wait for, while the epoch of `plan` still commits. Returns
/// true once every seat has a running worker outside the `vacated` nodes.
pub(super) async fn start_standbys(
    ctx: &EpochContext,
    plan: &Plan,
    vacated: &BTreeSet<NodeId>,
) -> Result<bool, Fatal> {
    let recorded = Some(plan.recorded.clone());
    let unlocked = Locked { recorded, logs: Vec::new(), damaged: Vec::new(), given_up: None };
    let wanted = sizing::wanted(ctx, plan.parameters(), &unlocked);
    let (mut probes, mut foremen) = (Probes::default(), Foremen::default());
    // Commits continue meanwhile, so there is time to ask every node.
    probes.include_avoided();

    let deadline = Instant::now() + OPENING_PATIENCE;
    while Instant::now() < deadline {
        let nodes = ctx.nodes();
        let mut candidates =
            probes.candidates(ctx, &nodes, &unlocked, wanted, foremen.made()).await;
        foremen.review(&candidates, probes.opening_log().is_some());

        // The recovery will keep this epoch's logs, but not its proxies, which exit when the logs are locked.
        candidates.retain(|it| plan.recruits.commit_proxies.iter().all(|own| own.pid != it.pid));
        for candidate in &mut candidates {
            if let Some(log) =
                plan.layout().logs.iter().find(|it| Some(it.store) == candidate.store)
            {
                candidate.holds.clone_from(&log.tags);
            }
        }

        let placed =
            place_without(vacated, wanted, &foremen.sites(ctx, &nodes, &unlocked), &candidates);
        if lacks_a_log(&placed) && probes.opening_log().is_some() {
            sleep(RETRY).await;
            continue;
        }
        let Ok(placement) = placed else { break };
        if placement.seats.values().flatten().any(|seat| vacated.contains(&seat.service().node)) {
            break;
        }
        if placement.to_make().next().is_none() {
            return Ok(true);
        }
        foremen.make(ctx, &nodes, &placement).await?;
    }
    Ok(false)
}

/// Starts the stateless workers that a small cluster runs beside its director, if this node lacks them. A planned recovery
/// does so before it locks the logs, while the last epoch still commits.
pub(super) async fn start_local_workers(ctx: &EpochContext, previous: Option<&Recorded>) {
    let nodes = ctx.nodes();
    let Some(own) = nodes.node(&ctx.service.service().node) else { return };
    if nodes.nodes().count() >= SPREAD_NODES {
        return;
    }

    let foreman = &Target::from(&own.foreman);
    let mut missing = Vec::new();
    for kind in [ServiceKind::Sequencer, ServiceKind::CommitProxy, ServiceKind::Resolver] {
        // The last epoch's proxies exit when its logs are locked.
        let is_serving = |name: &ServiceName| {
            let mut proxies = previous.iter().flat_map(|it| &it.config.layout.commit_proxies);
            proxies.any(|proxy| proxy.name == *name && proxy.node == own.node)
        };
        let mut names = own.workers.iter().map(|worker| worker.name);
        if own.kinds.contains(&kind) && !names.any(|it| it.kind == kind && !is_serving(&it)) {
            let mut names = (1..=u32::MAX).map(|number| ServiceName::new(kind, number));
            missing.extend(names.find(|name| !is_serving(name)));
        }
    }

    // Recruiting deals with any failure.
    let requests = missing.into_iter().map(|name| async move {
        drop(create_worker(ctx, foreman, name).await);
    });
    join_all(requests).await;
}

/// Returns a log that is opening its store, if there is still time to wait for it.
fn opening_log(ctx: &EpochContext, locked: &Locked, probes: &Probes) -> Option<ServiceRef> {
    // A replacement would have to copy the other logs' data, which takes longer than opening a store of that size.
    let most = locked.logs.iter().map(|log| log::bytes_of(&log.answer.tags)).max().unwrap_or(0);
    let patience = OPENING_PATIENCE + Duration::from_secs(most / OPENING_SPEED);
    probes.opening_log().cloned().filter(|_| ctx.elapsed() < patience)
}

/// Returns the known nodes that have yet to report or to start their workers, if there is still time to wait for them.
fn coming_nodes(
    ctx: &EpochContext,
    nodes: &Registry,
    coordinated: &CoordinatedState,
    locked: &Locked,
    parameters: &Parameters,
) -> Vec<NodeId> {
    let group_age = Duration::from_millis(ctx.accepted.appointment.group_age_ms);
    let start = Duration::from_millis(parameters.start_grace_ms).saturating_sub(group_age);
    let patience = start.max(Duration::from_millis(parameters.rejoin_grace_ms));
    if ctx.elapsed() >= patience {
        return Vec::new();
    }

    let coordinators = coordinated.coordinators.iter().map(|coordinator| &coordinator.service.node);
    let before = locked.recorded.iter().flat_map(|recorded| known_nodes(&recorded.config));
    let unsettled: BTreeSet<&NodeId> =
        coordinators.chain(before).filter(|node| !nodes.is_settled(node)).collect();
    let avoided = ctx.health.avoided(nodes);
    unsettled.into_iter().filter(|node| !avoided.contains(*node)).cloned().collect()
}

/// Returns the nodes that are expected to run. A drained node is not among them, because it may be switched off.
fn known_nodes(config: &SystemConfig<ServiceRef>) -> impl Iterator<Item = &NodeId> {
    let nodes = config.nodes.iter().filter(|(node, entry)| {
        entry.standing.is_in_use() || !config.remaining_on(node).is_empty()
    });
    nodes.map(|(node, _)| node)
}

/// Returns true if the registry shows every storage of the placement as running.
fn are_registered(nodes: &Registry, placement: &Placement) -> bool {
    placement.taken(ServiceKind::Storage).all(|storage| {
        let found = storage.store.map(|store| nodes.find(&storage.service, store));
        matches!(found, Some(WorkerStatus::Up(_)))
    })
}
