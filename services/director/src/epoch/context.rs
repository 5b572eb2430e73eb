//! One epoch of one director: the owners of its state, and the ways in which its tasks run phases and call services.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::commit_proxy::Peer;
use plinth_api::diagnosis::Blocker;
use plinth_api::{CallError, Endpoint, ErrorCode, Target};
use plinth_service::{Context, KnownCoordinators};
use plinth_system_config::RecoveryPhase;
use plinth_telemetry::{
    begin_system_trace, record_epoch, record_error, set_parent_from_traceparent, step_span,
    tolerate_failures,
};
use plinth_types::{Epoch, ServiceKind, StoreId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{Instrument as _, Span};

use crate::config::{ASSIGN_LIMIT, BUSY_PAUSE, RETRY};
use crate::epoch::change_queue::ChangeQueue;
use crate::epoch::check_state::CheckState;
use crate::epoch::coordinators::Coordinators;
use crate::epoch::failed_logs::FailedLogs;
use crate::epoch::fatal::{Fatal, FirstFailure};
use crate::epoch::followers::{follow_epoch, follow_nodes, follow_orphans};
use crate::epoch::handle::{Accepted, DirectorHandle, FindingsMailbox};
use crate::epoch::health::NodeHealth;
use crate::epoch::initial::InitialSettings;
use crate::epoch::live::Live;
use crate::epoch::progress::Progress;
use crate::epoch::registry::Registry;
use crate::meters::{Meters, Step};

/// How long a director lingers before a phase, where a simulation wants it to.
const LINGER: Duration = Duration::from_millis(300);

/// Connects the parts of one epoch. It has no state of its own: each field is either fixed at the appointment, or an owner
/// whose state is private. Cheap to clone.
#[derive(Clone)]
pub(crate) struct EpochContext {
    // Fixed at the appointment.
    pub(crate) service: Context,
    pub(crate) epoch: Epoch,
    pub(crate) accepted: Arc<Accepted>,
    pub(crate) initial: Arc<InitialSettings>,

    // The owners.
    pub(crate) coordinators: Arc<Coordinators>,
    pub(crate) live: Live,
    pub(crate) changes: ChangeQueue,
    pub(crate) health: NodeHealth,
    pub(crate) failed_logs: FailedLogs,
    pub(crate) check: CheckState,
    pub(crate) progress: Arc<Progress>,
    pub(crate) findings: FindingsMailbox,
    pub(crate) meters: Arc<Meters>,
    /// The storages that did not respond to the last request for their status.
    pub(crate) silent_storages: watch::Sender<Vec<StoreId>>,
    registry: watch::Receiver<Arc<Registry>>,
    failure: FirstFailure,
}

impl EpochContext {
    /// Returns true if a simulation wants the logs to be treated as if they held too much to merge.
    pub(crate) fn assumes_backlog(&self) -> bool {
        self.service.runtime().fault("director.assumes_backlog")
    }

    /// Begins the epoch, and starts the tasks that follow the coordinators.
    pub(crate) fn begin(
        accepted: Accepted,
        coordinators: KnownCoordinators,
        initial: InitialSettings,
        handle: &DirectorHandle,
    ) -> EpochContext {
        let (context, epoch) = (handle.context.clone(), accepted.appointment.epoch);
        context.set_epoch(epoch);
        handle.progress.appointed(epoch);
        handle.health.inherit(&accepted.appointment.faulty_nodes);
        handle
            .registry
            .send_replace(Arc::new(Registry::of_expired(&accepted.appointment.expired_reports)));

        let leader = accepted.appointment.leader.as_deref().map(Target::address);
        let coordinators = Arc::new(Coordinators::new(context.clone(), coordinators, leader));
        let (live, failure) = (handle.live.clone(), FirstFailure::new());
        let nodes =
            follow_nodes(Arc::clone(&coordinators), epoch, live.clone(), handle.registry.clone());
        drop(context.scope().spawn("registry", nodes));
        let orphans = follow_orphans(context.clone(), live.clone(), handle.registry.clone());
        drop(context.scope().spawn("orphans", orphans));
        let later = follow_epoch(Arc::clone(&coordinators), epoch, live.clone(), failure.clone());
        drop(context.scope().spawn("superseded", later));

        EpochContext {
            meters: Arc::new(Meters::new(context.metrics())),
            service: context,
            epoch,
            accepted: Arc::new(accepted),
            initial: Arc::new(initial),
            coordinators,
            live,
            changes: handle.changes.clone(),
            health: handle.health.clone(),
            failed_logs: FailedLogs::default(),
            silent_storages: watch::Sender::default(),
            check: handle.check.clone(),
            progress: Arc::clone(&handle.progress),
            findings: Arc::clone(&handle.findings),
            registry: handle.registry.subscribe(),
            failure,
        }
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

    /// Returns the value in force of `failure_timeout_ms` or `peer_timeout_ms`, which grow while several nodes are slow.
    pub(crate) fn timeout_ms(&self, configured_ms: u64) -> u64 {
        // A deliberate fault: false alarms teach nothing.
        if self.service.runtime().fault("director.keeps_timeouts") {
            return configured_ms;
        }
        self.health.timeout_ms(configured_ms, &self.nodes())
    }

    /// As [`EpochContext::timeout_ms`], for a fixed time limit.
    pub(crate) fn lengthened(&self, limit: Duration) -> Duration {
        Duration::from_millis(self.timeout_ms(u64::try_from(limit.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Ends the epoch. Only the first reason counts.
    pub(crate) fn fail(&self, fatal: Fatal) {
        self.failure.set(fatal);
    }

    /// Waits for something beside the phases to fail.
    pub(crate) async fn failed(&self) -> Fatal {
        self.failure.wait().await
    }

    /// Goes through a phase, under its name in status, monitor stream, log and trace. Whatever
    /// fails beside it fails it.
    pub(crate) async fn phase<T>(
        &self,
        phase: RecoveryPhase,
        work: impl Future<Output = Result<T, Fatal>>,
    ) -> Result<T, Fatal> {
        let span = self.phase_span(phase);
        record_epoch(&span, self.epoch.0);
        self.progress.enter(phase, self.elapsed());
        self.service.set_state(phase.as_str());
        tracing::info!(epoch = self.epoch.0, %phase, "recovery phase");
        let work = async {
            if self.service.runtime().fault("director.lingers") {
                sleep(LINGER).await;
            }
            // A recovery expects to meet dead peers. If it cannot do without one, the phase fails and names it.
            tolerate_failures(work).await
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

    /// Returns a span in the recovery's trace. The last phase has a trace of its own: it can wait for a lost storage for
    /// hours, and would reduce the phases that clients wait for to slivers.
    fn phase_span(&self, phase: RecoveryPhase) -> Span {
        let service = self.service.service().to_string();
        if phase == RecoveryPhase::FullyRecovered {
            let span = step_span(&format!("recovery.{phase}"), &service);
            begin_system_trace(&span);
            return span;
        }

        let span = step_span(phase.as_str(), &service);
        if let Some(traceparent) = &self.accepted.traceparent {
            set_parent_from_traceparent(&span, traceparent);
        }
        span
    }

    /// Logs and counts that a phase is over, and what came of the system transaction.
    fn tell_end(&self, phase: RecoveryPhase, took: Duration, fatal: Option<&Fatal>) {
        let (epoch, took_ms) = (self.epoch.0, took.as_millis());
        self.meters.phase(phase, took, fatal.is_none());
        match fatal {
            None => tracing::info!(epoch, %phase, took_ms, "recovery phase is over"),
            Some(fatal) if fatal.is_planned && fatal.suspects.is_empty() => {
                tracing::info!(epoch, %phase, took_ms, reason = fatal.reason, "recovery phase ends with its epoch");
            }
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

    /// Shows why the phase waits.
    pub(crate) fn blocked(&self, blocker: Blocker) {
        let reason = blocker.description.clone();
        if let Some(phase) = self.progress.stall(Some(blocker)) {
            self.mark(format_args!("director.stalled.{phase}"));
            tracing::warn!(epoch = self.epoch.0, reason, "recovery is stalled");
        }
    }

    /// Clears the reason for a wait from the status.
    pub(crate) fn unblocked(&self) {
        self.progress.stall(None);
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
