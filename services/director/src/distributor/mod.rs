//! Looks after the storage teams while the epoch lasts: sees how the storages are, and carries out what
//! [`crate::distributor::teams`] decides, one step at a time. Ends the epoch where the next one's logs would be spread
//! better.

mod activity;
pub(crate) mod assignments;
pub(crate) mod http;
mod meter;
mod observation;
mod resizing;
pub(crate) mod teams;

use std::sync::Arc;

use futures::future::join_all;
use plinth_api::common::INFO;
use plinth_api::config_change::ConfigChange;
use plinth_api::foreman::{CREATE, CreateWorker, RETIRE, RetireWorker};
use plinth_api::shards::{ChangeShards, SWEEP, SweepRequest};
use plinth_api::{ErrorCode, Nothing, Target};
use plinth_service::Failure;
use plinth_system_config::ShardChange;
use plinth_types::{Pid, ServiceRef};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::assignments::Acknowledged;
use self::observation::{Observation, ReplicaHistory, copies, look};
use self::resizing::Resizing;
use self::teams::{Leaving, LogSite, Step, balance, listing};
use crate::config::{
    HEAVY_BACKLOG_BYTES, MAKE_LIMIT, PROBE_LIMIT, REPLICATION_PAUSE, REPLICATION_PERIOD,
    REPLICATION_PERIOD_BUSY, SPREAD_AFTER,
};
use crate::config_commit::requests::carry_out;
use crate::config_commit::{Account, CurrentPlan, commit_config};
use crate::epoch::change_queue::WaitingChange;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::registry::Registry;
use crate::epoch::standby::{Standby, standby};

/// Looks after the teams until the epoch ends.
pub(crate) fn start(
    ctx: &EpochContext,
    current: &CurrentPlan,
    account: Account,
    acknowledged: watch::Receiver<Acknowledged>,
) {
    let (scope, ctx, current) = (ctx.service.scope().clone(), ctx.clone(), current.clone());
    let task = async move {
        let fatal = replicate(&ctx, &current, account, ReplicaHistory::new(acknowledged)).await;
        ctx.fail(fatal);
    };
    drop(scope.spawn("replicating", task));
}

async fn replicate(
    ctx: &EpochContext,
    current: &CurrentPlan,
    mut account: Account,
    mut history: ReplicaHistory,
) -> Fatal {
    let mut requests = ctx.changes.take().await;
    let mut resizing = Resizing::default();
    loop {
        while let Ok(request) = requests.try_recv() {
            if let Err(fatal) = serve(ctx, current, &mut account, &mut history, request).await {
                return fatal;
            }
        }
        let observed = look(ctx, current, &mut history).await;
        let view = observed.view();
        ctx.progress.show_copies(copies(&observed), history.degraded(teams::degraded(&view)));
        ctx.progress.show_shards(listing::shards(&view, ctx.progress.data()));
        let step = teams::next(&view).or_else(|| balance::next(&view, ctx.elapsed()));
        let is_still = step.is_none();
        match step {
            Some(Step::Change(change)) => {
                history.advances.changes(&view, &change, Instant::now());
                if view.gives_up_history(&change) {
                    ctx.mark("director.gives_up_history");
                }
                let next = change.apply(view.recorded, &view.node_entries());
                let changed =
                    commit_config(ctx, current, &mut account, next, change.describe()).await;
                if let Err(fatal) = changed {
                    return fatal;
                }
                ctx.mark(format_args!("director.teams.{}", change.kind()));
                continue;
            }
            Some(Step::Make(service)) => make(ctx, &observed.nodes, service, &mut history).await,
            None => {}
        }
        match resize(ctx, current, &mut account, &mut resizing, &observed).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(fatal) => return fatal,
        }
        sweep(ctx, &observed).await;
        retire(ctx, &observed, &mut history).await;
        let is_busy =
            observed.plan.layout().storage_teams.iter().any(|team| !team.joining.is_empty());
        if let Some(fatal) = end_epoch(ctx, &observed, &mut history, is_still, is_busy).await {
            return fatal;
        }
        let is_busy = is_busy || !view.recorded.config.sharding.retired.is_empty();
        let tick = ctx.service.runtime().until_tick(REPLICATION_PERIOD);
        let pause = sleep(if is_busy { REPLICATION_PERIOD_BUSY } else { tick });
        tokio::select! {
            biased;
            Some(request) = requests.recv() => {
                if let Err(fatal) = serve(ctx, current, &mut account, &mut history, request).await {
                    return fatal;
                }
            }
            () = pause => {}
        }
    }
}

/// Carries out a requested change. Abandoning a shard destroys data, so the storages are asked right before it: since the
/// last look, a member may have returned or a newcomer may have completed its copy.
async fn serve(
    ctx: &EpochContext,
    current: &CurrentPlan,
    account: &mut Account,
    history: &mut ReplicaHistory,
    waiting: WaitingChange,
) -> Result<(), Fatal> {
    let plan = Arc::clone(&current.borrow());
    if let ConfigChange::Shards(ChangeShards { change: ShardChange::Abandon(tag) }) =
        waiting.request.change
        && plan.recorded.shards.data_shards().any(|(_, shard)| shard == tag)
        && look(ctx, current, history).await.view().has_whole_copy(tag)
    {
        let detail =
            format!("shard {tag} still has a copy; only an unavailable shard can be abandoned");
        let _ = waiting.reply.send(Err(Failure::new(ErrorCode::Unsatisfiable, detail)));
        return Ok(());
    }
    // The order would be accepted and then withdrawn at the next look.
    if let ConfigChange::Shards(ChangeShards { change: ShardChange::Move { to, .. } }) =
        &waiting.request.change
        && history.advances.unfit(Instant::now()).contains(to)
    {
        let detail = format!(
            "{to} receives no shards for now, because a copy to it has stalled; choose another node, or retry after 20 times storage_lost_ms"
        );
        let _ = waiting.reply.send(Err(Failure::new(ErrorCode::Unsatisfiable, detail)));
        return Ok(());
    }
    carry_out(ctx, current, account, waiting).await
}

/// Lets the automatic sizes follow the number of nodes. Returns true if the configuration has changed.
async fn resize(
    ctx: &EpochContext,
    current: &CurrentPlan,
    account: &mut Account,
    resizing: &mut Resizing,
    observed: &Observation,
) -> Result<bool, Fatal> {
    // A new log copies its tags before the next epoch can begin, so the epoch ends only while the logs hold little.
    let is_light = observed.held.is_some_and(|bytes| bytes < HEAVY_BACKLOG_BYTES);
    let (recorded, nodes) = (&observed.plan.recorded, observed.nodes.nodes().collect());
    let Some((next, change)) = resizing.next(recorded, &nodes, is_light, Instant::now()) else {
        return Ok(false);
    };
    // Without a majority of the config team the commit would time out and end the epoch.
    if !observed.view().can_confirm(&next) {
        return Ok(false);
    }
    let what = format!("sizes follow the number of nodes: {}", change.describe());
    commit_config(ctx, current, account, next, what.clone()).await?;
    if change.begins_epoch() { Err(Fatal::planned(what)) } else { Ok(true) }
}

/// Returns the reason to end the epoch, if the next one would have better shards, logs or nodes.
async fn end_epoch(
    ctx: &EpochContext,
    observed: &Observation,
    history: &mut ReplicaHistory,
    is_still: bool,
    is_busy: bool,
) -> Option<Fatal> {
    if observed.view().should_reshape() {
        ctx.mark("director.reshapes");
        return Some(Fatal::planned("shard boundaries change"));
    }
    // A new log copies what the logs hold before the next epoch can begin. While that is much, as it is
    // while a storage takes a copy, no epoch is ended for the sake of its place.
    let is_light = observed.held.is_some_and(|bytes| bytes < HEAVY_BACKLOG_BYTES);
    if !is_light || is_busy {
        history.uneven = None;
    }
    if !is_light {
        history.leaving = None;
        return None;
    }
    if !is_busy && let Some(fatal) = spread(ctx, observed, history).await {
        return Some(fatal);
    }
    if is_still { leave(ctx, observed, history).await } else { None }
}

/// Has storages delete the shards that have left them. The configuration in force is durable whenever this runs.
async fn sweep(ctx: &EpochContext, observed: &Observation) {
    // Lets a simulation move a shard back before its earlier copy is deleted.
    if ctx.service.runtime().fault("director.postpones_sweeps") {
        return;
    }
    let config_version = observed.plan.recorded.config.config_version;
    let sweeps = observed.view().unswept().into_iter().filter_map(|(store, tags)| {
        let (peer, request) = (
            observed.storages.get(&store)?,
            SweepRequest { epoch: ctx.epoch, config_version, tags },
        );
        // A storage that refuses is asked again at the next look.
        Some(async move { ctx.call(peer, SWEEP, &request, PROBE_LIMIT).await })
    });
    join_all(sweeps).await;
}

/// Has a foreman make a worker. It is recruited once it answers.
async fn make(
    ctx: &EpochContext,
    nodes: &Registry,
    service: ServiceRef,
    history: &mut ReplicaHistory,
) {
    let Some(report) = nodes.node(&service.node) else { return };
    let foreman = Target::from(&report.foreman);
    let wait_ms = u64::try_from(MAKE_LIMIT.as_millis()).unwrap_or(u64::MAX);
    let request = CreateWorker { name: service.name, epoch: ctx.epoch, wait_ms };
    let (peers, epoch) = (ctx.service.peers(), Some(ctx.epoch));
    let made = async {
        peers.call(&foreman, &INFO, &Nothing {}, epoch, PROBE_LIMIT).await?;
        peers.call(&foreman, &CREATE, &request, epoch, MAKE_LIMIT + PROBE_LIMIT).await
    };
    let failed = match made.await {
        Ok(worker)
            if worker.pid.is_some() && worker.store.is_some() == service.kind().is_durable() =>
        {
            tracing::info!(%service, store = ?worker.store, "made");
            return;
        }
        Ok(_) => "it did not come up".to_owned(),
        Err(error) => error.to_string(),
    };
    tracing::warn!(%service, reason = failed, "could not be made");
    history.unable.insert(service.node, Instant::now() + REPLICATION_PAUSE);
}

/// Ends the epoch, if the logs could have been spread better for a while and one runs where it would
/// be. Has it made before.
async fn spread(
    ctx: &EpochContext,
    observed: &Observation,
    history: &mut ReplicaHistory,
) -> Option<Fatal> {
    let Some(site) = observed.view().better_log() else {
        history.uneven = None;
        return None;
    };
    if history.uneven.get_or_insert_with(Instant::now).elapsed() < SPREAD_AFTER {
        return None;
    }
    let (service, pid) = match site {
        LogSite::Standby(service, pid) => (service, pid),
        LogSite::Make(service) => {
            make(ctx, &observed.nodes, service, history).await;
            return None;
        }
    };
    if !stands_by(ctx, &service, &pid, history).await {
        return None;
    }
    ctx.mark("director.spreads_the_logs");
    let reason = format!("the logs can be spread better: {service} stands by in another zone");
    Some(Fatal::planned(reason))
}

/// Whether a worker stands by. Where it does not, its node is left alone for a while.
async fn stands_by(
    ctx: &EpochContext,
    service: &ServiceRef,
    pid: &Pid,
    history: &mut ReplicaHistory,
) -> bool {
    let standby = standby(ctx, service, pid).await;
    if standby == Standby::Ready {
        return true;
    }
    if standby == Standby::Damaged {
        history.damaged.insert(pid.incarnation);
    }
    history.unable.insert(service.node.clone(), Instant::now() + REPLICATION_PAUSE);
    false
}

/// Ends the epoch, if something of it is on nodes that are being drained and others stand by in its
/// place. Has them made before. Never at once: where the next epoch is on such a node again, there is a
/// pause between the attempts.
async fn leave(
    ctx: &EpochContext,
    observed: &Observation,
    history: &mut ReplicaHistory,
) -> Option<Fatal> {
    let Some(leaving) = observed.view().leaving(ctx.service.service()) else {
        history.leaving = None;
        return None;
    };
    let since = *history.leaving.get_or_insert_with(Instant::now);
    let standbys = match leaving {
        Leaving::Make(service) => {
            make(ctx, &observed.nodes, service, history).await;
            return None;
        }
        Leaving::Ready(standbys) => standbys,
    };
    if since.elapsed() < SPREAD_AFTER {
        return None;
    }
    for (service, pid) in standbys {
        if !stands_by(ctx, &service, &pid, history).await {
            return None;
        }
    }
    ctx.mark("director.leaves_draining_nodes");
    Some(Fatal::planned("replacements are ready for the services on draining nodes"))
}

/// Orders storages away that no layout names any more, one at a time. Their foreman makes sure of it.
async fn retire(ctx: &EpochContext, observed: &Observation, history: &mut ReplicaHistory) {
    let mut leftovers = observed.view().leftovers();
    // A deliberate fault, as of a director whose layout is an old one: foremen must not obey.
    if ctx.service.runtime().fault("director.retires_members") {
        leftovers.extend(observed.plan.members());
    }
    let due = leftovers.into_iter().find(|(_, service)| !observed.unable.contains(&service.node));
    let Some((store, service)) = due else { return };
    let Some(report) = observed.nodes.node(&service.node) else { return };
    history.retired.insert(store);
    let foreman = Target::from(&report.foreman);
    let request = RetireWorker { name: service.name, store, epoch: ctx.epoch };
    let (peers, epoch) = (ctx.service.peers(), Some(ctx.epoch));
    let retired = async {
        peers.call(&foreman, &INFO, &Nothing {}, epoch, PROBE_LIMIT).await?;
        peers.call(&foreman, &RETIRE, &request, epoch, MAKE_LIMIT + PROBE_LIMIT).await
    };
    match retired.await {
        Ok(_) => {
            ctx.mark("director.retired_a_storage");
            tracing::info!(%service, %store, "is removed: no layout names it any more");
        }
        Err(error) => {
            tracing::warn!(%service, %store, %error, "can't be removed now");
            history.unable.insert(service.node, Instant::now() + REPLICATION_PAUSE);
        }
    }
}
