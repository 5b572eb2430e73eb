//! Keeps a director running: the leader watches the director of the latest epoch, and appoints another when that epoch ends.
//!
//! A new leader adopts a director that is alive. Each appointment has a new epoch, which is durable in Raft before the
//! director hears of it (invariant 1). A director that has exited or was presumed dead is never appointed again.

mod backoff;
mod restart;
mod silences;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::coordinator::{Appointed, Begun, EpochEnded};
use plinth_api::director::{APPOINT, Appointment, DISMISS, Dismissal, FaultyNode, STATUS};
use plinth_api::{ErrorCode, Nothing, Target};
use plinth_service::{Author, Failure, MonitorEnd};
use plinth_system_config::{NodeState, Parameters};
use plinth_telemetry::{record_error, recovery_span};
use plinth_types::{Epoch, Incarnation, NodeId, Pid, ServiceRef, Version};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument as _, Span};

use self::silences::Silences;
use crate::config::{ASK_LIMIT, LEADER_POLL};
use crate::consensus::Group;
use crate::env::Env;
use crate::registry::{Candidate, Registry};
use crate::state::{Applied, ClusterState, Command};

/// The cause of an epoch's end if its appointment was voided without a reason.
const VOID_CAUSE: &str = "the appointment is void";
/// Separates the cause of a failed recovery from that of the outage.
const OUTAGE: &str = " (the outage began with: ";

/// The leader's view of the current epoch, for `/v1/status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EpochView {
    /// The director's phase, from its monitor stream.
    pub(crate) phase: Option<String>,
    /// The director that is watched.
    pub(crate) watched: Option<Incarnation>,
    /// The reason why no epoch can begin.
    pub(crate) problem: Option<String>,
}

/// A message from a handler to the leader's task.
#[derive(Debug)]
pub(crate) enum Event {
    /// A director reports why it exits.
    EpochEnded(EpochEnded),
    /// A request for a new epoch.
    Begin {
        /// The epoch to end. The request is ignored if this is no longer the latest.
        superseded: Epoch,
        reason: String,
        author: Option<String>,
    },
}

/// The directors whose epochs this process has seen end. It outlasts a term of leadership.
#[derive(Default)]
pub(crate) struct PastDirectors {
    /// Directors that are never appointed again.
    spent: BTreeSet<Incarnation>,
    /// The last appointment that ended. If it was voided, the replicated state no longer names it.
    last_ended: Option<Appointed>,
    silences: Silences,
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
        let author = Author::current().name();
        if self.events.try_send(Event::Begin { superseded, reason, author }).is_err() {
            return Err(Failure::new(ErrorCode::Overloaded, "too many requests at once"));
        }
        Ok(Begun { superseded })
    }

    /// Requests a new epoch in place of `superseded`, and waits for space in the queue if it is full.
    pub(crate) async fn supersede(&self, superseded: Epoch, reason: String) {
        let author = Author::current().name();

        // Sending fails only if the leader's task has ended, which leaves no epoch to end.
        drop(self.events.send(Event::Begin { superseded, reason, author }).await);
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
            ended_by_plan: None,
            requester: None,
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
        self.env.meters.show_backoff(Duration::ZERO);
        self.view.send_replace(EpochView::default());
    }
}

/// The appointer's state during one term of leadership.
struct Term<'a> {
    env: &'a Env,
    registry: &'a Registry,
    view: &'a watch::Sender<EpochView>,
    group: &'a Group,
    past: &'a mut PastDirectors,
    /// The reason why the last epoch ended.
    cause: Option<String>,
    /// The reason why the last ready epoch ended.
    outage: Option<String>,
    /// The services that the last director blamed for its exit.
    suspects: Vec<ServiceRef>,
    /// The last director's list of slow and half-connected nodes, held for the next one.
    faulty_nodes: Vec<FaultyNode>,
    /// True until the term's first appointment, which has no backoff.
    is_first: bool,
    /// True if the next epoch was requested, and therefore skips the backoff.
    is_requested: bool,
    /// The last epoch that its director has ended by choice.
    ended_by_plan: Option<Epoch>,
    /// The caller whose request has ended an epoch, with the epoch that is to replace it.
    requester: Option<(Epoch, String)>,
    /// The epochs that a request has ended. They do not count as failures.
    ended_on_request: BTreeSet<Epoch>,
    /// The highest epoch that a director has met and this group does not know, such as one of a lost group.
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

    /// Commits the bootstrap's results, which must precede any appointment.
    async fn prepare(&self, adopt: Option<&Command>) -> Result<(), Failure> {
        // The first leader of a new group writes the founding to Raft.
        let state = self.group.read().await?;
        if state.group.is_none() {
            let founding = self.group.founding.as_deref().ok_or_else(|| {
                Failure::new(ErrorCode::NotReady, "the group's founding is not here")
            })?;
            let cluster = self.env.cluster.cluster_id;
            let found = Command::Found { cluster, founding: founding.clone() };
            self.group.write(found).await?;
        }

        // Invariant 11: Raft was rolled back, and a worker has a newer configuration.
        if let Some(adopt) = adopt {
            self.env.context.runtime().mark("coordinator.adopted_stored_config");
            self.group.write(adopt.clone()).await?;
        }
        Ok(())
    }

    /// Watches the appointed director until its epoch ends, or appoints one if there is none.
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

    /// Retires a director, and keeps the cause and the suspects for its successor.
    fn end_epoch(&mut self, appointed: &Appointed, cause: String, suspects: Vec<ServiceRef>) {
        let is_restart = cause == restart::CAUSE;
        if is_restart || self.ended_by_plan == Some(appointed.epoch) {
            tracing::info!(epoch = %appointed.epoch, director = %appointed.service, cause, "the epoch is over");
        } else {
            tracing::warn!(epoch = %appointed.epoch, director = %appointed.service, cause, "the epoch is over");
        }

        let was_ready = self.group.state().ready_epoch == appointed.epoch;
        self.env.meters.count_end(was_ready);
        // A leader may appoint one more director while the cluster is stopping, which is no failure to report later.
        if was_ready || is_restart {
            self.outage = Some(cause.clone());
        } else if self.outage.is_none() {
            // The outage began before this term, so only the appointment knows its cause.
            let first = appointed.cause.split_once(OUTAGE).and_then(|(_, it)| it.strip_suffix(')'));
            self.outage = Some(first.unwrap_or(&appointed.cause).to_owned());
        }

        self.past.spent.insert(appointed.pid.incarnation);
        self.cause = Some(cause);
        self.past.last_ended = Some(appointed.clone());
        self.suspects = suspects;
        self.view.send_replace(EpochView::default());
    }

    /// Checks that the appointed director is alive, and sends it the appointment unless it has it. Returns the span of
    /// the recovery if this call began one.
    ///
    /// # Errors
    /// The cause for which the epoch must end.
    async fn contact_director(
        &self,
        state: &ClusterState,
        appointed: &Appointed,
    ) -> Result<Option<Span>, String> {
        debug_assert_eq!(
            appointed.epoch, state.epoch,
            "invariant 1: a director hears only of the epoch that Raft has committed"
        );

        // An earlier leader may have sent the appointment already.
        let peers = self.env.context.peers();
        let target = Target::from(&appointed.pid);
        let who = &appointed.service;
        let status = match peers.call(&target, &STATUS, &Nothing {}, None, ASK_LIMIT).await {
            Ok(status) => status,
            Err(_) if self.is_first && restart::is_restart(self.env, self.registry).await => {
                return Err(restart::CAUSE.to_owned());
            }
            Err(error) => return Err(format!("{who} is gone: {error}")),
        };
        self.registry.note_director();
        if status.epoch == appointed.epoch {
            self.env.context.runtime().mark("coordinator.adopted_living_director");
            return Ok(None);
        }
        if status.epoch != Epoch::ZERO {
            // This group did not know that the director was in use. Nothing has failed, so the cause stays the same.
            tracing::info!(director = %who, epoch = %status.epoch, "the appointed director is not a standby");
            return Err(appointed.cause.clone());
        }

        // The director is still a standby.
        let span = recovery_span(&self.env.context.service().to_string(), appointed.epoch.0);
        let age = self.group.since.elapsed().as_millis();
        let appointment = Appointment {
            epoch: appointed.epoch,
            director: appointed.pid.incarnation,
            cause: appointed.cause.clone(),
            suspects: self.suspects.clone(),
            faulty_nodes: self.faulty_nodes.clone(),
            group_age_ms: u64::try_from(age).unwrap_or(u64::MAX),
            leader: Some(self.env.context.pid().address.clone()),
            planned: self.ended_by_plan.is_some_and(|ended| ended.0 + 1 == appointed.epoch.0),
            author: self
                .requester
                .clone()
                .filter(|(epoch, _)| *epoch == appointed.epoch)
                .map(|(_, name)| name),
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

    /// Watches the director until its epoch ends.
    async fn watch_director(
        &mut self,
        appointed: &Appointed,
        mut span: Option<Span>,
        events: &mut mpsc::Receiver<Event>,
    ) {
        let epoch = appointed.epoch;
        let director = appointed.pid.incarnation;

        // Read the timeout for each line of the monitor stream, so that a changed parameter applies at once.
        let (known, silences) = (self.group.states.clone(), self.past.silences);
        let failure_timeout = || {
            let state = known.borrow();
            let recorded = state.recorded.as_ref();
            let now = recorded.map(|recorded| recorded.config.parameters.failure_timeout_ms);
            let configured = now.unwrap_or_else(|| Parameters::default().failure_timeout_ms);
            silences.timeout(Duration::from_millis(configured), Instant::now())
        };

        // Follow the director's phase.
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

        // The epoch ends if the appointment is voided, the director exits or falls silent, or a new epoch is requested.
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
                // Enter the span once more, because its end is the time at which it was last exited.
                span.in_scope(|| tracing::info!(%epoch, "the recovery is over"));
            }

            tokio::select! {
                biased;
                event = events.recv() => match event {
                    Some(Event::EpochEnded(EpochEnded { epoch: of, director: who, reason, suspects, faulty_nodes, later, planned }))
                        if of == epoch && who == director =>
                    {
                        self.above = self.above.max(later);
                        self.faulty_nodes = faulty_nodes;
                        self.ended_by_plan = planned.then_some(epoch);
                        break (format!("{}: {reason}", appointed.service), suspects);
                    }
                    Some(Event::Begin { superseded, reason, author }) if superseded == epoch => {
                        self.requester = author.map(|author| (Epoch(epoch.0 + 1), author));
                        self.is_requested = true;
                        self.ended_on_request.insert(epoch);
                        break (reason, Vec::new());
                    }
                    Some(Event::Begin { .. } | Event::EpochEnded(_)) => {}
                    None => return,
                },
                end = &mut watching => {
                    if matches!(end, MonitorEnd::Silent { .. }) {
                        self.past.silences.record(Instant::now());
                    }
                    break (describe(&appointed.service, end), Vec::new());
                }
                changed = states.changed() => if changed.is_err() { return },
            }
        };

        if let Some(span) = &span {
            record_error(span, &cause);
            span.in_scope(|| tracing::info!(%epoch, "the recovery has failed"));
        }
        self.end_epoch(appointed, cause, suspects);
    }

    /// Appoints the next director, once a standby is running and the backoff has passed.
    async fn appoint(
        &mut self,
        state: &ClusterState,
        events: &mut mpsc::Receiver<Event>,
    ) -> Result<(), Failure> {
        let env = self.env;

        // Back off while epochs keep failing.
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

        // Wait for a candidate and for the end of the backoff. A request for a new epoch ends the backoff.
        let due = Instant::now() + delay;
        let candidate = loop {
            let next_report = self.registry.changed();
            // Use the current state: an operator may have returned a node to service meanwhile.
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

            // Reports expire without a notification, so the wait has a timeout.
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

        // Invariant 1: only commit the appointment here. The next step reads it back and sends it to the director.
        assert!(
            !self.past.spent.contains(&candidate.pid.incarnation),
            "invariant 1: a director serves only one epoch"
        );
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
            env.meters.count_appointment(self.ended_by_plan == Some(state.epoch));

            // Dismiss earlier directors now, so that they are standbys again before one is needed.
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
            Some(first) if is_failure && *first != cause && !cause.contains(OUTAGE) => {
                format!("{cause}{OUTAGE}{first})")
            }
            _ => cause,
        }
    }

    /// Tells spent directors to exit, so that standbys replace them. Such a director may still be running because it was
    /// frozen or unreachable, or because no later epoch has begun. The future returns true if any of them responds.
    fn dismiss(&self, state: &ClusterState) -> impl Future<Output = bool> + Send + use<> {
        // The director that the state names here is spent, perhaps since this coordinator last led.
        let last = state.appointed.as_ref().or(self.past.last_ended.as_ref()).map(|last| &last.pid);
        let reports = self.registry.reports();
        let known = reports.directors(Instant::now()).map(|(_, _, pid)| pid);
        let spent = known.filter(|pid| self.past.spent.contains(&pid.incarnation));
        let pids: BTreeMap<Incarnation, Pid> =
            last.into_iter().chain(spent).map(|pid| (pid.incarnation, pid.clone())).collect();

        let reason = self.cause.clone().or_else(|| state.voided.clone());
        let reason = reason.unwrap_or_else(|| first_cause(state));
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

    /// Chooses the standby to appoint, or returns the reason why there is none.
    fn next_candidate(&self, state: &ClusterState) -> Result<Candidate, String> {
        let env = self.env;
        let now = Instant::now();
        let reports = self.registry.reports();

        // Invariant 11: every initial node stores the cluster's id before the first epoch, and so vetoes another cold
        // start.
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
        let is_stopping =
            |node: &NodeId| reports.nodes(now).any(|it| it.stopping && it.node == *node);
        let node_state = |node: &NodeId| {
            let state =
                recorded.map(|recorded| recorded.config.node_state(node)).unwrap_or_default();
            // Like a draining node, an excluded or stopping one is the last choice.
            if is_excluded(node) || is_stopping(node) {
                state.max(NodeState::Draining)
            } else {
                state
            }
        };
        reports
            .candidate(now, &spent, &env.context.service().node, node_state)
            .ok_or_else(|| "no standby director is running; start one".to_owned())
    }
}

/// Returns the cause of an epoch whose predecessor did not end during this term.
fn first_cause(state: &ClusterState) -> String {
    match (&state.appointed, &state.recorded) {
        (Some(appointed), _) => format!("{} is gone", appointed.service),
        (None, None) if state.source != "manifests" => "cold start".to_owned(),
        // Without a reason, only `Command::Adopt` removes the appointment of a group that has been ready.
        (None, _) if state.ready_epoch > Epoch::ZERO => {
            "the coordinators' state was out of date, and they adopted the stored configuration"
                .to_owned()
        }
        (None, _) => format!(
            "the coordinators' group was lost, and was founded again from {}{}",
            state.source,
            if state.loss_floor.is_some() { "; commits may have been lost" } else { "" }
        ),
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
