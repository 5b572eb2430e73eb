//! `recruiting`: which service gets which role in the new epoch.
//!
//! Healthy logs and storages are kept; vacancies are filled from workers that stand by, else foremen
//! make them, spread over zones ([`placement`] decides). A storage of the layout keeps its place
//! even while it is down: nobody else has its data. **Keeps: a durable worker is its directory** —
//! another directory under the same name is another, empty worker — and **a leftover of an earlier
//! epoch is never taken for one of this** (it is assigned anew, by its incarnation). A log gets a seat only
//! once it is locked, which shows that its disk works.
//!
//! The nodes that [`crate::epoch::health`] avoids are not even asked, unless the others cannot fill every seat.

mod placement;
mod step;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use futures::{StreamExt as _, stream};
use plinth_api::commit_proxy::Peer;
use plinth_api::common::INFO;
use plinth_api::coordinator::CoordinatedState;
use plinth_api::foreman::{CREATE, CreateWorker, NodeReport, Worker, WorkerState};
use plinth_api::{CallError, Nothing, Target, log, storage};
use plinth_system_config::{
    Feature, NodeEntry, NodeState, Parameters, Recorded, ShardMap, StorageMember, StorageTeam,
    Supply, SystemConfig,
};
use plinth_telemetry::untraced;
use plinth_types::{
    Epoch, Incarnation, NodeId, ServiceKind, ServiceName, ServiceRef, StoreId, Tag, Version,
};
use tokio::time::{Instant, sleep};

use self::placement::{Candidate, Placement, SPREAD_NODES, Site, Wanted, place_without};
use self::step::{Awaited, Step, lacks_a_log};
use super::locking::Locked;
use crate::config::{
    HEAVY_BACKLOG_BYTES, MAKE_LIMIT, MAKE_PAUSE, OPENING_LOOK, OPENING_PATIENCE, OPENING_SPEED,
    PROBE_LIMIT, PROBES, RECRUIT_SILENCE, RETRY, STUCK_PAUSE, SUSPECT_PROBE_LIMIT,
};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::{Fatal, is_superseded};
use crate::epoch::health::slow_disk;
use crate::epoch::plan::{LogRecruit, Plan, Recruits, first_storages, first_teams};
use crate::epoch::registry::{Registry, WorkerStatus};
use crate::epoch::standby::{Standby, lock, says};

/// What has been learnt while recruiting.
#[derive(Default)]
struct ProbeResults {
    /// Workers that foremen made, which the registry may not show yet.
    made: BTreeMap<ServiceRef, Worker>,
    /// Foremen that could not make a worker, and until when they are left alone.
    unable: BTreeMap<NodeId, (Instant, String)>,
    /// Processes that did not answer when they were asked. They are not asked again, unless there
    /// is nobody else.
    unresponsive: BTreeSet<Incarnation>,
    /// A log that is opening its store.
    opening: Option<ServiceRef>,
    /// A log that was started again after it had been locked. The next epoch can have it.
    restarted: Option<ServiceRef>,
    /// True once a round has failed to fill every seat without the avoided nodes.
    needs_avoided: bool,
}

/// Recruits everybody, waiting for as long as somebody is lacking.
pub(crate) async fn run(
    ctx: &EpochContext,
    coordinated: &CoordinatedState,
    locked: &Locked,
) -> Result<Recruits, Fatal> {
    let mut registry = ctx.registry();
    let mut probes = ProbeResults::default();
    loop {
        let nodes = registry.borrow_and_update().clone();
        let parameters = parameters(ctx, &nodes, locked);
        let wanted = wanted(ctx, &parameters, locked);
        let avoided = ctx.health.avoided(&nodes);
        let candidates = candidates(ctx, &nodes, locked, wanted, &mut probes).await;
        if ctx.health.avoided(&nodes) != avoided {
            // A probe has excluded a node. Another one may be needed in its place, and was not asked.
            continue;
        }

        let sites = sites(ctx, &nodes, locked, &probes);
        let vacated = locked.recorded.as_ref().map(|it| nodes.vacated(it)).unwrap_or_default();
        let placed = place_without(&vacated, wanted, &sites, &candidates);
        if !probes.needs_avoided && step::needs_avoided(&placed, &sites) {
            probes.needs_avoided = true;
            continue;
        }

        let awaited = Awaited {
            log: opening_log(ctx, locked, &probes),
            nodes: coming_nodes(ctx, &nodes, coordinated, locked, &parameters),
        };

        match step::next(placed, awaited) {
            Step::Take(placement) => {
                ctx.stalled(None);
                // Storages are found by the registry from here on.
                if are_registered(&nodes, &placement) {
                    match take(ctx, &nodes, locked, &parameters, &placement, &mut probes).await? {
                        Some(recruits) => return Ok(recruits),
                        None => continue,
                    }
                }
            }
            Step::WaitForLog(log) => {
                ctx.stalled(Some(format!("waiting for {log} to open its store")));
                sleep(OPENING_LOOK).await;
                continue;
            }
            Step::WaitForNodes(coming) => {
                let names: Vec<&str> = coming.iter().map(NodeId::as_str).collect();
                ctx.stalled(Some(format!("waiting for {} to come up", names.join(", "))));
            }
            Step::Make(placement) => {
                make(ctx, &nodes, &placement, &mut probes).await?;
                continue;
            }
            Step::Stall(lacking) => {
                if let Some(log) = &probes.restarted {
                    let reason = format!("{log} was started again after it had been locked");
                    return Err(Fatal::new(reason));
                }
                probes.unresponsive.clear();
                let unable = probes.unable.values().map(|(_, why)| format!("; {why}"));
                ctx.stalled(Some(lacking + &unable.collect::<String>()));
            }
        }

        tokio::select! {
            biased;
            Ok(()) = registry.changed() => {}
            () = sleep(RETRY) => {}
        }
    }
}

/// Locks the new logs of a complete placement, and returns its recruits. Returns `None` if a log cannot be locked, so that
/// the next round must replace it.
async fn take(
    ctx: &EpochContext,
    nodes: &Registry,
    locked: &Locked,
    parameters: &Parameters,
    placement: &Placement,
    probes: &mut ProbeResults,
) -> Result<Option<Recruits>, Fatal> {
    let NewLogs { stuck, held } = lock_new_logs(ctx, locked, placement).await?;
    if !stuck.is_empty() {
        for (log, incarnation) in stuck {
            probes.unresponsive.insert(incarnation);
            // Another log on that node would be on the same disk.
            let why = format!("{log} can't be locked");
            ctx.health.warn(&log.node, why.clone());
            probes.unable.insert(log.node, (Instant::now() + STUCK_PAUSE, why));
        }
        return Ok(None);
    }

    let recruits = recruits(ctx, nodes, locked, parameters, placement, &held)
        .ok_or_else(|| Fatal::new("the placement has no sequencer"))?;
    assert!(
        recruits.logs.iter().all(|log| locked.damaged.iter().all(|(_, it, _)| *it != log.store)),
        "invariant 5: a damaged log gets no seat"
    );

    if locked.recorded.is_some() {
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
    let wanted = wanted(ctx, plan.parameters(), &unlocked);
    // Commits continue meanwhile, so there is time to ask every node.
    let mut probes = ProbeResults { needs_avoided: true, ..ProbeResults::default() };

    let deadline = Instant::now() + OPENING_PATIENCE;
    while Instant::now() < deadline {
        let nodes = ctx.nodes();
        let mut candidates = candidates(ctx, &nodes, &unlocked, wanted, &mut probes).await;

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
            place_without(vacated, wanted, &sites(ctx, &nodes, &unlocked, &probes), &candidates);
        if lacks_a_log(&placed) && probes.opening.is_some() {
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
        make(ctx, &nodes, &placement, &mut probes).await?;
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
    let wait_ms = u64::try_from(MAKE_LIMIT.as_millis()).unwrap_or(u64::MAX);
    let requests = missing.into_iter().map(|name| async move {
        let request = CreateWorker { name, epoch: ctx.epoch, wait_ms };
        drop(create_worker(ctx, foreman, &request).await);
    });
    join_all(requests).await;
}

/// Only a new cluster is sized here. Later the distributor does it, when the reports of the nodes have settled.
fn parameters(ctx: &EpochContext, nodes: &Registry, locked: &Locked) -> Parameters {
    if let Some(recorded) = &locked.recorded {
        return recorded.config.parameters.clone();
    }
    let supply = Supply(nodes.nodes().map(NodeReport::supply).collect());
    let mut parameters = ctx.initial.parameters.sized_for(&supply);

    // A protected gateway sets this too, but only after the others have begun to serve anonymous callers.
    let is_protected = supply.0.iter().any(|node| node.requires_credentials);
    if is_protected && Feature::RequiredCredentials.is_in(ctx.initial.format_level) {
        parameters.require_credentials = 1;
    }
    parameters
}

fn wanted(ctx: &EpochContext, parameters: &Parameters, locked: &Locked) -> Wanted {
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
    Wanted {
        logs: size(parameters.logs),
        storages,
        commit_proxies: size(parameters.commit_proxies),
        resolvers: size(parameters.resolvers),
        replication: size(parameters.replication),
        // An epoch that was ended for the sake of a log's place must not find it kept for a little more.
        keeps_logs: locked
            .logs
            .iter()
            .any(|log| log::bytes_of(&log.answer.tags) >= 2 * HEAVY_BACKLOG_BYTES),
    }
}

/// Whether some tag begins anew, as an operator has decided that nobody has it.
fn lacks_a_team(recorded: &Recorded) -> bool {
    recorded.config.layout.storage_teams.iter().any(|team| team.members.is_empty())
}

/// Returns a log that is opening its store, if there is still time to wait for it.
fn opening_log(ctx: &EpochContext, locked: &Locked, probes: &ProbeResults) -> Option<ServiceRef> {
    // Another log would have to copy all that the others hold, which takes longer than reading it.
    let most = locked.logs.iter().map(|log| log::bytes_of(&log.answer.tags)).max().unwrap_or(0);
    let patience = OPENING_PATIENCE + Duration::from_secs(most / OPENING_SPEED);
    probes.opening.clone().filter(|_| ctx.elapsed() < patience)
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

/// The nodes that the cluster counts on. One that is drained may be switched off.
fn known_nodes(config: &SystemConfig<ServiceRef>) -> impl Iterator<Item = &NodeId> {
    let nodes = config.nodes.iter().filter(|(node, entry)| {
        entry.standing.is_in_use() || !config.remaining_on(node).is_empty()
    });
    nodes.map(|(node, _)| node)
}

/// The nodes that may get workers: all but those that were removed.
fn sites(
    ctx: &EpochContext,
    nodes: &Registry,
    locked: &Locked,
    probes: &ProbeResults,
) -> Vec<Site> {
    let node_state = |node: &NodeId| {
        locked
            .recorded
            .as_ref()
            .map(|recorded| recorded.config.node_state(node))
            .unwrap_or_default()
    };
    let suspects: BTreeSet<&NodeId> =
        ctx.accepted.appointment.suspects.iter().map(|suspect| &suspect.node).collect();
    let (now, avoided) = (Instant::now(), ctx.health.avoided(nodes));
    let site = |report: &NodeReport| {
        let made = probes.made.keys().filter(|made| made.node == report.node);
        // A storage that does not run may be one whose directory is damaged.
        let is_storage = |worker: &Worker| worker.name.kind == ServiceKind::Storage;
        let is_taken = |worker: &&Worker| {
            worker.state == WorkerState::Up || (locked.recorded.is_some() && is_storage(worker))
        };
        let up = report.workers.iter().filter(is_taken);
        let is_able = probes.unable.get(&report.node).is_none_or(|(until, _)| *until <= now);
        Site {
            node: report.node.clone(),
            zone: report.zone.clone(),
            makes: report.kinds.iter().copied().filter(|_| is_able).collect(),
            taken: up.map(|worker| worker.name).chain(made.map(|made| made.name)).collect(),
            suspect: suspects.contains(&report.node),
            avoided: avoided.contains(&report.node),
            has_director: report.node == ctx.service.service().node,
            draining: node_state(&report.node) == NodeState::Draining,
        }
    };
    let nodes = nodes.nodes().filter(|report| node_state(&report.node) != NodeState::Removed);
    nodes.map(site).collect()
}

/// Every worker that may get a seat: it runs, and answers when it is asked.
async fn candidates(
    ctx: &EpochContext,
    nodes: &Registry,
    locked: &Locked,
    wanted: Wanted,
    probes: &mut ProbeResults,
) -> Vec<Candidate> {
    let mut running: BTreeMap<ServiceRef, Worker> = BTreeMap::new();
    for report in nodes.nodes() {
        for worker in report.workers.iter().filter(|worker| worker.state == WorkerState::Up) {
            running.insert(ServiceRef::new(worker.name, report.node.clone()), worker.clone());
        }
    }
    for (service, worker) in &probes.made {
        running.entry(service.clone()).or_insert_with(|| worker.clone());
    }
    if !probes.needs_avoided {
        let avoided = ctx.health.avoided(nodes);
        running.retain(|service, _| !avoided.contains(&service.node));
    }

    let damaged: BTreeSet<StoreId> = locked.damaged.iter().map(|(_, store, _)| *store).collect();
    let is_named = |store: StoreId| {
        locked.recorded.as_ref().is_some_and(|recorded| recorded.config.layout.names_store(store))
    };
    let is_usable = |service: &ServiceRef, worker: &Worker| match service.kind() {
        ServiceKind::Log => worker.store.is_some_and(|store| !damaged.contains(&store)),
        ServiceKind::Storage => {
            wanted.storages > 0 && worker.store.is_some_and(|store| !is_named(store))
        }
        ServiceKind::Sequencer | ServiceKind::CommitProxy | ServiceKind::Resolver => true,
        ServiceKind::Coordinator
        | ServiceKind::Director
        | ServiceKind::Foreman
        | ServiceKind::Gateway => false,
    };
    let is_unresponsive = |worker: &Worker| {
        worker.pid.as_ref().is_some_and(|pid| probes.unresponsive.contains(&pid.incarnation))
    };
    let requests = running
        .into_iter()
        .filter(|(service, worker)| is_usable(service, worker) && !is_unresponsive(worker))
        .map(|(service, worker)| untraced(probe(ctx, locked, service, worker)));
    let requests: Vec<_> = requests.collect();
    let answers: Vec<Probed> = stream::iter(requests).buffered(PROBES).collect().await;
    let mut candidates = Vec::new();
    (probes.opening, probes.restarted) = (None, None);
    for answer in answers {
        match answer {
            Probed::Here(candidate) => candidates.push(*candidate),
            Probed::Unresponsive(incarnation) => drop(probes.unresponsive.insert(incarnation)),
            Probed::Opening(log) => probes.opening = Some(log),
            Probed::Restarted(log) => probes.restarted = Some(log),
            Probed::Elsewhere => {}
        }
    }
    candidates
}

/// What came of asking a worker whether it is there.
enum Probed {
    Here(Box<Candidate>),
    /// It has not answered, as a frozen process does.
    Unresponsive(Incarnation),
    /// It is a log that has not opened its store yet.
    Opening(ServiceRef),
    /// It is a log whose process is not the one that was locked.
    Restarted(ServiceRef),
    /// It is not what it was reported to be, or has ended since.
    Elsewhere,
}

/// A locked log has just answered; everybody else is asked.
async fn probe(ctx: &EpochContext, locked: &Locked, service: ServiceRef, worker: Worker) -> Probed {
    let Some(pid) = worker.pid else { return Probed::Elsewhere };
    let held = locked.logs.iter().find(|log| Some(log.answer.store) == worker.store);
    let (fresh, holds) = match held {
        // The process that is locked, not one that has taken its place since.
        Some(log) if log.pid.incarnation == pid.incarnation => (false, log.tags.clone()),
        Some(_) => return Probed::Restarted(service),
        None => {
            let is_suspect = ctx.accepted.appointment.suspects.contains(&service);
            let limit = if is_suspect { SUSPECT_PROBE_LIMIT } else { PROBE_LIMIT };
            let target = Target::from(&pid);
            let (peers, began) = (ctx.service.peers(), Instant::now());
            match peers.call(&target, &INFO, &Nothing {}, Some(ctx.epoch), limit).await {
                Ok(info) if info.pid.incarnation == pid.incarnation && info.service == service => {
                    // After a planned end, the last epoch's proxy is still busy, and exits at its next commit.
                    if ctx.accepted.appointment.planned
                        && service.kind() == ServiceKind::CommitProxy
                        && info.epoch != Epoch::ZERO
                    {
                        return Probed::Elsewhere;
                    }
                    if service.kind() == ServiceKind::Storage
                        && locked.recorded.is_some()
                        && !is_empty(ctx, &target, limit).await
                    {
                        return Probed::Elsewhere;
                    }
                    match says(ctx, &service, &target, limit).await {
                        Standby::Ready => {}
                        // It remains a candidate, in case there is no other.
                        Standby::Slow(ms) => {
                            ctx.health.exclude_once(&service.node, slow_disk(ms));
                        }
                        Standby::Opening => return Probed::Opening(service),
                        Standby::Damaged => {
                            tracing::warn!(%service, "passed over, for it is damaged");
                            return Probed::Elsewhere;
                        }
                        Standby::Useless(why) => {
                            tracing::warn!(%service, why, "passed over");
                            return Probed::Elsewhere;
                        }
                    }
                    (info.epoch == Epoch::ZERO, Vec::new())
                }
                Ok(_) => return Probed::Elsewhere,
                Err(error) => {
                    tracing::info!(%service, %error, "passed over");
                    // The time may also have passed while connecting, which the error does not show.
                    if began.elapsed() >= limit {
                        return Probed::Unresponsive(pid.incarnation);
                    }
                    return Probed::Elsewhere;
                }
            }
        }
    };
    Probed::Here(Box::new(Candidate { service, pid, store: worker.store, fresh, holds }))
}

/// Whether a storage has nothing yet. What another one has of an earlier time must not become a tag's that
/// begins anew.
async fn is_empty(ctx: &EpochContext, target: &Target, limit: Duration) -> bool {
    let (peers, epoch) = (ctx.service.peers(), Some(ctx.epoch));
    let status = peers.call(target, &storage::STATUS, &Nothing {}, epoch, limit).await;
    status.is_ok_and(|status| status.tags.iter().all(|tag| tag.durable == Version::ZERO))
}

/// What the logs that were not locked yet have answered to it.
#[derive(Default)]
struct NewLogs {
    /// Those that don't take a lock, as one whose disk hangs, and their processes.
    stuck: Vec<(ServiceRef, Incarnation)>,
    /// The tags of which those have everything that were only late.
    held: BTreeMap<ServiceRef, Vec<Tag>>,
}

async fn lock_new_logs(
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
                let held = locked.late(store, &log.pid, answer).map_err(Fatal::new)?;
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

/// Has foremen make everything that the placement lacks, all at once.
async fn make(
    ctx: &EpochContext,
    nodes: &Registry,
    placement: &Placement,
    probes: &mut ProbeResults,
) -> Result<(), Fatal> {
    let wait_ms = u64::try_from(MAKE_LIMIT.as_millis()).unwrap_or(u64::MAX);
    let orders = placement.to_make().filter_map(|service| {
        let foreman = Target::from(&nodes.node(&service.node)?.foreman);
        let request = CreateWorker { name: service.name, epoch: ctx.epoch, wait_ms };
        Some(async move { (service.clone(), create_worker(ctx, &foreman, &request).await) })
    });
    let orders: Vec<_> = orders.collect();
    let results: Vec<_> = stream::iter(orders).buffered(PROBES).collect().await;
    for (service, result) in results {
        let failed = match result {
            Ok(worker)
                if worker.pid.is_some()
                    && worker.store.is_some() == service.kind().is_durable() =>
            {
                tracing::info!(%service, store = ?worker.store, "made");
                probes.made.insert(service, worker);
                continue;
            }
            Ok(worker) => {
                let last = worker.last_exit.map(|exit| format!(": {exit}")).unwrap_or_default();
                format!("it did not come up{last}")
            }
            Err(error) if is_superseded(&error) => {
                let by = format_args!("the foreman of {} knows a later epoch", service.node);
                return Err(Fatal::superseded_says(&error, by));
            }
            Err(error) => {
                let is_stopping = nodes.node(&service.node).is_some_and(|it| it.stopping);
                if matches!(error, CallError::Transport(_)) && !is_stopping {
                    ctx.health.exclude(&service.node, "its foreman did not respond".to_owned());
                }
                error.to_string()
            }
        };
        tracing::warn!(%service, reason = failed, "could not be made");
        let why = format!("{service} could not be started: {failed}");
        probes.unable.insert(service.node, (Instant::now() + MAKE_PAUSE, why));
    }
    Ok(())
}

/// Has a foreman start a worker. That may take long, so the foreman is probed before and meanwhile.
async fn create_worker(
    ctx: &EpochContext,
    foreman: &Target,
    request: &CreateWorker,
) -> Result<Worker, CallError> {
    let (peers, epoch) = (ctx.service.peers(), Some(ctx.epoch));
    untraced(peers.call(foreman, &INFO, &Nothing {}, epoch, PROBE_LIMIT)).await?;

    let limit = MAKE_LIMIT + PROBE_LIMIT;
    let create = async { peers.call(foreman, &CREATE, request, epoch, limit).await };
    let lost = async {
        loop {
            sleep(PROBE_LIMIT).await;
            if let Err(error) =
                peers.call(foreman, &INFO, &Nothing {}, epoch, RECRUIT_SILENCE).await
            {
                return error;
            }
        }
    };
    tokio::select! {
        biased;
        created = create => created,
        error = untraced(lost) => Err(error),
    }
}

fn are_registered(nodes: &Registry, placement: &Placement) -> bool {
    placement.taken(ServiceKind::Storage).all(|storage| {
        let found = storage.store.map(|store| nodes.find(&storage.service, store));
        matches!(found, Some(WorkerStatus::Up(_)))
    })
}

fn peers(placement: &Placement, kind: ServiceKind) -> Vec<Peer> {
    let peer = |one: &Candidate| Peer { service: one.service.clone(), pid: one.pid.clone() };
    placement.taken(kind).map(peer).collect()
}

/// The recruited services, once nothing is left to be made.
fn recruits(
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
