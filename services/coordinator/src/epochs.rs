//! Keeps a director running: the leader watches the director of the latest epoch, and appoints another when that epoch ends.
//!
//! A new leader adopts a director that is alive. Each appointment has a new epoch, which is durable in Raft before the
//! director hears of it (invariant 1). A director that has exited or was presumed dead is never appointed again.
//!
//! The nodes' faults ([`faults`]) decide where the next director runs ([`preference`]), and are passed on to it.

mod backoff;
mod faults;
mod preference;
mod restart;
mod silences;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::common::INFO;
use plinth_api::coordinator::{Appointed, Begun, EpochEnded};
use plinth_api::director::{APPOINT, Appointment, DISMISS, Dismissal, STATUS, Status};
use plinth_api::foreman::NodeReport;
use plinth_api::node_faults::is_gone;
use plinth_api::{ErrorCode, Nothing, Target};
use plinth_service::{Author, Failure, MonitorEnd};
use plinth_telemetry::{record_error, recovery_span, traceparent};
use plinth_types::{Epoch, Incarnation, NodeId, Pid, ServiceRef, Version};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::Span;

use self::faults::FaultTable;
use self::preference::{Preference, Rank};
use self::silences::Silences;
use crate::config::{ASK_LIMIT, LEADER_POLL, TRANSFER_TIMEOUT};
use crate::consensus::Group;
use crate::env::Env;
use crate::registry::{Candidate, Registry};
use crate::state::{Applied, ClusterState, Command};

/// The cause of an epoch's end if its appointment was voided without a reason.
const VOID_CAUSE: &str = "the appointment is void";
/// Separates the cause of a failed recovery from that of the outage.
const OUTAGE: &str = " (the outage began with: ";
/// How long the foreman of a dead director has to respond or refuse. Either takes only a round trip or two.
const FOREMAN_LIMIT: Duration = Duration::from_millis(250);
/// How long an appointment waits for the last director's node to start a standby, if the last epoch still commits.
const HOME_WAIT: Duration = Duration::from_millis(500);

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
    /// A request for a new epoch.
    Begin {
        /// The epoch to end. The request is ignored if this is no longer the latest.
        superseded: Epoch,
        reason: String,
        author: Option<String>,
    },
}

/// How an epoch has ended.
struct Ending {
    cause: String,
    /// The services that the director has blamed.
    suspects: Vec<ServiceRef>,
    /// Set if the director was lost without a report. Its node may then be at fault.
    loss: Option<Loss>,
}

#[derive(Clone, Copy)]
enum Loss {
    Gone,
    Silent,
}

impl Ending {
    fn new(cause: String, loss: Option<Loss>) -> Ending {
        Ending { cause, suspects: Vec::new(), loss }
    }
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

/// Owns the appointment of directors, the nodes' faults, and the requests that end an epoch.
pub(crate) struct Appointer {
    env: Arc<Env>,
    registry: Arc<Registry>,
    view: watch::Sender<EpochView>,
    events: mpsc::Sender<Event>,
    faults: FaultTable,
    /// The appointed director's report of its exit. A follower keeps it too, since it may be about to be elected.
    exit_report: watch::Sender<Option<EpochEnded>>,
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
            faults: FaultTable::new(),
            exit_report: watch::Sender::new(None),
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

    pub(crate) const fn faults(&self) -> &FaultTable {
        &self.faults
    }

    /// Keeps a director's report of why it exits, if that director is the appointed one.
    pub(crate) fn report_exit(&self, state: &ClusterState, report: &EpochEnded) {
        if state.appointed.as_ref().is_some_and(|appointed| is_report_of(report, appointed)) {
            self.exit_report.send_replace(Some(report.clone()));
        }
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
            faults: &self.faults,
            exit_report: &self.exit_report,
            group,
            past,
            cause: None,
            outage: None,
            suspects: Vec::new(),
            has_new_exclusion: false,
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

    /// Clears the view and the verdicts, since a follower watches no director.
    pub(crate) fn step_down(&self) {
        self.faults.reset();
        self.env.meters.show_backoff(Duration::ZERO);
        self.view.send_replace(EpochView::default());
    }
}

/// The appointer's state during one term of leadership.
struct Term<'a> {
    env: &'a Env,
    registry: &'a Registry,
    view: &'a watch::Sender<EpochView>,
    faults: &'a FaultTable,
    exit_report: &'a watch::Sender<Option<EpochEnded>>,
    group: &'a Group,
    past: &'a mut PastDirectors,
    /// The reason why the last epoch ended.
    cause: Option<String>,
    /// The reason why the last ready epoch ended.
    outage: Option<String>,
    /// The services that the last director blamed for its exit.
    suspects: Vec<ServiceRef>,
    /// True if the last epoch's end has excluded another node. The next epoch then avoids the likely cause, and has no backoff.
    has_new_exclusion: bool,
    /// True until the term's first appointment, which has no backoff.
    is_first: bool,
    /// True if the next epoch was requested, and therefore skips the backoff.
    is_requested: bool,
    /// The last epoch that its director has ended by choice.
    ended_by_plan: Option<Epoch>,
    /// The last epoch that a request has ended, with the caller. Every attempt has that author until a later epoch is ready.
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
        let serving = state.appointed.as_ref();
        let Some(appointed) = serving.filter(|it| !self.past.spent.contains(&it.pid.incarnation))
        else {
            return self.appoint(&state, events).await;
        };

        // A director that has reported its exit to this coordinator before the election need not be asked.
        let excluded = self.faults.excluded();
        let ending = match self.reported_ending(appointed) {
            Some(ending) => Some(ending),
            None => match self.contact_director(&state, appointed).await {
                Ok(span) => self.watch_director(appointed, span, events).await,
                Err(ending) => self.reported_ending(appointed).or(Some(ending)),
            },
        };
        let Some(Ending { cause, suspects, loss }) = ending else { return Ok(()) };

        self.end_epoch(appointed, cause, suspects);
        if let Some(loss) = loss {
            self.blame(appointed, loss).await;
        }
        // A deliberate fault: no epoch learns from the last one.
        if self.env.context.runtime().fault("coordinator.forgets_faults") {
            self.faults.clear();
        }
        self.has_new_exclusion = self.faults.excluded().iter().any(|it| !excluded.contains(it));

        // Only a report lets another coordinator continue from here.
        let report = self.exit_report.borrow().clone();
        if report.is_some_and(|it| is_report_of(&it, appointed) && !it.planned)
            && !self.is_requested
        {
            self.leave_if_excluded().await;
        }
        Ok(())
    }

    /// Transfers the leadership before a recovery, if this node is excluded. A recovery writes to Raft three times, so a leader
    /// with a slow disk would delay it, and one that loses large packets would stop it. A transfer takes a few round trips.
    async fn leave_if_excluded(&self) {
        let state = self.group.state();
        let mut unfit: BTreeSet<NodeId> = self.faults.excluded().into_iter().collect();
        let members = self.group.members().len();
        let silent = self.silent_nodes();

        // The successor gains nothing if it needs this coordinator for its majority.
        let has_majority_without_this = 2 * members.saturating_sub(silent.len() + 1) > members;
        let recorded = state.recorded.as_ref();
        let is_settled = recorded.is_some_and(|it| it.config.next_coordinators.is_empty());
        if !(unfit.contains(&self.env.context.service().node)
            && has_majority_without_this
            && is_settled)
        {
            return;
        }

        unfit.extend(silent);
        if self.group.ask_successor(&unfit, 0).await {
            self.env.context.runtime().mark("coordinator.left_excluded_node");
            // The end of the term cancels this wait.
            sleep(TRANSFER_TIMEOUT).await;
        }
    }

    /// Returns the ending that the appointed director has reported, if it has, and takes over the rest of its report.
    fn reported_ending(&mut self, appointed: &Appointed) -> Option<Ending> {
        let report = self.exit_report.borrow().clone().filter(|it| is_report_of(it, appointed))?;
        self.above = self.above.max(report.later);
        self.ended_by_plan = report.planned.then_some(report.epoch);
        self.faults.replace(report.epoch, &report.faulty_nodes);

        let cause = format!("{}: {}", appointed.service, report.reason);
        Some(Ending { cause, suspects: report.suspects, loss: None })
    }

    /// Records the fault of a lost director's node, unless only that process has failed.
    async fn blame(&self, appointed: &Appointed, loss: Loss) {
        let (director, node) = (&appointed.service, &appointed.service.node);
        match loss {
            Loss::Silent => {
                let responding = self.group.responding(self.failure_timeout() / 2);
                if responding.iter().any(|coordinator| coordinator.node == *node) {
                    self.faults.warn(node, format!("{director} did not respond"));
                } else {
                    self.faults.exclude(node, "it fell silent".to_owned());
                }
            }
            Loss::Gone => {
                let report = self.registry.nodes().into_iter().find(|it| it.node == *node);
                let Some(report) = report.filter(|it| !it.stopping) else { return };

                // A machine that is up refuses connections to a dead process at once, however busy its foreman is.
                let mut foreman = std::pin::pin!(self.is_running(&report.foreman));
                let is_down = tokio::select! {
                    biased;
                    foreman = &mut foreman => foreman != Some(true),
                    Some(_) = self.is_running(&appointed.pid) => foreman.await == Some(false),
                };
                if is_down {
                    self.faults.exclude(node, "it went down".to_owned());
                }
            }
        }
    }

    /// Returns whether a process exists, or `None` if its machine is silent.
    async fn is_running(&self, process: &Pid) -> Option<bool> {
        let (peers, target) = (self.env.context.peers(), Target::from(process));
        let call = async { peers.call(&target, &INFO, &Nothing {}, None, ASK_LIMIT).await };
        let result = timeout(FOREMAN_LIMIT, call).await.ok()?;
        Some(!result.is_err_and(|error| is_gone(&error)))
    }

    fn failure_timeout(&self) -> Duration {
        failure_timeout(self.env, &self.group.state())
    }

    /// Returns the nodes whose coordinator has not responded to this one within the failure timeout.
    fn silent_nodes(&self) -> Vec<NodeId> {
        let responding = self.group.responding(self.failure_timeout());
        let members = self.group.members().into_iter().map(|member| member.service);
        members.filter(|it| !responding.contains(it)).map(|it| it.node).collect()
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

        self.faults.end_epoch(appointed.epoch);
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
    /// The epoch must end.
    async fn contact_director(
        &self,
        state: &ClusterState,
        appointed: &Appointed,
    ) -> Result<Option<Span>, Ending> {
        debug_assert_eq!(
            appointed.epoch, state.epoch,
            "invariant 1: a director hears only of the epoch that Raft has committed"
        );

        // An earlier leader may have sent the appointment already.
        let peers = self.env.context.peers();
        let target = Target::from(&appointed.pid);
        let who = &appointed.service;
        let status = self.director_status(appointed).await?;
        self.registry.note_director();
        if status.epoch == appointed.epoch {
            self.env.context.runtime().mark("coordinator.adopted_living_director");
            return Ok(None);
        }
        if status.epoch != Epoch::ZERO {
            // This group did not know that the director was in use. Nothing has failed, so the cause stays the same.
            tracing::info!(director = %who, epoch = %status.epoch, "the appointed director is not a standby");
            return Err(Ending::new(appointed.cause.clone(), None));
        }

        // The director is still a standby.
        let span = recovery_span(&self.env.context.service().to_string(), appointed.epoch.0);
        let age = self.group.since.elapsed().as_millis();
        let appointment = Appointment {
            epoch: appointed.epoch,
            director: appointed.pid.incarnation,
            cause: appointed.cause.clone(),
            suspects: self.suspects.clone(),
            faulty_nodes: self.faults.hand_over(),
            expired_reports: self.expired_reports(state),
            group_age_ms: u64::try_from(age).unwrap_or(u64::MAX),
            leader: Some(self.env.context.pid().address.clone()),
            planned: self.ended_by_plan.is_some_and(|ended| ended.0 + 1 == appointed.epoch.0),
            author: self
                .requester
                .clone()
                .filter(|(ended, _)| state.ready_epoch <= *ended)
                .map(|(_, name)| name),
            traceparent: traceparent(&span),
        };
        match peers.call(&target, &APPOINT, &appointment, Some(state.epoch), ASK_LIMIT).await {
            Ok(_) => Ok(Some(span)),
            Err(error) => {
                record_error(&span, &error);
                let cause = format!("{who} did not accept the appointment: {error}");
                Err(Ending::new(cause, Some(Loss::Gone)))
            }
        }
    }

    /// Asks the appointed director for its status.
    ///
    /// # Errors
    /// It does not respond, so the epoch must end.
    async fn director_status(&self, appointed: &Appointed) -> Result<Status, Ending> {
        let (peers, target) = (self.env.context.peers(), Target::from(&appointed.pid));
        let who = &appointed.service;

        // The full limit allows for a new connection over a slow network. A node that is silent in Raft too does not get it.
        let silent = async {
            sleep(self.failure_timeout()).await;
            if !self.silent_nodes().contains(&who.node) {
                std::future::pending::<()>().await;
            }
        };
        let call = async { peers.call(&target, &STATUS, &Nothing {}, None, ASK_LIMIT).await };
        let ending = tokio::select! {
            biased;
            status = call => match status {
                Ok(status) => return Ok(status),
                Err(error) => {
                    let loss = if error.is_late() { Loss::Silent } else { Loss::Gone };
                    Ending::new(format!("{who} is gone: {error}"), Some(loss))
                }
            },
            () = silent => Ending::new(format!("{who} is gone: its node is silent"), Some(Loss::Silent)),
        };

        if self.is_first && restart::is_restart(self.env, self.registry).await {
            return Err(Ending::new(restart::CAUSE.to_owned(), None));
        }
        Err(ending)
    }

    /// Returns the last reports of the nodes that have a log or storage of the layout, and no longer report.
    fn expired_reports(&self, state: &ClusterState) -> Vec<NodeReport> {
        let Some(recorded) = &state.recorded else { return Vec::new() };
        let is_needed = |report: &&NodeReport| {
            let mut stores = report.workers.iter().filter_map(|worker| worker.store);
            stores.any(|store| recorded.config.layout.names_store(store))
        };
        self.registry.reports().expired(Instant::now()).filter(is_needed).cloned().collect()
    }

    /// Watches the director until its epoch ends. Returns `None` if this coordinator is stopping.
    async fn watch_director(
        &mut self,
        appointed: &Appointed,
        mut span: Option<Span>,
        events: &mut mpsc::Receiver<Event>,
    ) -> Option<Ending> {
        let epoch = appointed.epoch;
        let director = appointed.pid.incarnation;

        // Read the timeout for each line of the monitor stream, so that a changed parameter applies at once.
        let (env, view) = (self.env, self.view);
        let (known, silences) = (self.group.states.clone(), self.past.silences);
        let silence = || silences.timeout(failure_timeout(env, &known.borrow()), Instant::now());

        // Follow the director's phase.
        self.view.send_replace(EpochView { watched: Some(director), ..EpochView::default() });
        let target = Target::from(&appointed.pid);

        let watching = plinth_service::watch(&env.context, &target, silence, |line| {
            view.send_if_modified(|view| {
                let is_new = view.phase.as_ref() != Some(&line.state);
                view.phase = Some(line.state);
                is_new
            });
        });
        let mut watching = std::pin::pin!(watching);

        // The epoch ends if the appointment is voided, the director exits or falls silent, or a new epoch is requested.
        let mut states = self.group.states.clone();
        let mut reports = self.exit_report.subscribe();
        let ending = loop {
            if let Some(ending) = self.reported_ending(appointed) {
                break ending;
            }
            let (is_ready, voided) = {
                let state = states.borrow_and_update();
                let is_void = state.appointed.as_ref() != Some(appointed);
                (state.ready_epoch == epoch, is_void.then(|| state.voided.clone()))
            };
            if let Some(why) = voided {
                // The next recovery follows from a change, which may be another caller's.
                self.requester = None;
                break Ending::new(why.unwrap_or_else(|| VOID_CAUSE.to_owned()), None);
            }
            if is_ready && let Some(span) = span.take() {
                // Enter the span once more, because its end is the time at which it was last exited.
                span.in_scope(|| tracing::info!(%epoch, "the recovery is over"));
            }

            tokio::select! {
                biased;
                Ok(()) = reports.changed() => {}
                event = events.recv() => {
                    let Event::Begin { superseded, reason, author } = event?;
                    if superseded == epoch {
                        self.requester = author.map(|author| (epoch, author));
                        self.is_requested = true;
                        self.ended_on_request.insert(epoch);
                        break Ending::new(reason, None);
                    }
                }
                end = &mut watching => {
                    if matches!(end, MonitorEnd::Silent { .. }) {
                        self.past.silences.record(Instant::now());
                    }
                    break ending_of(&appointed.service, end);
                }
                changed = states.changed() => changed.ok()?,
            }
        };

        if let Some(span) = &span {
            record_error(span, &ending.cause);
            span.in_scope(|| tracing::info!(%epoch, "the recovery has failed"));
        }
        Some(ending)
    }

    /// Waits until a standby is running and the backoff has passed. Returns `None` if this coordinator is stopping.
    async fn await_candidate(
        &mut self,
        state: &ClusterState,
        events: &mut mpsc::Receiver<Event>,
    ) -> Option<Candidate> {
        let env = self.env;
        let (failed, delay) = self.backoff(state);
        let (began, foremen) = (Instant::now(), self.foremen());

        // An epoch that was ended by choice commits until the next one locks its logs, so a short wait pauses nobody.
        let is_by_choice = self.is_requested || self.ended_by_plan == Some(state.epoch);
        let awaits_home = is_by_choice && state.ready_epoch == state.epoch;
        if awaits_home && self.is_requested {
            drop(env.context.scope().spawn("dismissing", self.dismiss(state)));
        }

        loop {
            let next_report = self.registry.changed();
            // The backoff ends with a request for a new epoch, and when a node returns: its absence may have been the cause.
            let is_backing_off = !self.is_requested && self.foremen().is_subset(&foremen);
            let backoff = delay.saturating_sub(began.elapsed());
            let home_wait = HOME_WAIT.saturating_sub(began.elapsed());

            // Use the current state: an operator may have returned a node to service meanwhile.
            let current = self.group.state();
            let wait = match self.next_candidate(&current) {
                Ok(_) if is_backing_off && !backoff.is_zero() => {
                    let cause = self.cause.as_deref().unwrap_or("its director has ended");
                    self.report_problem(Some(format!(
                        "{failed} epochs in a row have failed: the next one begins in {} ms. The last one ended: {cause}",
                        delay.as_millis()
                    )));
                    backoff
                }
                Ok(candidate) => {
                    let is_early = awaits_home && !home_wait.is_zero();
                    if !(is_early && self.is_home_better(&current, &candidate)) {
                        return Some(candidate);
                    }
                    home_wait
                }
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
                event = events.recv() => {
                    let Event::Begin { superseded, .. } = event?;
                    self.is_requested |= superseded == state.epoch;
                }
                _ = timeout(wait, next_report) => {}
            }
        }
    }

    /// Returns the number of epochs that have failed in a row, and the resulting delay of the next appointment.
    fn backoff(&mut self, state: &ClusterState) -> (u64, Duration) {
        self.ended_on_request.retain(|epoch| *epoch > state.ready_epoch);
        let ended_on_request = u64::try_from(self.ended_on_request.len()).unwrap_or(u64::MAX);
        let failed = state.failed_epochs().saturating_sub(ended_on_request);

        let delay = if self.is_first || self.has_new_exclusion {
            Duration::ZERO
        } else {
            backoff::delay(failed, self.env.context.runtime().random_u64())
        };
        if !delay.is_zero() {
            let delay_ms = delay.as_millis();
            tracing::warn!(failed, delay_ms, "epochs keep failing: the next appointment waits");
        }
        self.env.meters.show_backoff(delay);
        (failed, delay)
    }

    /// Returns the foremen that report.
    fn foremen(&self) -> BTreeSet<Incarnation> {
        self.registry.reports().nodes(Instant::now()).map(|it| it.foreman.incarnation).collect()
    }

    /// Appoints the next director.
    async fn appoint(
        &mut self,
        state: &ClusterState,
        events: &mut mpsc::Receiver<Event>,
    ) -> Result<(), Failure> {
        let env = self.env;
        let Some(candidate) = self.await_candidate(state, events).await else { return Ok(()) };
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
        let (now, preference) = (Instant::now(), self.preference(state));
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
        reports
            .candidate(now, &spent, |node| rank(&preference, state, node))
            .ok_or_else(|| "no standby director is running; start one".to_owned())
    }

    fn preference(&self, state: &ClusterState) -> Preference {
        let own = &self.env.context.service().node;
        let has_successor = self.group.members().len() > 1;
        let mut silent = self.silent_nodes();
        // A deliberate fault: every other coordinator's node seems silent.
        if self.env.context.runtime().fault("coordinator.appoints_locally") {
            silent = self.group.members().into_iter().map(|it| it.service.node).collect();
            silent.retain(|node| node != own);
        }

        let reports = self.registry.reports();
        let stopping = reports.nodes(Instant::now()).filter(|report| report.stopping);
        Preference {
            silent,
            excluded: self.faults.excluded(),
            stopping: stopping.map(|report| report.node.clone()).collect(),
            leader: has_successor.then(|| own.clone()),
            home: state.recorded.as_ref().map(|it| it.config.layout.director.node.clone()),
        }
    }

    /// Returns true if a standby on the last director's node would be preferred to `candidate`.
    fn is_home_better(&self, state: &ClusterState, candidate: &Candidate) -> bool {
        let preference = self.preference(state);
        let Some(home) = &preference.home else { return false };

        let other = rank(&preference, state, &candidate.service.node);
        let is_better = rank(&preference, state, home).is_some_and(|home| Some(home) < other);
        is_better && self.registry.reports().has_reported(Instant::now(), home)
    }
}

fn rank(preference: &Preference, state: &ClusterState, node: &NodeId) -> Option<Rank> {
    let recorded = state.recorded.as_ref();
    preference.rank(node, recorded.map(|it| it.config.node_state(node)).unwrap_or_default())
}

/// Returns `failure_timeout_ms` as recorded, or before the first epoch as the cluster file sets it.
fn failure_timeout(env: &Env, state: &ClusterState) -> Duration {
    let recorded = state.recorded.as_ref().map(|it| it.config.parameters.failure_timeout_ms);
    recorded.map_or(env.first_failure_timeout, Duration::from_millis)
}

fn is_report_of(report: &EpochEnded, appointed: &Appointed) -> bool {
    report.epoch == appointed.epoch && report.director == appointed.pid.incarnation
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

fn ending_of(service: &ServiceRef, end: MonitorEnd) -> Ending {
    match end {
        MonitorEnd::Exited { reason, .. } => {
            Ending::new(format!("{service} has exited: {reason}"), None)
        }
        MonitorEnd::Gone { detail } => {
            Ending::new(format!("{service} is gone: {detail}"), Some(Loss::Gone))
        }
        MonitorEnd::Silent { after } => {
            let cause = format!("{service} was silent for {} ms", after.as_millis());
            Ending::new(cause, Some(Loss::Silent))
        }
    }
}
