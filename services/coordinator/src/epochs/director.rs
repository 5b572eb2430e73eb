//! Calls the appointed director: delivers the appointment, watches it, and finds out whether its node has failed with it.

use std::time::Duration;

use plinth_api::common::INFO;
use plinth_api::coordinator::Appointed;
use plinth_api::director::{APPOINT, Appointment, STATUS, Status};
use plinth_api::foreman::NodeReport;
use plinth_api::node_faults::is_gone;
use plinth_api::{Nothing, Target};
use plinth_service::MonitorEnd;
use plinth_telemetry::{record_cause, record_error, step_span, traceparent};
use plinth_types::{Epoch, Pid, ServiceRef};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tracing::Span;

use super::context::TermContext;
use super::ending::{Ending, EndingKind, Event, ExitReport, Loss};
use super::reachability::until_unreachable;
use super::restart;
use super::succession::Succession;
use super::view::SharedView;
use crate::config::ASK_LIMIT;
use crate::state::ClusterState;

/// The cause of an epoch's end if its appointment was voided without a reason.
const VOID_CAUSE: &str = "the appointment is void";
/// How long the foreman of a dead director has to respond or refuse. Either takes only a round trip or two.
const FOREMAN_LIMIT: Duration = Duration::from_millis(250);
/// The first phase of a recovery, as the director's monitor stream names it.
const READING_LAYOUT: &str = "reading_layout";
/// How long that phase may last while this leader serves reads. A new leader waits as long again.
const READING_LIMIT: Duration = Duration::from_secs(3);
/// How long that phase may last in a planned recovery, where it waits up to 3.5 s for workers while commits continue.
const PLANNED_READING_LIMIT: Duration = Duration::from_secs(5);

/// The director of the latest appointment. Its methods return the epoch's ending, and the caller records it.
pub(super) struct AppointedDirector<'a> {
    ctx: TermContext<'a>,
    exit_report: &'a ExitReport,
    appointed: &'a Appointed,
}

impl<'a> AppointedDirector<'a> {
    pub(super) fn new(
        ctx: TermContext<'a>,
        exit_report: &'a ExitReport,
        appointed: &'a Appointed,
    ) -> AppointedDirector<'a> {
        AppointedDirector { ctx, exit_report, appointed }
    }

    /// Returns the ending that the director has reported, if it has.
    pub(super) fn reported_ending(&self) -> Option<Ending> {
        let report = self.exit_report.of(self.appointed)?;
        let cause = format!("{}: {}", self.appointed.service, report.reason);
        Some(Ending { cause, kind: EndingKind::Reported(Box::new(report)) })
    }

    /// Checks that the appointed director is alive, and sends it the appointment unless it has it. Returns the span of
    /// the recovery if this call began one.
    ///
    /// # Errors
    /// The epoch must end.
    pub(super) async fn contact(
        &self,
        state: &ClusterState,
        succession: &Succession,
        may_be_restart: bool,
    ) -> Result<Option<Span>, Ending> {
        let appointed = self.appointed;
        debug_assert_eq!(
            appointed.epoch, state.epoch,
            "invariant 1: a director hears only of the epoch that Raft has committed"
        );

        // An earlier leader may have sent the appointment already.
        let peers = self.ctx.env.context.peers();
        let target = Target::from(&appointed.pid);
        let who = &appointed.service;
        let status = self.status(may_be_restart).await?;
        self.ctx.registry.note_director();
        if status.epoch == appointed.epoch {
            self.ctx.env.context.runtime().mark("coordinator.adopted_living_director");
            return Ok(None);
        }
        if status.epoch != Epoch::ZERO {
            // This group did not know that the director was in use. Nothing has failed, so the cause stays the same.
            tracing::info!(director = %who, epoch = %status.epoch, "the appointed director is not a standby");
            return Err(Ending::blameless(appointed.cause.clone()));
        }

        // The director is still a standby.
        let service = self.ctx.env.context.service().to_string();
        let span =
            self.ctx.env.outage_trace.begin_recovery(&service, appointed.epoch, state.ready_epoch);
        record_cause(&span, &appointed.cause);
        let age = self.ctx.group.since.elapsed().as_millis();
        let appointment = Appointment {
            epoch: appointed.epoch,
            director: appointed.pid.incarnation,
            cause: appointed.cause.clone(),
            suspects: succession.suspects().to_vec(),
            faulty_nodes: self.ctx.faults.hand_over(),
            expired_reports: self.expired_reports(state),
            group_age_ms: u64::try_from(age).unwrap_or(u64::MAX),
            leader: Some(self.ctx.env.context.pid().address.clone()),
            planned: succession.is_planned(appointed.epoch),
            author: succession.author(state),
            traceparent: traceparent(&span),
        };
        let limit = self.ctx.lengthened(ASK_LIMIT);
        match peers.call(&target, &APPOINT, &appointment, Some(state.epoch), limit).await {
            Ok(_) => Ok(Some(span)),
            Err(error) => {
                record_error(&span, &error);
                let cause = format!("{who} did not accept the appointment: {error}");
                Err(Ending::lost(cause, if error.is_late() { Loss::Silent } else { Loss::Gone }))
            }
        }
    }

    /// Asks the director for its status. If `may_be_restart`, a failure may be put down to a restart of the whole cluster.
    ///
    /// # Errors
    /// It does not respond, so the epoch must end.
    async fn status(&self, may_be_restart: bool) -> Result<Status, Ending> {
        let appointed = self.appointed;
        let (peers, target) = (self.ctx.env.context.peers(), Target::from(&appointed.pid));
        let who = &appointed.service;

        // The full limit allows for a new connection over a slow network. A node that is silent in Raft too does not get it.
        let silent = async {
            sleep(self.ctx.failure_timeout()).await;
            if !self.ctx.silent_nodes().contains(&who.node) {
                std::future::pending::<()>().await;
            }
        };
        let limit = self.ctx.lengthened(ASK_LIMIT);
        let call = async { peers.call(&target, &STATUS, &Nothing {}, None, limit).await };
        let ending = tokio::select! {
            biased;
            status = call => match status {
                Ok(status) => return Ok(status),
                Err(error) => {
                    let loss = if error.is_late() { Loss::Silent } else { Loss::Gone };
                    tracing::info!(director = %who, %error, "the director does not respond");
                    Ending::lost(format!("{who} is gone: it does not respond"), loss)
                }
            },
            () = silent => Ending::lost(format!("{who} is gone: its node is silent"), Loss::Silent),
        };

        if may_be_restart && restart::is_restart(self.ctx.env, self.ctx.registry).await {
            return Err(Ending::blameless(restart::CAUSE.to_owned()));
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
        self.ctx.registry.reports().expired(Instant::now()).filter(is_needed).cloned().collect()
    }

    /// Watches the director until its epoch ends. Returns `None` if this coordinator is stopping.
    pub(super) async fn watch(
        &self,
        mut span: Option<Span>,
        succession: &Succession,
        view: &SharedView,
        events: &mut mpsc::Receiver<Event>,
    ) -> Option<Ending> {
        let (ctx, appointed) = (self.ctx, self.appointed);
        let epoch = appointed.epoch;

        // Read the timeout for each line of the monitor stream, so that a changed parameter applies at once.
        let silence = || ctx.failure_timeout();

        // Follow the director's phase.
        view.show_director(appointed.pid.incarnation);
        let target = Target::from(&appointed.pid);
        let watching = plinth_service::watch(&ctx.env.context, &target, silence, |line| {
            view.show_phase(line.state);
        });
        let mut watching = std::pin::pin!(watching);
        let mut stuck = std::pin::pin!(self.until_stuck(view, succession.is_planned(epoch)));
        let mut unreachable = std::pin::pin!(until_unreachable(ctx, appointed));

        // The epoch ends if the appointment is voided, the director exits or falls silent, or a new epoch is requested.
        let mut states = self.ctx.group.states.clone();
        let mut reports = self.exit_report.subscribe();
        let ending = loop {
            if let Some(ending) = self.reported_ending() {
                break ending;
            }
            let (is_ready, voided) = {
                let state = states.borrow_and_update();
                let is_void = state.appointed.as_ref() != Some(appointed);
                (state.ready_epoch == epoch, is_void.then(|| state.voided.clone()))
            };
            if let Some(why) = voided {
                let cause = why.unwrap_or_else(|| VOID_CAUSE.to_owned());
                break Ending { cause, kind: EndingKind::Voided };
            }
            if is_ready {
                view.show_ready();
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
                        break Ending { cause: reason, kind: EndingKind::Requested { author } };
                    }
                }
                end = &mut watching => break ending_of(&appointed.service, end),
                () = &mut stuck => {
                    ctx.env.context.runtime().mark("coordinator.left_stuck_director");
                    break self.exclude("cannot read the layout");
                }
                () = &mut unreachable => {
                    ctx.env.context.runtime().mark("coordinator.left_unreachable_director");
                    break self.exclude("cannot be called");
                }
                changed = states.changed() => changed.ok()?,
            }
        };

        if let Some(span) = &span {
            self.trace_failure(span, &ending);
        }
        Some(ending)
    }

    /// Marks a recovery as failed, and shows the end of its director as a step.
    fn trace_failure(&self, recovery: &Span, ending: &Ending) {
        let name = match ending.kind {
            EndingKind::Reported(_) | EndingKind::Blameless => "director_exited",
            EndingKind::Lost(_) => "director_lost",
            EndingKind::Requested { .. } | EndingKind::Voided | EndingKind::Excluded => {
                "director_replaced"
            }
        };

        record_error(recovery, &ending.cause);
        recovery.in_scope(|| {
            let step = step_span(name, &self.ctx.env.context.service().to_string());
            record_error(&step, &ending.cause);
            step.in_scope(
                || tracing::info!(epoch = %self.appointed.epoch, "the recovery has failed"),
            );
        });
    }

    /// Excludes the node of a director that is alive but has this `defect`, and returns the ending of its epoch.
    fn exclude(&self, defect: &str) -> Ending {
        let director = &self.appointed.service;
        self.ctx.faults.exclude(&director.node, format!("its director {defect}"));
        Ending { cause: format!("{director} {defect}"), kind: EndingKind::Excluded }
    }

    /// Returns if the director cannot read the layout although this leader serves it, as when its node loses large packets.
    /// The director would wait for ever, because it cannot tell this from the lack of a majority.
    async fn until_stuck(&self, view: &SharedView, is_planned: bool) {
        let limit = if is_planned { PLANNED_READING_LIMIT } else { READING_LIMIT };
        let is_reading = || view.get().phase.as_deref() == Some(READING_LAYOUT);
        // A deliberate fault: heartbeats are all that a director must show.
        let is_checked = !self.ctx.env.context.runtime().fault("coordinator.keeps_stuck_director");

        let mut served_since = Instant::now();
        loop {
            sleep(ASK_LIMIT).await;
            let is_served = is_reading() && self.ctx.group.read().await.is_ok();
            if !(is_checked && is_reading()) {
                return std::future::pending().await;
            }

            if !is_served {
                served_since = Instant::now();
            } else if served_since.elapsed() >= self.ctx.lengthened(limit) {
                return;
            }
        }
    }

    /// Records the fault of a lost director's node, unless only that process has failed.
    pub(super) async fn blame(&self, loss: Loss) {
        let appointed = self.appointed;
        let (director, node) = (&appointed.service, &appointed.service.node);
        match loss {
            Loss::Silent => {
                let responding = self.ctx.group.responding(self.ctx.failure_timeout() / 2);
                if responding.iter().any(|coordinator| coordinator.node == *node) {
                    self.ctx.faults.warn(node, format!("{director} did not respond"));
                } else {
                    self.ctx.faults.exclude(node, "it fell silent".to_owned());
                }
                self.ctx.faults.count_timeout(node);
            }
            Loss::Gone => {
                let report = self.ctx.registry.nodes().into_iter().find(|it| it.node == *node);
                let Some(report) = report.filter(|it| !it.stopping) else { return };

                // A machine that is up refuses connections to a dead process at once, however busy its foreman is.
                let mut foreman = std::pin::pin!(self.is_running(&report.foreman));
                let is_down = tokio::select! {
                    biased;
                    foreman = &mut foreman => foreman != Some(true),
                    Some(_) = self.is_running(&appointed.pid) => foreman.await == Some(false),
                };
                if is_down {
                    self.ctx.faults.exclude(node, "it went down".to_owned());
                }
            }
        }
    }

    /// Returns whether a process exists, or `None` if its machine is silent.
    async fn is_running(&self, process: &Pid) -> Option<bool> {
        let (peers, target) = (self.ctx.env.context.peers(), Target::from(process));
        let call = async { peers.call(&target, &INFO, &Nothing {}, None, ASK_LIMIT).await };
        let result = timeout(FOREMAN_LIMIT, call).await.ok()?;
        Some(!result.is_err_and(|error| is_gone(&error)))
    }
}

fn ending_of(service: &ServiceRef, end: MonitorEnd) -> Ending {
    match end {
        MonitorEnd::Exited { reason, .. } => {
            Ending::blameless(format!("{service} has exited: {reason}"))
        }
        MonitorEnd::Gone { detail } => {
            tracing::info!(director = %service, detail, "the director's heartbeats have ended");
            Ending::lost(format!("{service} died"), Loss::Gone)
        }
        MonitorEnd::Silent { after } => {
            let cause = format!("{service} was silent for {} ms", after.as_millis());
            Ending::lost(cause, Loss::Silent)
        }
    }
}
