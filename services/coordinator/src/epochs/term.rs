//! The leader's loop during one term: it watches the appointed director, ends its epoch, and appoints the next.

use std::collections::BTreeSet;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::coordinator::Appointed;
use plinth_api::diagnosis::Blocker;
use plinth_service::Failure;
use plinth_types::{Incarnation, NodeId};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::backoff::{self, Backoff};
use super::context::TermContext;
use super::director::AppointedDirector;
use super::ending::{Ending, EndingKind, Event, ExitReport};
use super::past::PastDirectors;
use super::succession::Succession;
use super::view::SharedView;
use super::{candidates, restart};
use crate::config::{LEADER_POLL, TRANSFER_TIMEOUT};
use crate::registry::Candidate;
use crate::state::{Applied, ClusterState, Command};

/// How long an appointment waits for the last director's node to start a standby, if the last epoch still commits.
const HOME_WAIT: Duration = Duration::from_millis(500);

/// The appointer's state during one term of leadership.
pub(super) struct Term<'a> {
    ctx: TermContext<'a>,
    view: &'a SharedView,
    exit_report: &'a ExitReport,
    past: &'a mut PastDirectors,
    succession: Succession,
    backoff: Backoff,
    /// True until the term's first appointment, which has no backoff.
    is_first: bool,
}

impl<'a> Term<'a> {
    pub(super) fn new(
        ctx: TermContext<'a>,
        view: &'a SharedView,
        exit_report: &'a ExitReport,
        past: &'a mut PastDirectors,
    ) -> Term<'a> {
        let (succession, backoff) = (Succession::default(), Backoff::default());
        Term { ctx, view, exit_report, past, succession, backoff, is_first: true }
    }

    /// Appoints and watches directors, after committing `adopt` if there is one. Never returns.
    pub(super) async fn run(mut self, adopt: Option<&Command>, events: &mut mpsc::Receiver<Event>) {
        while let Err(failure) = self.prepare(adopt).await {
            self.pause_after(&failure).await;
        }
        if let Some(appointed) = &self.ctx.group.state().appointed {
            self.past.reconsider(appointed);
        }

        loop {
            if let Err(failure) = self.step(events).await {
                self.pause_after(&failure).await;
            }
        }
    }

    async fn pause_after(&self, failure: &Failure) {
        self.view.show_problem(Some(Blocker::new(&failure.0.detail)));
        sleep(LEADER_POLL).await;
    }

    /// Commits the bootstrap's results, which must precede any appointment.
    async fn prepare(&self, adopt: Option<&Command>) -> Result<(), Failure> {
        // The first leader of a new group writes the founding to Raft.
        let state = self.ctx.group.read().await?;
        if state.group.is_none() {
            let founding = self.ctx.group.founding.as_deref().ok_or_else(|| {
                Failure::new(ErrorCode::NotReady, "the group's founding is not here")
            })?;
            let cluster = self.ctx.env.cluster.cluster_id;
            let found = Command::Found { cluster, founding: founding.clone() };
            self.ctx.group.write(found).await?;
        }

        // Invariant 11: Raft was rolled back, and a worker has a newer configuration.
        if let Some(adopt) = adopt {
            self.ctx.env.context.runtime().mark("coordinator.adopted_stored_config");
            self.ctx.group.write(adopt.clone()).await?;
        }
        Ok(())
    }

    /// Watches the appointed director until its epoch ends, or appoints one if there is none.
    async fn step(&mut self, events: &mut mpsc::Receiver<Event>) -> Result<(), Failure> {
        let state = self.ctx.group.read().await?;
        let serving = state.appointed.as_ref();
        let Some(appointed) = serving.filter(|it| !self.past.spent().contains(&it.pid.incarnation))
        else {
            return self.appoint(&state, events).await;
        };

        // A director that has reported its exit to this coordinator before the election need not be asked.
        let excluded = self.ctx.faults.excluded();
        let director = AppointedDirector::new(self.ctx, self.exit_report, appointed);
        let ending = match director.reported_ending() {
            Some(ending) => Some(ending),
            None => match director.contact(&state, &self.succession, self.is_first).await {
                Ok(span) => director.watch(span, &self.succession, self.view, events).await,
                Err(ending) => director.reported_ending().or(Some(ending)),
            },
        };
        let Some(ending) = ending else { return Ok(()) };

        self.end_epoch(appointed, &ending);
        if let EndingKind::Lost(loss) = ending.kind {
            director.blame(loss).await;
        }
        // A deliberate fault: no epoch learns from the last one.
        if self.ctx.env.context.runtime().fault("coordinator.forgets_faults") {
            self.ctx.faults.clear();
        }
        let has_new_exclusion = self.ctx.faults.excluded().iter().any(|it| !excluded.contains(it));
        self.backoff.record_exclusion(has_new_exclusion);

        // Only a report lets another coordinator continue from here.
        let report = self.exit_report.of(appointed);
        if report.is_some_and(|it| !it.planned) && !self.succession.is_requested() {
            self.leave_if_excluded().await;
        }
        Ok(())
    }

    /// Transfers the leadership before a recovery, if this node is excluded. A recovery writes to Raft three times, so a leader
    /// with a slow disk would delay it, and one that loses large packets would stop it. A transfer takes a few round trips.
    async fn leave_if_excluded(&self) {
        let state = self.ctx.group.state();
        let mut unfit: BTreeSet<NodeId> = self.ctx.faults.excluded().into_iter().collect();
        let members = self.ctx.group.members().len();
        let silent = self.ctx.silent_nodes();

        // The successor gains nothing if it needs this coordinator for its majority.
        let has_majority_without_this = 2 * members.saturating_sub(silent.len() + 1) > members;
        let recorded = state.recorded.as_ref();
        let is_settled = recorded.is_some_and(|it| it.config.next_coordinators.is_empty());
        if !(unfit.contains(&self.ctx.env.context.service().node)
            && has_majority_without_this
            && is_settled)
        {
            return;
        }

        unfit.extend(silent);
        if self.ctx.group.ask_successor(&unfit, 0).await {
            self.ctx.env.context.runtime().mark("coordinator.left_excluded_node");

            // The successor's election fails if this node's vote does not reach it. This one must not win the next.
            if !self.ctx.env.context.runtime().fault("coordinator.excluded_leader_stands_again") {
                self.ctx.group.contact.abstain();
            }

            // The end of the term cancels this wait.
            sleep(TRANSFER_TIMEOUT).await;
        }
    }

    /// Retires a director, and passes the circumstances of its end on to its successor.
    fn end_epoch(&mut self, appointed: &Appointed, ending: &Ending) {
        match &ending.kind {
            // The table ignores reports of ended epochs, so this must come before the end is recorded there.
            EndingKind::Reported(report) => {
                self.ctx.faults.replace(report.epoch, &report.faulty_nodes);
            }
            EndingKind::Requested { .. } => self.backoff.record_request(appointed.epoch),
            EndingKind::Voided
            | EndingKind::Lost(_)
            | EndingKind::Excluded
            | EndingKind::Blameless => {}
        }
        self.ctx.faults.end_epoch(appointed.epoch);

        let state = self.ctx.group.state();
        let was_ready = state.ready_epoch == appointed.epoch;
        self.succession.record_end(appointed, ending, &state);
        self.past.retire(appointed);

        let cause = ending.cause.as_str();
        if cause == restart::CAUSE || self.succession.has_ended_by_plan(appointed.epoch) {
            tracing::info!(epoch = %appointed.epoch, director = %appointed.service, cause, "the epoch is over");
        } else {
            tracing::warn!(epoch = %appointed.epoch, director = %appointed.service, cause, "the epoch is over");
        }
        self.ctx.env.meters.count_end(was_ready);
        self.view.show_end(ending.blame(&appointed.service.node), was_ready);
    }

    /// Waits until a standby is running and the backoff has passed. Returns `None` if this coordinator is stopping.
    async fn await_candidate(
        &mut self,
        state: &ClusterState,
        events: &mut mpsc::Receiver<Event>,
    ) -> Option<Candidate> {
        let env = self.ctx.env;
        let (failed, delay) = self.next_delay(state);
        let (began, foremen) = (Instant::now(), self.foremen());

        // An epoch that was ended by choice commits until the next one locks its logs, so a short wait pauses nobody.
        let is_by_choice =
            self.succession.is_requested() || self.succession.has_ended_by_plan(state.epoch);
        let awaits_home = is_by_choice && state.ready_epoch == state.epoch;
        if awaits_home && self.succession.is_requested() {
            drop(env.context.scope().spawn("dismissing", self.dismiss(state)));
        }

        loop {
            let next_report = self.ctx.registry.changed();
            // The backoff ends with a request for a new epoch, and when a node returns: its absence may have been the cause.
            let is_backing_off =
                !self.succession.is_requested() && self.foremen().is_subset(&foremen);
            let backoff = delay.saturating_sub(began.elapsed());
            let home_wait = HOME_WAIT.saturating_sub(began.elapsed());

            // Use the current state: an operator may have returned a node to service meanwhile.
            let current = self.ctx.group.state();
            let wait = match candidates::choose(self.ctx, self.past, &current) {
                Ok(_) if is_backing_off && !backoff.is_zero() => {
                    let cause =
                        self.succession.observed_cause().unwrap_or("its director has ended");
                    let problem = self.view.get().failing(format!(
                        "{failed} epochs in a row have failed: the next one begins in {} ms. The last one ended: {cause}",
                        delay.as_millis()
                    ));
                    self.view.show_problem(Some(problem));
                    backoff
                }
                Ok(candidate) => {
                    let is_early = awaits_home && !home_wait.is_zero();
                    if !(is_early && candidates::is_home_better(self.ctx, &current, &candidate)) {
                        return Some(candidate);
                    }
                    home_wait
                }
                Err(problem) => {
                    self.view.show_problem(Some(problem));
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
                    if superseded == state.epoch {
                        self.succession.record_request();
                    }
                }
                _ = timeout(wait, next_report) => {}
            }
        }
    }

    /// Returns the number of epochs that have failed in a row, and the resulting delay of the next appointment.
    fn next_delay(&mut self, state: &ClusterState) -> (u64, Duration) {
        let failed = self.backoff.failed_epochs(state);
        let delay = if self.is_first || self.backoff.is_waived() {
            Duration::ZERO
        } else {
            backoff::delay(failed, self.ctx.env.context.runtime().random_u64())
        };

        if !delay.is_zero() {
            let delay_ms = delay.as_millis();
            tracing::warn!(failed, delay_ms, "epochs keep failing: the next appointment waits");
        }
        self.ctx.env.meters.show_backoff(delay);
        (failed, delay)
    }

    /// Returns the foremen that report.
    fn foremen(&self) -> BTreeSet<Incarnation> {
        self.ctx.registry.reports().nodes(Instant::now()).map(|it| it.foreman.incarnation).collect()
    }

    /// Appoints the next director.
    async fn appoint(
        &mut self,
        state: &ClusterState,
        events: &mut mpsc::Receiver<Event>,
    ) -> Result<(), Failure> {
        let env = self.ctx.env;
        let Some(candidate) = self.await_candidate(state, events).await else { return Ok(()) };
        self.view.show_problem(None);

        // Invariant 1: only commit the appointment here. The next step reads it back and sends it to the director.
        assert!(
            !self.past.spent().contains(&candidate.pid.incarnation),
            "invariant 1: a director serves only one epoch"
        );
        let command = Command::Appoint {
            service: candidate.service.clone(),
            pid: candidate.pid.clone(),
            cause: self.succession.next_cause(state),
            outage: self.succession.earlier_cause(state).cloned(),
            above: self.succession.above(state),
        };
        if let Applied::Appointed(appointed) = self.ctx.group.write(command).await? {
            assert!(appointed.epoch > state.epoch, "an appointment is always a fresh epoch");
            tracing::info!(epoch = %appointed.epoch, director = %appointed.service, cause = appointed.cause, "appointed");
            self.is_first = false;
            self.succession.record_appointment();
            env.meters.count_appointment(self.succession.has_ended_by_plan(state.epoch));

            // Dismiss earlier directors now, so that they are standbys again before one is needed.
            drop(env.context.scope().spawn("dismissing", self.dismiss(state)));
        }
        env.meters.show_backoff(Duration::ZERO);
        Ok(())
    }

    /// Dismisses the spent directors. The future returns true if any of them responds.
    fn dismiss(&self, state: &ClusterState) -> impl Future<Output = bool> + Send + use<> {
        self.past.dismiss(self.ctx, state, self.succession.last_cause(state))
    }
}
