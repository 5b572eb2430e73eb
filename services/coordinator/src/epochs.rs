//! Keeps a director running: the leader watches the director of the latest epoch, and appoints another when that epoch ends.
//!
//! A new leader adopts a director that is alive. Each appointment has a new epoch, which is durable in Raft before the
//! director hears of it (invariant 1). A director that has exited or was presumed dead is never appointed again.

mod backoff;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::coordinator::{Appointed, Begun, EpochEnded};
use plinth_api::director::{APPOINT, Appointment, DISMISS, Dismissal, FaultyNode, STATUS};
use plinth_api::{ErrorCode, Nothing, Target};
use plinth_service::{Failure, MonitorEnd};
use plinth_system_config::{NodeState, Parameters};
use plinth_telemetry::{record_error, recovery_span};
use plinth_types::{Epoch, Incarnation, NodeId, Pid, ServiceRef, Version};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument as _, Span};

use crate::config::{ASK_LIMIT, LEADER_POLL};
use crate::consensus::Group;
use crate::env::Env;
use crate::registry::{Candidate, Registry};
use crate::state::{Applied, ClusterState, Command};

/// The cause where an appointment is void and nobody says why.
const VOID_CAUSE: &str = "the appointment is void";

/// What the leader sees of the current epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EpochView {
    /// The director's phase, as its monitor stream tells it.
    pub(crate) phase: Option<String>,
    /// The director that is watched.
    pub(crate) watched: Option<Incarnation>,
    /// Why nothing goes on.
    pub(crate) problem: Option<String>,
}

/// What the leader's task is told.
#[derive(Debug)]
pub(crate) enum Event {
    /// A director says why it exits.
    EpochEnded(EpochEnded),
    /// A new epoch is asked for.
    Begin {
        /// In place of this one; nothing, where that is not the latest any more.
        superseded: Epoch,
        /// Why.
        reason: String,
    },
}

/// The directors whose epochs this process has seen end. It outlasts a term of leadership.
#[derive(Default)]
pub(crate) struct PastDirectors {
    /// Directors that are never appointed again.
    spent: BTreeSet<Incarnation>,
    /// The last appointment that ended. If it was voided, the replicated state no longer names it.
    last_ended: Option<Appointed>,
}

/// Owns the appointment of directors, and the requests that end an epoch.
pub(crate) struct Appointer {
    env: Arc<Env>,
    registry: Arc<Registry>,
    view: watch::Sender<EpochView>,
    events: mpsc::Sender<Event>,
    /// The version that new epochs must begin above, at an import's request. It is not replicated, because the importer
    /// checks the result and the recorded layout then keeps later epochs above it.
    requested_floor: watch::Sender<Version>,
}

impl Appointer {
    pub(crate) fn new(
        env: Arc<Env>,
        registry: Arc<Registry>,
        events: mpsc::Sender<Event>,
    ) -> Appointer {
        Appointer {
            env,
            registry,
            view: watch::Sender::new(EpochView::default()),
            events,
            requested_floor: watch::Sender::new(Version::ZERO),
        }
    }

    pub(crate) fn view(&self) -> EpochView {
        self.view.borrow().clone()
    }

    pub(crate) fn requested_floor(&self) -> Version {
        *self.requested_floor.borrow()
    }

    /// Makes later epochs begin above a version.
    pub(crate) fn raise_floor(&self, above: Version) {
        self.requested_floor.send_modify(|floor| *floor = above.max(*floor));
    }

    /// Queues a director's report of why it exits.
    ///
    /// # Errors
    /// `overloaded`. The leader notices the exit anyway, but not the reason.
    pub(crate) fn report_exit(&self, report: EpochEnded) -> Result<(), Failure> {
        if self.events.try_send(Event::EpochEnded(report)).is_err() {
            return Err(Failure::new(ErrorCode::Overloaded, "too many concurrent exit reports"));
        }
        Ok(())
    }

    /// Requests a new epoch in place of the current one, without waiting for it.
    ///
    /// # Errors
    /// `no_quorum`, or `overloaded` if the queue is full.
    pub(crate) async fn begin_epoch(
        &self,
        group: &Group,
        reason: String,
    ) -> Result<Begun, Failure> {
        let superseded = group.read().await?.epoch;
        tracing::info!(epoch = %superseded, reason, "a new epoch is asked for");
        if self.events.try_send(Event::Begin { superseded, reason }).is_err() {
            return Err(Failure::new(ErrorCode::Overloaded, "too many requests at once"));
        }
        Ok(Begun { superseded })
    }

    /// Requests a new epoch in place of `superseded`, and waits for space in the queue if it is full.
    pub(crate) async fn supersede(&self, superseded: Epoch, reason: String) {
        // Sending fails only if the leader's task has ended, which leaves no epoch to end.
        drop(self.events.send(Event::Begin { superseded, reason }).await);
    }

    /// Appoints and watches directors, after committing `adopt` if there is one. Never returns: when the leadership ends,
    /// the caller drops the future and calls [`Appointer::step_down`].
    pub(crate) async fn lead(
        &self,
        group: &Group,
        adopt: Option<Arc<Command>>,
        past: &mut PastDirectors,
        events: &mut mpsc::Receiver<Event>,
    ) {
        let mut term = Term {
            env: &self.env,
            registry: &self.registry,
            view: &self.view,
            group,
            past,
            cause: None,
            outage: None,
            suspects: Vec::new(),
            faulty_nodes: Vec::new(),
            is_first: true,
            is_requested: false,
            ended_on_request: BTreeSet::new(),
            above: None,
        };

        while let Err(failure) = term.prepare(adopt.as_deref()).await {
            term.pause_after(&failure).await;
        }

        loop {
            if let Err(failure) = term.step(events).await {
                term.pause_after(&failure).await;
            }
        }
    }

    /// Clears the view, since a follower watches no director.
    pub(crate) fn step_down(&self) {
        self.view.send_replace(EpochView::default());
    }
}

struct Term<'a> {
    env: &'a Env,
    registry: &'a Registry,
    view: &'a watch::Sender<EpochView>,
    group: &'a Group,
    past: &'a mut PastDirectors,
    /// Why the next epoch begins, where something has ended the one before.
    cause: Option<String>,
    /// Why the last ready epoch ended.
    outage: Option<String>,
    suspects: Vec<ServiceRef>,
    /// The last director's list of slow and half-connected nodes, held for the next one.
    faulty_nodes: Vec<FaultyNode>,
    /// Whether this leader has appointed nobody yet.
    is_first: bool,
    /// Whether somebody has asked for the next epoch.
    is_requested: bool,
    /// Epochs in place of which another one was asked for.
    ended_on_request: BTreeSet<Epoch>,
    /// The latest epoch that a director has heard of, where the coordinators' group does not know it.
    above: Option<Epoch>,
}

impl Term<'_> {
    async fn pause_after(&self, failure: &Failure) {
        self.report_problem(Some(failure.0.detail.clone()));
        sleep(LEADER_POLL).await;
    }

    fn report_problem(&self, problem: Option<String>) {
        self.view.send_if_modified(|view| {
            let is_new = view.problem != problem;
            if is_new && let Some(problem) = &problem {
                tracing::warn!(problem, "no epoch can be begun");
            }
            view.problem = problem;
            is_new
        });
    }

    /// What comes before any appointment.
    async fn prepare(&self, adopt: Option<&Command>) -> Result<(), Failure> {
        let state = self.group.read().await?;
        if state.group.is_none() {
            let founding = self.group.founding.as_deref().ok_or_else(|| {
                Failure::new(ErrorCode::NotReady, "the group's founding is not here")
            })?;
            let cluster = self.env.cluster.cluster_id;
            let found = Command::Found { cluster, founding: founding.clone() };
            self.group.write(found).await?;
        }
        if let Some(adopt) = adopt {
            self.env.context.runtime().mark("coordinator.adopted_stored_config");
            self.group.write(adopt.clone()).await?;
        }
        Ok(())
    }

    async fn step(&mut self, events: &mut mpsc::Receiver<Event>) -> Result<(), Failure> {
        let state = self.group.read().await?;
        match state.appointed.as_ref() {
            Some(appointed) if !self.past.spent.contains(&appointed.pid.incarnation) => {
                match self.contact_director(&state, appointed).await {
                    Ok(span) => self.watch_director(appointed, span, events).await,
                    Err(cause) => self.end_epoch(appointed, cause, Vec::new()),
                }
                Ok(())
            }
            _ => self.appoint(&state, events).await,
        }
    }

    /// An epoch is over.
    fn end_epoch(&mut self, appointed: &Appointed, cause: String, suspects: Vec<ServiceRef>) {
        tracing::warn!(epoch = %appointed.epoch, director = %appointed.service, cause, "the epoch is over");
        let was_ready = self.group.state().ready_epoch == appointed.epoch;
        self.env.meters.count_end(was_ready);
        if was_ready {
            self.outage = Some(cause.clone());
        }
        self.past.spent.insert(appointed.pid.incarnation);
        self.cause = Some(cause);
        self.past.last_ended = Some(appointed.clone());
        self.suspects = suspects;
        self.view.send_replace(EpochView::default());
    }

    /// Makes sure that the appointed director lives and knows of its epoch. Answers the span of the
    /// recovery that it begins, if it has just been told.
    async fn contact_director(
        &self,
        state: &ClusterState,
        appointed: &Appointed,
    ) -> Result<Option<Span>, String> {
        let peers = self.env.context.peers();
        let target = Target::from(&appointed.pid);
        let who = &appointed.service;
        let status = peers
            .call(&target, &STATUS, &Nothing {}, None, ASK_LIMIT)
            .await
            .map_err(|error| format!("{who} is gone: {error}"))?;
        if status.epoch == appointed.epoch {
            self.env.context.runtime().mark("coordinator.adopted_living_director");
            return Ok(None);
        }
        if status.epoch != Epoch::ZERO {
            return Err(format!("{who} serves epoch {}", status.epoch));
        }
        let span = recovery_span(&self.env.context.service().to_string(), appointed.epoch.0);
        let age = self.group.since.elapsed().as_millis();
        let appointment = Appointment {
            epoch: appointed.epoch,
            director: appointed.pid.incarnation,
            cause: appointed.cause.clone(),
            suspects: self.suspects.clone(),
            faulty_nodes: self.faulty_nodes.clone(),
            group_age_ms: u64::try_from(age).unwrap_or(u64::MAX),
        };
        let epoch = Some(state.epoch);
        let call = async { peers.call(&target, &APPOINT, &appointment, epoch, ASK_LIMIT).await };
        match call.instrument(span.clone()).await {
            Ok(_) => Ok(Some(span)),
            Err(error) => {
                record_error(&span, &error);
                Err(format!("{who} did not accept the appointment: {error}"))
            }
        }
    }

    /// Watches the director until its epoch is over.
    async fn watch_director(
        &mut self,
        appointed: &Appointed,
        mut span: Option<Span>,
        events: &mut mpsc::Receiver<Event>,
    ) {
        let epoch = appointed.epoch;
        let director = appointed.pid.incarnation;
        // A change of the parameters holds from the next line on.
        let known = self.group.states.clone();
        let failure_timeout = || {
            let state = known.borrow();
            let recorded = state.recorded.as_ref();
            let now = recorded.map(|recorded| recorded.config.parameters.failure_timeout_ms);
            Duration::from_millis(now.unwrap_or_else(|| Parameters::default().failure_timeout_ms))
        };
        self.view.send_replace(EpochView { watched: Some(director), ..EpochView::default() });
        let target = Target::from(&appointed.pid);

        let watching = plinth_service::watch(&self.env.context, &target, failure_timeout, |line| {
            self.view.send_if_modified(|view| {
                let is_new = view.phase.as_ref() != Some(&line.state);
                view.phase = Some(line.state);
                is_new
            });
        });
        let mut watching = std::pin::pin!(watching);
        let mut states = self.group.states.clone();
        let (cause, suspects) = loop {
            let (is_ready, voided) = {
                let state = states.borrow_and_update();
                let is_void = state.appointed.as_ref() != Some(appointed);
                (state.ready_epoch == epoch, is_void.then(|| state.voided.clone()))
            };
            if let Some(why) = voided {
                break (why.unwrap_or_else(|| VOID_CAUSE.to_owned()), Vec::new());
            }
            if is_ready && let Some(span) = span.take() {
                // A span ends where it was left last.
                span.in_scope(|| tracing::info!(%epoch, "the recovery is over"));
            }
            tokio::select! {
                biased;
                event = events.recv() => match event {
                    Some(Event::EpochEnded(EpochEnded { epoch: of, director: who, reason, suspects, faulty_nodes, later }))
                        if of == epoch && who == director =>
                    {
                        self.above = self.above.max(later);
                        self.faulty_nodes = faulty_nodes;
                        break (format!("{}: {reason}", appointed.service), suspects);
                    }
                    Some(Event::Begin { superseded, reason }) if superseded == epoch => {
                        self.is_requested = true;
                        self.ended_on_request.insert(epoch);
                        break (reason, Vec::new());
                    }
                    Some(Event::Begin { .. } | Event::EpochEnded(_)) => {}
                    None => return,
                },
                end = &mut watching => break (describe(&appointed.service, end), Vec::new()),
                changed = states.changed() => if changed.is_err() { return },
            }
        };
        if let Some(span) = &span {
            record_error(span, &cause);
            span.in_scope(|| tracing::info!(%epoch, "the recovery has failed"));
        }
        self.end_epoch(appointed, cause, suspects);
    }

    /// Appoints the next director, once there is one and it is time. A request for a new epoch does
    /// not wait for the time.
    async fn appoint(
        &mut self,
        state: &ClusterState,
        events: &mut mpsc::Receiver<Event>,
    ) -> Result<(), Failure> {
        let env = self.env;
        self.ended_on_request.retain(|epoch| *epoch > state.ready_epoch);
        let ended_on_request = u64::try_from(self.ended_on_request.len()).unwrap_or(u64::MAX);
        let failed = state.failed_epochs().saturating_sub(ended_on_request);
        let delay = if self.is_first {
            Duration::ZERO
        } else {
            backoff::delay(failed, env.context.runtime().random_u64())
        };
        if !delay.is_zero() {
            let delay_ms = delay.as_millis();
            tracing::warn!(failed, delay_ms, "epochs keep failing: the next appointment waits");
        }
        env.meters.show_backoff(delay);
        let due = Instant::now() + delay;
        let candidate = loop {
            let next_report = self.registry.changed();
            // As it is now: an order may have taken a node back into use meanwhile.
            let wait = match self.next_candidate(&self.group.state()) {
                Ok(candidate) => match due.checked_duration_since(Instant::now()) {
                    Some(wait) if !wait.is_zero() && !self.is_requested => {
                        let cause = self.cause.as_deref().unwrap_or("its director has ended");
                        self.report_problem(Some(format!(
                            "{failed} epochs in a row have failed: the next one begins in {} ms. The last one ended: {cause}",
                            delay.as_millis()
                        )));
                        wait
                    }
                    _ => break candidate,
                },
                Err(problem) => {
                    self.report_problem(Some(problem));
                    if self.dismiss(state).await {
                        env.context.runtime().mark("coordinator.dismissed_director");
                    }
                    LEADER_POLL
                }
            };
            // Told of a report, or at least looked again: reports also expire.
            tokio::select! {
                biased;
                event = events.recv() => match event {
                    Some(Event::Begin { superseded, .. }) if superseded == state.epoch => self.is_requested = true,
                    Some(Event::Begin { .. } | Event::EpochEnded(_)) => {}
                    None => return Ok(()),
                },
                _ = timeout(wait, next_report) => {}
            }
        };
        self.report_problem(None);
        let command = Command::Appoint {
            service: candidate.service.clone(),
            pid: candidate.pid.clone(),
            cause: self.next_cause(state),
            above: self.above.filter(|above| *above > state.epoch),
        };
        if let Applied::Appointed(appointed) = self.group.write(command).await? {
            assert!(appointed.epoch > state.epoch, "an appointment is always a fresh epoch");
            tracing::info!(epoch = %appointed.epoch, director = %appointed.service, cause = appointed.cause, "appointed");
            (self.is_first, self.is_requested) = (false, false);
            env.meters.count_appointment();
            // So that a director that could not be reached stands by again before anybody needs it.
            drop(env.context.scope().spawn("dismissing", self.dismiss(state)));
        }
        env.meters.show_backoff(Duration::ZERO);
        Ok(())
    }

    /// Returns the cause to record for the next epoch. Only recoveries that succeed are listed, so after a failed attempt
    /// the cause also names the failure that began the outage. An operator's request or change speaks for itself.
    fn next_cause(&self, state: &ClusterState) -> String {
        let cause = self.cause.clone().or_else(|| state.voided.clone());
        let cause = cause.unwrap_or_else(|| first_cause(state));
        let is_failure = !self.is_requested && state.voided.is_none();
        match &self.outage {
            Some(first) if is_failure && *first != cause => {
                format!("{cause} (the outage began with: {first})")
            }
            _ => cause,
        }
    }

    /// A director that is never appointed again may well live: frozen for a while, or told nothing, as it
    /// could not be reached or no later epoch has begun. Each such one makes way for another. Answers whether
    /// any has heard of it.
    fn dismiss(&self, state: &ClusterState) -> impl Future<Output = bool> + Send + use<> {
        // The director that the state names here is spent, perhaps since this coordinator last led.
        let last = state.appointed.as_ref().or(self.past.last_ended.as_ref()).map(|last| &last.pid);
        let reports = self.registry.reports();
        let known = reports.directors(Instant::now()).map(|(_, _, pid)| pid);
        let spent = known.filter(|pid| self.past.spent.contains(&pid.incarnation));
        let pids: BTreeMap<Incarnation, Pid> =
            last.into_iter().chain(spent).map(|pid| (pid.incarnation, pid.clone())).collect();
        let reason = self.cause.clone().unwrap_or_else(|| first_cause(state));
        let (context, epoch) = (self.env.context.clone(), state.epoch);
        async move {
            let calls = pids.into_values().map(|pid| {
                let dismissal =
                    Dismissal { epoch, director: pid.incarnation, reason: reason.clone() };
                let peers = context.peers();
                async move {
                    let target = Target::from(&pid);
                    peers.call(&target, &DISMISS, &dismissal, Some(epoch), ASK_LIMIT).await.is_ok()
                }
            });
            join_all(calls).await.contains(&true)
        }
    }

    fn next_candidate(&self, state: &ClusterState) -> Result<Candidate, String> {
        let env = self.env;
        let now = Instant::now();
        let reports = self.registry.reports();
        if state.recorded.is_none() {
            let cluster = &env.cluster;
            let missing = reports.without_id(now, &cluster.initial_nodes, cluster.cluster_id);
            if !missing.is_empty() {
                let names: Vec<&str> = missing.iter().map(|node| node.as_str()).collect();
                return Err(format!(
                    "these nodes have not written the cluster's id yet: {}",
                    names.join(", ")
                ));
            }
        }
        let mut spent = self.past.spent.clone();
        spent.extend(state.appointed.as_ref().map(|appointed| appointed.pid.incarnation));
        let recorded = state.recorded.as_ref();
        let is_excluded =
            |node: &NodeId| self.faulty_nodes.iter().any(|it| it.excluded && it.node == *node);
        let node_state = |node: &NodeId| {
            let state =
                recorded.map(|recorded| recorded.config.node_state(node)).unwrap_or_default();
            // Like a draining node, an excluded one is the last choice.
            if is_excluded(node) { state.max(NodeState::Draining) } else { state }
        };
        reports
            .candidate(now, &spent, &env.context.service().node, node_state)
            .ok_or_else(|| "no standby director is running; start one".to_owned())
    }
}

fn first_cause(state: &ClusterState) -> String {
    match (&state.appointed, &state.recorded) {
        (Some(appointed), _) => format!("{} is gone", appointed.service),
        (None, Some(_)) => {
            format!("the coordinators' group starts from a configuration of {}", state.source)
        }
        (None, None) => "cold start".to_owned(),
    }
}

fn describe(service: &ServiceRef, end: MonitorEnd) -> String {
    match end {
        MonitorEnd::Exited { reason, .. } => format!("{service} has exited: {reason}"),
        MonitorEnd::Gone { detail } => format!("{service} is gone: {detail}"),
        MonitorEnd::Silent { after } => {
            format!("{service} was silent for {} ms", after.as_millis())
        }
    }
}
