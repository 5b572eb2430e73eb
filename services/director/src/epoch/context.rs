//! One epoch of one director: what all its phases share.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::Future;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use plinth_api::check::CheckStatus;
use plinth_api::commit_proxy::Peer;
use plinth_api::shards::Shards;
use plinth_api::{CallError, Endpoint, ErrorCode, Nothing, Target, coordinator};
use plinth_service::{Context, KnownCoordinators};
use plinth_system_config::backup::Restore;
use plinth_system_config::{Parameters, RecoveryPhase, ShardMap, User};
use plinth_telemetry::{record_epoch, record_error, set_parent_from_traceparent, step_span};
use plinth_types::{Epoch, NodeId, ServiceKind, UserName};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::Instrument as _;

use crate::config::{
    ASSIGN_LIMIT, BUSY_PAUSE, COORDINATOR_LIMIT, REGISTRY_PERIOD, REGISTRY_PERIOD_RECOVERING,
    RETRY, SUPERSEDED_PERIOD,
};
use crate::epoch::change_queue::ChangeQueue;
use crate::epoch::coordinators::Coordinators;
use crate::epoch::fatal::Fatal;
use crate::epoch::faulty_nodes::FaultyNodes;
use crate::epoch::handle::{Accepted, DirectorHandle, FindingsMailbox};
use crate::epoch::live::Live;
use crate::epoch::progress::Progress;
use crate::epoch::registry::Registry;
use crate::meters::{Meters, Step};

/// How long a director lingers before a phase, where a simulation wants it to.
const LINGER: Duration = Duration::from_millis(300);

/// One epoch of one director. Cheap to clone.
#[derive(Clone)]
pub(crate) struct EpochContext {
    pub(crate) service: Context,
    pub(crate) epoch: Epoch,
    pub(crate) accepted: Arc<Accepted>,
    pub(crate) coordinators: Arc<Coordinators>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) live: Live,
    /// Changes of the configuration that are asked for.
    pub(crate) changes: ChangeQueue,
    /// The state of the replica check; `None` until it has been restored from the previous epoch.
    pub(crate) check: watch::Sender<Option<CheckStatus>>,
    /// The distributor's latest description of the shards.
    pub(crate) shards: watch::Sender<Option<Shards>>,
    pub(crate) findings: FindingsMailbox,
    /// What a new cluster begins with.
    pub(crate) first_parameters: Arc<Parameters>,
    pub(crate) first_shards: Arc<ShardMap>,
    pub(crate) most_first_storages: usize,
    pub(crate) first_level: u32,
    pub(crate) first_restore: Option<Arc<Restore>>,
    pub(crate) first_users: Arc<BTreeMap<UserName, User>>,
    pub(crate) meters: Arc<Meters>,
    registry: watch::Receiver<Arc<Registry>>,
    /// The first failure of anything that runs beside the phases.
    failure: watch::Sender<Option<Fatal>>,
}

impl EpochContext {
    /// Begins the epoch: from now on the registry is followed.
    pub(crate) fn begin(
        context: Context,
        accepted: Accepted,
        coordinators: KnownCoordinators,
        first_parameters: Arc<Parameters>,
        handle: &DirectorHandle,
    ) -> EpochContext {
        let (progress, live) = (Arc::clone(&handle.progress), handle.live.clone());
        let epoch = accepted.appointment.epoch;
        context.set_epoch(epoch);
        progress.appointed(epoch);
        *progress.faulty_nodes() =
            FaultyNodes::inherit(&accepted.appointment.faulty_nodes, accepted.at);
        let leader = accepted.appointment.leader.as_deref().map(Target::address);
        let coordinators = Arc::new(Coordinators::new(context.clone(), coordinators, leader));
        let (nodes, registry) = watch::channel(Arc::default());
        let follow = follow(Arc::clone(&coordinators), epoch, nodes, live.clone());
        drop(context.scope().spawn("registry", follow));
        let accepted = Arc::new(accepted);
        let failure = watch::Sender::new(None);
        let meters = Arc::new(Meters::new(context.metrics()));
        let ctx = EpochContext {
            service: context,
            epoch,
            accepted,
            coordinators,
            progress,
            live,
            meters,
            changes: handle.changes.clone(),
            check: handle.check.clone(),
            shards: handle.shards.clone(),
            findings: Arc::clone(&handle.findings),
            first_parameters,
            first_shards: Arc::new(ShardMap::initial()),
            most_first_storages: usize::MAX,
            first_level: plinth_system_config::FORMAT_LEVEL,
            first_restore: None,
            first_users: Arc::default(),
            registry,
            failure,
        };
        drop(ctx.service.scope().spawn("superseded", heed(ctx.clone())));
        ctx
    }

    /// Since the appointment.
    pub(crate) fn elapsed(&self) -> Duration {
        self.accepted.at.elapsed()
    }

    /// The registry of nodes, and word of its changes.
    pub(crate) fn registry(&self) -> watch::Receiver<Arc<Registry>> {
        self.registry.clone()
    }

    /// The registry as it was last seen.
    pub(crate) fn nodes(&self) -> Arc<Registry> {
        Arc::clone(&self.registry.borrow())
    }

    /// The nodes that this epoch and earlier ones had trouble with.
    pub(crate) fn faulty_nodes(&self) -> MutexGuard<'_, FaultyNodes> {
        self.progress.faulty_nodes()
    }

    /// The excluded nodes that the commit path can do without, among those that can run a log and are not stopping.
    pub(crate) fn avoided_nodes(&self) -> BTreeSet<NodeId> {
        let nodes = self.nodes();
        let running =
            nodes.nodes().filter(|it| !it.stopping && it.kinds.contains(&ServiceKind::Log));
        self.faulty_nodes().avoided(&running.map(|report| &report.node).collect())
    }

    /// Ends the epoch. Only the first reason counts.
    pub(crate) fn fail(&self, fatal: Fatal) {
        self.failure.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                *first = Some(fatal);
            }
            is_first
        });
    }

    /// Waits for something beside the phases to fail.
    pub(crate) async fn failed(&self) -> Fatal {
        let mut failure = self.failure.subscribe();
        loop {
            let first = failure.borrow_and_update().clone();
            if let Some(fatal) = first {
                return fatal;
            }
            if failure.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Goes through a phase, under its name in status, monitor stream, log and trace. Whatever
    /// fails beside it fails it.
    pub(crate) async fn phase<T>(
        &self,
        phase: RecoveryPhase,
        work: impl Future<Output = Result<T, Fatal>>,
    ) -> Result<T, Fatal> {
        let span = step_span(phase.as_str(), &self.service.service().to_string());
        if let Some(traceparent) = &self.accepted.traceparent {
            set_parent_from_traceparent(&span, traceparent);
        }
        record_epoch(&span, self.epoch.0);
        self.progress.enter(phase, self.elapsed());
        self.service.set_state(phase.as_str());
        tracing::info!(epoch = self.epoch.0, %phase, "recovery phase");
        let work = async {
            if self.service.runtime().fault("director.lingers") {
                sleep(LINGER).await;
            }
            work.await
        };
        let work = async {
            tokio::select! {
                biased;
                fatal = self.failed() => Err(fatal),
                result = work => result,
            }
        };
        let began = Instant::now();
        let result = work.instrument(span.clone()).await;
        self.progress.leave(self.elapsed());
        self.tell_end(phase, began.elapsed(), result.as_ref().err());
        result.map_err(|fatal| {
            record_error(&span, &fatal);
            Fatal { reason: format!("{phase}: {}", fatal.reason), ..fatal }
        })
    }

    /// Logs and counts that a phase is over, and what came of the system transaction.
    fn tell_end(&self, phase: RecoveryPhase, took: Duration, fatal: Option<&Fatal>) {
        let (epoch, took_ms) = (self.epoch.0, took.as_millis());
        self.meters.phase(phase, took, fatal.is_none());
        match fatal {
            None => tracing::info!(epoch, %phase, took_ms, "recovery phase is over"),
            Some(fatal) => {
                tracing::warn!(epoch, %phase, took_ms, reason = fatal.reason, "recovery phase has failed");
            }
        }
        if phase == RecoveryPhase::SystemTransaction {
            let step = if fatal.is_none() { Step::Succeeded } else { Step::Failed };
            self.meters.system_transaction(step);
            match fatal {
                None => tracing::info!(epoch, "system transaction succeeded"),
                Some(fatal) => {
                    tracing::error!(epoch, reason = fatal.reason, "system transaction failed");
                }
            }
        }
    }

    /// A rare path is taken.
    pub(crate) fn mark(&self, mark: impl fmt::Display) {
        self.service.runtime().mark(mark);
    }

    /// Shows why the phase waits, or that it goes on.
    pub(crate) fn stalled(&self, reason: Option<String>) {
        if let Some(phase) = self.progress.stall(reason.clone())
            && let Some(reason) = reason
        {
            self.mark(format_args!("director.stalled.{phase}"));
            tracing::warn!(epoch = self.epoch.0, reason, "recovery is stalled");
        }
    }

    /// Calls a component or storage of the epoch.
    pub(crate) async fn call<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        peer: &Peer,
        endpoint: Endpoint<Req, Resp>,
        request: &Req,
        limit: Duration,
    ) -> Result<Resp, CallError> {
        self.ask(peer, &endpoint, request, limit).await
    }

    async fn ask<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        peer: &Peer,
        endpoint: &Endpoint<Req, Resp>,
        request: &Req,
        limit: Duration,
    ) -> Result<Resp, CallError> {
        let target = Target::from(&peer.pid);
        self.service.peers().call(&target, endpoint, request, Some(self.epoch), limit).await
    }

    /// Calls a component that the epoch can't do without, and again for up to [`ASSIGN_LIMIT`] while
    /// it is not ready for it: a worker that has just been started counts as up before its store is
    /// open. The request must be one that may be repeated.
    pub(crate) async fn tell<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        peer: &Peer,
        doing: &str,
        endpoint: Endpoint<Req, Resp>,
        request: &Req,
        limit: Duration,
    ) -> Result<Resp, Fatal> {
        EpochContext::insist(peer, doing, limit, || self.ask(peer, &endpoint, request, limit)).await
    }

    /// Repeats any call as [`EpochContext::tell`] does.
    pub(crate) async fn insist<T, F: Future<Output = Result<T, CallError>>>(
        peer: &Peer,
        doing: &str,
        limit: Duration,
        call: impl Fn() -> F,
    ) -> Result<T, Fatal> {
        let deadline = Instant::now() + limit.min(ASSIGN_LIMIT);
        let mut pause = BUSY_PAUSE;

        // No commit succeeds while a log's disk is full, and the next recovery replaces that log.
        let is_log = peer.service.kind() == ServiceKind::Log;
        let may_pass = |error: &CallError| {
            error.may_pass() && !(is_log && error.code() == Some(ErrorCode::DiskFull))
        };

        loop {
            match call().await {
                Err(error) if may_pass(&error) && Instant::now() + pause < deadline => {
                    tracing::info!(service = %peer.service, %error, "{doing} has to wait");
                    sleep(pause).await;
                    pause = (2 * pause).min(RETRY);
                }
                answer => return answer.map_err(|error| Fatal::call(peer, doing, &error)),
            }
        }
    }

    /// Calls a component that the epoch can't do without, once.
    pub(crate) async fn tell_once<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        peer: &Peer,
        doing: &str,
        endpoint: Endpoint<Req, Resp>,
        request: &Req,
        limit: Duration,
    ) -> Result<Resp, Fatal> {
        self.call(peer, endpoint, request, limit)
            .await
            .map_err(|error| Fatal::call(peer, doing, &error))
    }
}

/// Hears of a later epoch while this one recovers. A recovery that waits for what is not there would
/// otherwise wait for ever, and its director could not be appointed again.
async fn heed(ctx: EpochContext) {
    while !ctx.live.accepts_commits() {
        sleep(SUPERSEDED_PERIOD).await;
        let epoch = ctx.epoch;
        let told =
            ctx.coordinators.call(coordinator::STATUS, &Nothing {}, epoch, COORDINATOR_LIMIT);
        if let Ok(status) = told.await
            && status.epoch > epoch
        {
            let later = format_args!("epoch {} has begun", status.epoch).to_string();
            return ctx.fail(Fatal::superseded(later));
        }
    }
}

/// Follows the coordinators' registry of nodes.
async fn follow(
    coordinators: Arc<Coordinators>,
    epoch: Epoch,
    nodes: watch::Sender<Arc<Registry>>,
    live: Live,
) {
    let layout = live.subscribe();
    let is_ready = || layout.borrow().as_ref().is_some_and(|live| live.accepting_commits);
    let mut known = None;
    loop {
        let query = coordinator::NodesQuery { known: known.take() };
        let wait = query.known.map_or(Duration::ZERO, |_| coordinator::NodesQuery::WAIT);
        let limit = COORDINATOR_LIMIT + wait;
        match coordinators.call(coordinator::CHANGED_NODES, &query, epoch, limit).await {
            Ok(answer) => {
                // A recovery uses no long polls, so that it leaves a silent coordinator sooner.
                known = is_ready().then(|| coordinator::NodesQuery::digest(&answer.nodes));
                let registry = Registry::new(answer.nodes);
                nodes.send_if_modified(|known| {
                    let changed = **known != registry;
                    *known = Arc::new(registry);
                    changed
                });
            }
            Err(error) => {
                tracing::debug!(%error, "no coordinator tells the nodes");
                sleep(RETRY).await;
            }
        }
        sleep(if is_ready() { REGISTRY_PERIOD } else { REGISTRY_PERIOD_RECOVERING }).await;
    }
}
