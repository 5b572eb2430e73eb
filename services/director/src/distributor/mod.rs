//! Looks after the storage teams while the epoch lasts: sees how the storages are, and carries out what
//! [`crate::distributor::teams`] decides, one step at a time. Ends the epoch where the next one's logs would be spread
//! better.

mod activity;
pub(crate) mod assignments;
pub(crate) mod teams;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::check::CheckStatus;
use plinth_api::commit_proxy::Peer;
use plinth_api::common::INFO;
use plinth_api::director::CopyProgress;
use plinth_api::foreman::{CREATE, CreateWorker, RETIRE, RetireWorker, WorkerState};
use plinth_api::storage::{self, Status};
use plinth_api::{Nothing, Target, log};
use plinth_types::{Incarnation, NodeId, Pid, ServiceKind, ServiceRef, StoreId};
use tokio::time::{Instant, sleep};

use self::activity::{Activity, silent_majorities};
use self::teams::{Advances, Leaving, LogSite, Step, View};
use crate::config::{
    HEAVY_BACKLOG_BYTES, MAKE_LIMIT, PROBE_LIMIT, REPLICATION_PAUSE, REPLICATION_PERIOD,
    REPLICATION_PERIOD_BUSY, SPREAD_AFTER, STEADY_AFTER,
};
use crate::config_commit::requests::carry_out;
use crate::config_commit::{Account, CurrentPlan, commit_config};
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::plan::Plan;
use crate::epoch::registry::Registry;
use crate::epoch::standby::{Standby, standby};

/// While most of a team is silent, its members take this many times `storage_lost_ms` to count as lost. The wait is
/// finite because the remaining copy needs new replicas if they really are.
const SILENT_MAJORITY_FACTOR: u32 = 10;

/// What has been seen over time.
#[derive(Default)]
struct ReplicaHistory {
    /// Since when storages of the layout have not answered, or have ended again and again.
    gone: BTreeMap<StoreId, Instant>,
    /// Which process of each has answered last, and since when it has been that one.
    lives: BTreeMap<StoreId, (Incarnation, Instant)>,
    /// Since when newcomers have been whole.
    whole: BTreeMap<StoreId, Instant>,
    /// How far newcomers' copies have come, and where one has stood still.
    advances: Advances,
    activity: Activity,
    last_look: Option<Instant>,
    /// Foremen that could not do what they were asked to, and until when they are left alone.
    unable: BTreeMap<NodeId, Instant>,
    /// Logs that stand by for good, as they are damaged. They count as if they were not there.
    damaged: BTreeSet<Incarnation>,
    /// Storages that were ordered away. They are ordered again, but never recruited.
    retired: BTreeSet<StoreId>,
    /// Since when the logs could be spread better.
    uneven: Option<Instant>,
    /// Since when something of the epoch has been on nodes that are being drained.
    leaving: Option<Instant>,
    /// What was lacking at the last look.
    lacking: Vec<String>,
}

/// What is seen at one moment.
struct Observation {
    plan: Arc<Plan>,
    nodes: Arc<Registry>,
    statuses: BTreeMap<StoreId, Status>,
    gone: BTreeMap<StoreId, Duration>,
    whole: BTreeMap<StoreId, Duration>,
    stalled: BTreeMap<StoreId, Duration>,
    backlogs: BTreeMap<StoreId, u64>,
    busy: BTreeSet<StoreId>,
    check: CheckStatus,
    /// Bytes that the fullest log holds; none where no log says so.
    held: Option<u64>,
    unable: BTreeSet<NodeId>,
    unfit: BTreeSet<NodeId>,
    damaged: BTreeSet<Incarnation>,
}

impl Observation {
    fn view(&self) -> View<'_> {
        View {
            recorded: &self.plan.recorded,
            nodes: &self.nodes,
            statuses: &self.statuses,
            gone: &self.gone,
            whole: &self.whole,
            stalled: &self.stalled,
            backlogs: &self.backlogs,
            busy: &self.busy,
            check: &self.check,
            unable: &self.unable,
            unfit: &self.unfit,
            damaged: &self.damaged,
        }
    }
}

impl ReplicaHistory {
    /// Discounts most of the time since the previous look from the silence of these storages.
    fn discount_silence(&mut self, stores: &BTreeSet<StoreId>, now: Instant) {
        let elapsed = now - self.last_look.replace(now).unwrap_or(now);
        for (_, since) in self.gone.iter_mut().filter(|(store, _)| stores.contains(store)) {
            *since += elapsed - elapsed / SILENT_MAJORITY_FACTOR;
        }
    }

    /// Notes which storages answer, and tells for how long the others have been gone. One that ends soon after
    /// each start has been so since it ended first.
    fn note_gone(
        &mut self,
        named: &BTreeMap<StoreId, ServiceRef>,
        answering: &BTreeMap<StoreId, Incarnation>,
        now: Instant,
    ) -> BTreeMap<StoreId, Duration> {
        self.gone.retain(|store, _| named.contains_key(store));
        self.lives.retain(|store, _| named.contains_key(store));
        for store in named.keys() {
            let Some(process) = answering.get(store) else {
                self.gone.entry(*store).or_insert(now);
                continue;
            };
            let life = self.lives.entry(*store).or_insert((*process, now));
            if life.0 != *process {
                *life = (*process, now);
                self.gone.entry(*store).or_insert(now);
            }
            if now - life.1 >= STEADY_AFTER {
                self.gone.remove(store);
            }
        }
        let silent = self.gone.iter().filter(|(store, _)| !answering.contains_key(store));
        silent.map(|(store, since)| (*store, now - *since)).collect()
    }

    /// Notes since when newcomers have been whole, and answers for how long. One that does not answer for
    /// a moment has not lost what it has.
    fn note_whole(
        &mut self,
        plan: &Plan,
        statuses: &BTreeMap<StoreId, Status>,
        now: Instant,
    ) -> BTreeMap<StoreId, Duration> {
        let joining = plan.layout().storage_teams.iter().flat_map(|team| &team.joining);
        let joining: BTreeSet<StoreId> = joining.map(|newcomer| newcomer.store).collect();
        self.whole.retain(|store, _| joining.contains(store));
        for store in joining {
            let is_whole = |status: &&Status| {
                status.epoch == plan.layout().epoch
                    && status.tags.iter().all(|tag| tag.copying.is_none())
            };
            if statuses.get(&store).filter(is_whole).is_some() {
                self.whole.entry(store).or_insert(now);
            }
        }
        self.whole.iter().map(|(store, since)| (*store, now - *since)).collect()
    }

    /// What is told to be lacking: what was lacking at the last look too. A storage that is slow to
    /// answer once is not missed.
    fn degraded(&mut self, lacking: Vec<String>) -> Vec<String> {
        let told = lacking.iter().filter(|words| self.lacking.contains(words)).cloned().collect();
        self.lacking = lacking;
        told
    }
}

/// Looks after the teams until the epoch ends.
pub(crate) fn start(ctx: &EpochContext, current: &CurrentPlan, account: Account) {
    let (scope, ctx, current) = (ctx.service.scope().clone(), ctx.clone(), current.clone());
    let task = async move {
        let fatal = replicate(&ctx, &current, account).await;
        ctx.fail(fatal);
    };
    drop(scope.spawn("replicating", task));
}

async fn replicate(ctx: &EpochContext, current: &CurrentPlan, mut account: Account) -> Fatal {
    let mut history = ReplicaHistory::default();
    let mut requests = ctx.changes.take().await;
    loop {
        while let Ok(request) = requests.try_recv() {
            if let Err(fatal) = carry_out(ctx, current, &mut account, request).await {
                return fatal;
            }
        }
        let observed = look(ctx, current, &mut history).await;
        let view = observed.view();
        ctx.progress.show_copies(copies(&observed), history.degraded(teams::degraded(&view)));
        let step = teams::next(&view);
        let is_still = step.is_none();
        match step {
            Some(Step::Change(change)) => {
                history.advances.changes(&view, &change, Instant::now());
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
        retire(ctx, &observed, &mut history).await;
        let is_busy =
            observed.plan.layout().storage_teams.iter().any(|team| !team.joining.is_empty());
        // A new log copies what the logs hold before the next epoch can begin. While that is much, as it is
        // while a storage takes a copy, no epoch is ended for the sake of its place.
        let is_light = observed.held.is_some_and(|bytes| bytes < HEAVY_BACKLOG_BYTES);
        if !is_light || is_busy {
            history.uneven = None;
        }
        if !is_light {
            history.leaving = None;
        }
        if is_light
            && !is_busy
            && let Some(fatal) = spread(ctx, &observed, &mut history).await
        {
            return fatal;
        }
        if is_still
            && is_light
            && let Some(fatal) = leave(ctx, &observed, &mut history).await
        {
            return fatal;
        }
        let pause = sleep(if is_busy { REPLICATION_PERIOD_BUSY } else { REPLICATION_PERIOD });
        tokio::select! {
            biased;
            Some(request) = requests.recv() => {
                if let Err(fatal) = carry_out(ctx, current, &mut account, request).await {
                    return fatal;
                }
            }
            () = pause => {}
        }
    }
}

/// Asks every storage and every log how it is.
async fn look(
    ctx: &EpochContext,
    current: &CurrentPlan,
    history: &mut ReplicaHistory,
) -> Observation {
    let plan = Arc::clone(&current.borrow());
    let nodes = ctx.nodes();
    let directory = ctx.live.directory();
    let mut storages: BTreeMap<StoreId, Peer> = BTreeMap::new();
    for (service, store, pid) in storages_up(&nodes) {
        storages.insert(store, Peer { service, pid });
    }
    // Workers outlive their foreman: one that is silent says nothing about them.
    for (store, service) in plan.storages() {
        if let Some(pid) = directory.pid_of(&service) {
            storages.entry(store).or_insert_with(|| Peer { service, pid: pid.clone() });
        }
    }
    let mut processes: BTreeMap<StoreId, Incarnation> =
        storages.iter().map(|(store, peer)| (*store, peer.pid.incarnation)).collect();
    let asked = storages.into_iter().map(|(store, peer)| async move {
        let status = ctx.call(&peer, storage::STATUS, &Nothing {}, PROBE_LIMIT).await;
        status.ok().filter(|status| status.store == store).map(|status| (store, status))
    });
    let statuses: BTreeMap<StoreId, Status> = join_all(asked).await.into_iter().flatten().collect();
    let LogBacklogs { reports, backlogs, held } = probe_logs(ctx, &plan).await;
    let now = Instant::now();
    let named = plan.storages();
    let popping = history.activity.record(&reports, now);
    processes.retain(|store, _| statuses.contains_key(store) || popping.contains(store));
    let mut busy =
        silent_majorities(&plan.layout().storage_teams, |store| !statuses.contains_key(store));
    history.discount_silence(&busy, now);
    busy.extend(history.activity.progressing(
        &reports,
        plan.parameters().max_log_backlog_bytes,
        now,
    ));
    let gone = history.note_gone(&named, &processes, now);
    history.unable.retain(|_, until| *until > now);
    let whole = history.note_whole(&plan, &statuses, now);
    let mut unable: BTreeSet<NodeId> = history.unable.keys().cloned().collect();
    unable.extend(ctx.faulty_nodes().excluded().map(|(node, _)| node.clone()));
    let unfit = history.advances.unfit(now);
    let retired = |store: &StoreId| history.retired.contains(store) && !named.contains_key(store);
    let recruits = statuses.iter().filter(|(store, status)| {
        // One that was ordered away and has lost what it had is still not blank.
        !(retired(store) && status.tags.is_empty())
    });
    let statuses = recruits.map(|(store, status)| (*store, status.clone())).collect();
    let stalled = BTreeMap::new();
    let damaged = history.damaged.clone();
    let mut observed = Observation {
        plan,
        nodes,
        statuses,
        gone,
        whole,
        stalled,
        backlogs,
        busy,
        check: ctx.check.borrow().clone().unwrap_or_default(),
        held,
        unable,
        unfit,
        damaged,
    };
    observed.stalled = history.advances.note(&observed.view(), now);
    observed
}

/// The data that the logs keep for storages.
struct LogBacklogs {
    reports: Vec<log::MemberBacklog>,
    /// Each storage's largest backlog, in bytes.
    backlogs: BTreeMap<StoreId, u64>,
    /// Bytes in the fullest log.
    held: Option<u64>,
}

async fn probe_logs(ctx: &EpochContext, plan: &Plan) -> LogBacklogs {
    let asked =
        plan.recruits.logs.iter().map(|log| async move {
            ctx.call(&log.peer, log::STATUS, &Nothing {}, PROBE_LIMIT).await
        });
    let mut backlogs: BTreeMap<StoreId, u64> = BTreeMap::new();
    let mut held: Option<u64> = None;
    let mut reports = Vec::new();
    for status in join_all(asked).await.into_iter().flatten() {
        held = held.max(Some(log::bytes_of(&status.tags)));
        for backlog in status.backlogs {
            let most = backlogs.entry(backlog.store).or_default();
            *most = (*most).max(backlog.bytes);
            reports.push(backlog);
        }
    }
    LogBacklogs { reports, backlogs, held }
}

fn storages_up(nodes: &Registry) -> Vec<(ServiceRef, StoreId, Pid)> {
    let mut storages = Vec::new();
    for report in nodes.nodes() {
        let workers = report.workers.iter().filter(|worker| {
            worker.name.kind == ServiceKind::Storage && worker.state == WorkerState::Up
        });
        for worker in workers {
            if let (Some(store), Some(pid)) = (worker.store, worker.pid.clone()) {
                storages.push((ServiceRef::new(worker.name, report.node.clone()), store, pid));
            }
        }
    }
    storages
}

/// How far the copies are.
fn copies(observed: &Observation) -> Vec<CopyProgress> {
    let mut copies = Vec::new();
    let named = observed.plan.storages();
    for team in &observed.plan.layout().storage_teams {
        for newcomer in &team.joining {
            let status = observed.statuses.get(&newcomer.store);
            let epoch = observed.plan.layout().epoch;
            let status = status.filter(|status| status.epoch == epoch);
            let tag = status.and_then(|status| status.tags.iter().find(|tag| tag.tag == team.tag));
            let copying = tag.and_then(|tag| tag.copying).unwrap_or_default();
            let state = match tag.map(|tag| tag.copying) {
                None => "waiting",
                Some(None) => "whole",
                Some(Some(copying)) if copying.catching_up => "catching_up",
                Some(Some(_)) => "copying",
            };
            copies.push(CopyProgress {
                tag: team.tag,
                service: newcomer.service.clone(),
                store: newcomer.store,
                replaces: newcomer.replaces.and_then(|store| named.get(&store).cloned()),
                keys: copying.keys,
                bytes: copying.bytes,
                backlog_bytes: observed.backlogs.get(&newcomer.store).copied().unwrap_or(0),
                state: state.to_owned(),
            });
        }
    }
    copies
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
    Some(Fatal::new(reason))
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
    Some(Fatal::new("replacements are ready for the services on draining nodes"))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::service;

    #[test]
    fn silence_counts_for_a_tenth_while_most_of_the_team_is_silent() {
        let teams = crate::samples::recorded().config.layout.storage_teams;
        let named = BTreeMap::from([(StoreId(13), service("storage-1@node-3"))]);
        let (mut history, start) = (ReplicaHistory::default(), Instant::now());
        let mut gone = |second, silent: &[u128]| {
            let now = start + Duration::from_secs(second);
            history.discount_silence(
                &silent_majorities(&teams, |store| silent.contains(&store.0)),
                now,
            );
            history.note_gone(&named, &BTreeMap::new(), now)[&StoreId(13)].as_secs()
        };
        assert_eq!([gone(0, &[12, 13]), gone(100, &[12, 13]), gone(105, &[13])], [0, 10, 15]);
    }

    /// It answers nearly always, but is unusable.
    #[test]
    fn a_storage_that_ends_again_and_again_has_been_gone_since_it_ended_first() {
        let (store, mut history, began) = (StoreId(1), ReplicaHistory::default(), Instant::now());
        let named = BTreeMap::from([(store, service("storage-1@node-1"))]);
        let mut gone = |second: u64, process: Option<u64>| {
            let answering = process.map(|process| (store, Incarnation(process)));
            let now = began + Duration::from_secs(second);
            let gone = history.note_gone(&named, &answering.into_iter().collect(), now);
            gone.get(&store).map(Duration::as_secs)
        };
        assert_eq!(gone(0, Some(1)), None);
        // One that was only slow is not on its way out.
        assert_eq!((gone(20, None), gone(21, Some(1)), gone(25, None)), (Some(0), None, Some(0)));
        assert_eq!((gone(26, Some(1)), gone(30, None)), (None, Some(0)));
        // It has ended, and ends again.
        for second in 31..60 {
            assert_eq!(gone(second, Some(second)), None);
        }
        assert_eq!(gone(60, None), Some(30));
        // It has come back for good.
        assert_eq!(
            (gone(61, Some(100)), gone(71, Some(100)), gone(72, None)),
            (None, None, Some(0))
        );
    }
}
