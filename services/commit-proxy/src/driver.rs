//! The task that owns the machine, and how requests reach it. Calls to peers run side by side in this
//! task; what they bring comes back here as an event.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use plinth_api::commit_proxy::{
    Assignment, Committed, Opening, Rate, RateAnswer, ReadVersion, ReadVersionRequest, Status,
};
use plinth_api::log::Entry;
use plinth_api::sequencer::LatestCommit;
use plinth_service::{Context, Exit, Mailbox};
use plinth_types::{Epoch, Incarnation, Version};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tracing::{Instrument as _, Span};

use crate::Limits;
use crate::calls::{self, Caller, Confirmers, Done, InFlight};
use crate::command::{Command, PeerFailure, Ticket, Work};
use crate::faults;
use crate::machine::CommitProxy;
use crate::meters::Meters;
use crate::quorum::{Push, Quorum};
use crate::refusal::Refusal;
use crate::removals;
use crate::transaction::Transaction;

/// Requests that may wait for the machine, which bounds what waits inside it.
pub(crate) const QUEUE: usize = 1_024;

/// The longest that the response to the director's report may wait.
const LONGEST_WAIT: Duration = Duration::from_secs(5);

pub(crate) type Reply<T> = plinth_service::Reply<T, Refusal>;

/// What the machine is asked.
pub(crate) enum Event {
    Assign(Box<Assignment>, Reply<()>),
    Open(Opening, Reply<()>),
    Commit(Epoch, Transaction, Waiting<Committed>),
    ReadVersion(ReadVersionRequest, Waiting<ReadVersion>),
    EmptyBatch(Epoch, Reply<()>),
    Rate(Rate, Reply<RateAnswer>),
    Status(Reply<Status>),
}

/// A caller that waits, and the span of its request.
pub(crate) struct Waiting<T> {
    reply: Reply<T>,
    span: Span,
    /// The number of writes that it waits for: 1, unless it has sent a group.
    members: u16,
}

impl<T> From<Reply<T>> for Waiting<T> {
    fn from(reply: Reply<T>) -> Self {
        Waiting { reply, span: Span::current(), members: 1 }
    }
}

/// Asks the machine.
pub(crate) type Handle = Mailbox<Event>;

/// Owns the machine until the epoch can't go on; the exit says why.
pub(crate) async fn drive(
    context: Context,
    limits: Limits,
    meters: Meters,
    mut events: mpsc::Receiver<Event>,
) -> Exit {
    let mut driver = Driver {
        machine: CommitProxy::new(limits, context.pid().incarnation),
        context,
        meters,
        tickets: 0,
        quorum: None,
        commits: BTreeMap::new(),
        reads: BTreeMap::new(),
        spans: BTreeMap::new(),
        calls: InFlight::new(),
        started: Instant::now(),
        director: None,
        exit: None,
    };
    loop {
        let poll_ends = driver.director.as_ref().map(|(_, until)| *until);
        let retry = driver.quorum.as_ref().and_then(Quorum::next_retry);
        let tick = driver.machine.next_tick().into_iter().chain(retry).min();
        let tick = tick.map(|at| driver.started + at);
        let tick = tick.into_iter().chain(poll_ends).min();
        tokio::select! {
            biased;
            Some(done) = driver.calls.next() => driver.done(done),
            () = sleep_until(tick.unwrap_or(driver.started)), if tick.is_some() => driver.tick(),
            event = events.recv() => match event {
                Some(event) => driver.event(event),
                None => return Exit::failure("nobody can ask any more"),
            },
        }
        driver.notify_logs();
        if let Some((_, until)) = &driver.director
            && (driver.machine.rate_answer().needs_progress || *until <= Instant::now())
        {
            driver.answer_director();
        }
        if let Some(exit) = driver.exit.take() {
            return exit;
        }
    }
}

struct Driver {
    machine: CommitProxy,
    context: Context,
    meters: Meters,
    tickets: u64,
    /// The logs of the last epoch that has called any.
    quorum: Option<Quorum>,
    /// Callers by ticket; the machine answers each once.
    commits: BTreeMap<Ticket, Waiting<Committed>>,
    /// Each with the log that the caller itself asks to confirm the epoch.
    reads: BTreeMap<Ticket, (Waiting<ReadVersion>, Option<Incarnation>)>,
    /// The span that a batch's calls belong to.
    spans: BTreeMap<Work, Span>,
    calls: InFlight,
    /// The moment that the machine counts from.
    started: Instant,
    /// The director's last report, which is answered when a newer one is needed or at this time.
    director: Option<(Reply<RateAnswer>, Instant)>,
    exit: Option<Exit>,
}

impl Driver {
    fn tick(&mut self) {
        self.machine.set_time(self.started.elapsed());
        let commands = self.machine.tick();
        self.carry_out(commands);

        let Some(quorum) = &mut self.quorum else { return };
        let (members, retries) =
            (Arc::clone(quorum.members()), quorum.retries(self.started.elapsed()));
        for push in retries {
            self.start(calls::push(
                self.log_caller(&members, push.log),
                Arc::clone(&members),
                push,
            ));
        }
    }

    /// Sends a notice to each log that has not heard of the newest committed change.
    fn notify_logs(&mut self) {
        let Some(notice) = self.machine.notice() else { return };
        let Some(quorum) = &mut self.quorum else { return };
        if quorum.members().epoch != notice.epoch {
            return;
        }

        let mut notices = quorum.notices(notice.version);
        faults::on_notices(self.context.runtime(), quorum, &mut notices);
        let members = Arc::clone(quorum.members());
        for notice in notices {
            self.start(calls::notify(self.caller(&members), Arc::clone(&members), notice));
        }
    }

    fn answer_director(&mut self) {
        let answer = self.machine.rate_answer();
        self.meters.rate(answer.throttling.map(|throttling| throttling.per_second));
        if let Some((reply, _)) = self.director.take() {
            let _ = reply.send(Ok(answer));
        }
    }

    fn event(&mut self, event: Event) {
        self.machine.set_time(self.started.elapsed());
        let commands = match event {
            Event::Assign(mut assignment, reply) => {
                let epoch = assignment.epoch;
                faults::on_assignment(self.context.runtime(), &mut assignment);
                let result = self.machine.assign(*assignment);
                if result.is_ok() {
                    self.context.set_epoch(epoch);
                    self.context.set_state("assigned");
                    tracing::info!(epoch = epoch.0, "takes up the epoch, closed");
                }
                let (commands, result) = match result {
                    Ok(commands) => (commands, Ok(())),
                    Err(refusal) => (vec![], Err(refusal)),
                };
                let _ = reply.send(result);
                commands
            }
            Event::Open(opening, reply) => {
                let result = self.machine.open(&opening);
                if result.is_ok() {
                    self.context.set_state("open");
                    tracing::info!(epoch = opening.epoch.0, "accepts commits");
                }
                let _ = reply.send(result);
                vec![]
            }
            Event::Commit(epoch, mut transaction, waiting) => {
                let mut conflicts = removals::conflicts(&transaction.mutations);
                faults::on_removals(self.context.runtime(), &mut conflicts);
                transaction.writes.extend(conflicts);
                faults::on_commit(self.context.runtime(), &mut transaction);
                let ticket = self.ticket();
                self.commits.insert(ticket, Waiting { members: transaction.members, ..waiting });
                self.machine.commit(ticket, epoch, transaction)
            }
            Event::ReadVersion(ReadVersionRequest { epoch, count, confirming_log }, waiting) => {
                let ticket = self.ticket();
                self.reads.insert(ticket, (waiting, confirming_log));
                self.machine.read_version(ticket, epoch, count)
            }
            Event::EmptyBatch(epoch, reply) => {
                let _ = reply.send(self.machine.hasten_announcement(epoch));
                self.machine.tick()
            }
            Event::Rate(rate, reply) => match self.machine.set_rate(&rate) {
                Ok(commands) => {
                    self.answer_director();
                    let wait = Duration::from_millis(rate.wait_ms).min(LONGEST_WAIT);
                    self.director = Some((reply, Instant::now() + wait));
                    commands
                }
                Err(refusal) => {
                    let _ = reply.send(Err(refusal));
                    vec![]
                }
            },
            Event::Status(reply) => {
                let _ = reply.send(Ok(self.machine.status()));
                vec![]
            }
        };
        self.carry_out(commands);
    }

    fn done(&mut self, done: Done) {
        let is_superseded = matches!(&done, Done::Failed(_, failure) if failure.is_superseded);
        self.machine.set_time(self.started.elapsed());
        let commands = match done {
            Done::Versioned(batch, place) => self.machine.versioned(batch, place),
            Done::Resolved(batch, mut verdicts) => {
                faults::on_verdicts(self.context.runtime(), &mut verdicts);
                self.machine.resolved(batch, &verdicts)
            }
            Done::Pushed(push, result) => return self.pushed(push, result),
            Done::Notified(epoch, log) => {
                if let Some(quorum) = self.quorum.as_mut()
                    && quorum.members().epoch == epoch
                {
                    quorum.notice_ended(log);
                }
                return;
            }
            Done::Logged(batch) => {
                let commands = self.machine.logged(batch);
                self.end_span(batch);
                commands
            }
            Done::Reported(batch) => {
                let commands = self.machine.reported(batch);
                self.end_span(batch);
                commands
            }
            Done::Read(round, version, fastest) => {
                if let Some((quorum, fastest)) = self.quorum.as_mut().zip(fastest)
                    && self.machine.is_reading(round)
                {
                    quorum.set_fastest(fastest);
                }
                self.machine.read(round, version)
            }
            Done::Failed(work, failure) => self.machine.failed(work, failure),
        };
        self.carry_out(commands);
        if let Some(exit) = &mut self.exit {
            exit.is_routine |= is_superseded;
        }
    }

    /// Records a log's response, and continues with the batches that it has committed or doomed.
    fn pushed(&mut self, push: Push, result: Result<Version, PeerFailure>) {
        let quorum = self.quorum.as_mut().filter(|it| it.members().epoch == push.entry.epoch);
        let Some(quorum) = quorum else { return };
        if let Err((batch, failure)) = quorum.responded(push, result, self.started.elapsed()) {
            return self.done(Done::Failed(batch, failure));
        }

        while let Some(batch) = self.pop_committed() {
            self.done(Done::Logged(batch));
        }
    }

    fn pop_committed(&mut self) -> Option<Work> {
        let quorum = self.quorum.as_mut()?;
        quorum.pop_committed().or_else(|| faults::pop_uncommitted(self.context.runtime(), quorum))
    }

    fn push(&mut self, mut batch: Work, members: &Arc<Assignment>, mut entries: Vec<Entry>) {
        let span = self.span_of(batch);
        let traceparent = plinth_telemetry::traceparent(&span);
        for entry in &mut entries {
            entry.traceparent.clone_from(&traceparent);
        }

        let runtime = self.context.runtime();
        faults::on_batch(runtime, &self.calls, &mut batch);
        let quorum = quorum_of(&mut self.quorum, members);
        let mut pushes = quorum.push(batch, entries);
        faults::on_pushes(runtime, quorum, &mut pushes);
        faults::on_first_log(runtime, &self.calls, &mut pushes);

        self.meters.log_bytes_in_flight(quorum.bytes_in_flight());
        for push in pushes {
            self.start(
                calls::push(self.log_caller(members, push.log), Arc::clone(members), push)
                    .instrument(span.clone()),
            );
        }
    }

    fn confirmers(&mut self, members: &Arc<Assignment>, tickets: &[Ticket]) -> Confirmers {
        if !members.majority {
            return Confirmers::All;
        }
        let (quorums, fastest) = quorum_of(&mut self.quorum, members).confirmers();
        let named = tickets.iter().map(|ticket| self.reads.get(ticket)?.1);
        Confirmers::choose(members, &self.context.pid().node, quorums, fastest, named)
    }

    /// A batch's span ends with it, before anybody is answered.
    fn end_span(&mut self, batch: Work) {
        if !self.machine.is_under_way(batch) {
            self.spans.remove(&batch);
            self.context.set_version(self.machine.status().committed);
        }
    }

    fn ticket(&mut self) -> Ticket {
        self.tickets += 1;
        Ticket(self.tickets)
    }

    fn carry_out(&mut self, commands: Vec<Command>) {
        for command in faults::on_commands(self.context.runtime(), commands) {
            match command {
                Command::Begin { batch, tickets, members, request } => {
                    let span = self.begin_span(batch, &tickets, members.epoch);
                    if let Some(request) = request {
                        let call =
                            calls::ask_version(self.caller(&members), members, batch, request);
                        self.start(call.instrument(span));
                    }
                }
                Command::Resolve { batch, members, requests } => {
                    let span = self.span_of(batch);
                    if let Some(request) = requests.first() {
                        plinth_telemetry::record_version(&span, request.version.0);
                    }
                    let call = calls::resolve(self.caller(&members), members, batch, requests);
                    self.start(call.instrument(span));
                }
                Command::Push { batch, members, entries } => self.push(batch, &members, entries),
                Command::Report { batch, members, request } => {
                    let span = self.span_of(batch);
                    let call = calls::report(self.caller(&members), members, batch, request);
                    let call = Box::pin(call.instrument(span));
                    self.calls.push(faults::on_report(&self.context, batch, call));
                }
                Command::AskReadVersion { round, tickets, members } => {
                    let spans = tickets.iter().filter_map(|ticket| self.reads.get(ticket));
                    let span = parent(spans.map(|(waiting, _)| &waiting.span));
                    let mut confirmers = self.confirmers(&members, &tickets);
                    faults::on_confirmers(self.context.runtime(), &members, &mut confirmers);
                    let call =
                        calls::read_version(self.caller(&members), members, round, confirmers);
                    self.start(call.instrument(span));
                }
                Command::AnswerCommit { ticket, result } => {
                    if let Some(waiting) = self.commits.remove(&ticket) {
                        self.meters.answer(result.as_ref().err(), waiting.members);
                        let result = faults::on_answer(self.context.runtime(), result);
                        // A caller that has gone needs no answer.
                        let _ = waiting.reply.send(result);
                    }
                }
                Command::AnswerRead { ticket, result } => {
                    if let Some((waiting, _)) = self.reads.remove(&ticket) {
                        let result = result.map(|LatestCommit { version, last_change }| {
                            ReadVersion { version, granted: None, last_change }
                        });
                        let _ = waiting.reply.send(result);
                    }
                }
                Command::Exit { reason, suspect } => {
                    self.exit = Some(Exit { suspects: vec![suspect], ..Exit::failure(reason) });
                }
            }
        }
    }

    fn caller(&self, members: &Assignment) -> Caller {
        self.caller_behind(members, self.quorum.as_ref().map_or(0, Quorum::typical_backlog))
    }

    /// Returns the caller for a push to one log.
    fn log_caller(&self, members: &Assignment, log: usize) -> Caller {
        self.caller_behind(members, self.quorum.as_ref().map_or(0, |quorum| quorum.backlog_of(log)))
    }

    fn caller_behind(&self, members: &Assignment, backlog: usize) -> Caller {
        let backlog = faults::on_backlog(self.context.runtime(), backlog);
        Caller::new(self.context.peers().clone(), members, backlog)
    }

    fn start(&mut self, call: impl Future<Output = Done> + Send + 'static) {
        self.calls.push(Box::pin(call));
    }

    /// The span that a batch has until it ends.
    fn begin_span(&mut self, batch: Work, tickets: &[Ticket], epoch: Epoch) -> Span {
        let callers = tickets.iter().filter_map(|ticket| self.commits.get(ticket));
        self.meters.batch(callers.map(|waiting| usize::from(waiting.members)).sum());
        let span = self.batch_span(tickets, epoch);
        self.spans.insert(batch, span.clone());
        span
    }

    /// The batch's own span, in the trace of its first sampled transaction. None if no transaction is traced.
    fn batch_span(&self, tickets: &[Ticket], epoch: Epoch) -> Span {
        let spans = tickets.iter().filter_map(|ticket| self.commits.get(ticket));
        let parent = parent(spans.map(|waiting| &waiting.span));
        if parent.is_none() {
            return parent;
        }

        let service = self.context.service().to_string();
        let span = parent.in_scope(|| plinth_telemetry::step_span("commit_batch", &service));
        plinth_telemetry::record_epoch(&span, epoch.0);
        span
    }

    fn span_of(&self, batch: Work) -> Span {
        self.spans.get(&batch).cloned().unwrap_or_else(Span::none)
    }
}

/// Returns the state of the logs of the epoch that is served, which replaces that of an earlier one.
fn quorum_of<'a>(last: &'a mut Option<Quorum>, members: &Arc<Assignment>) -> &'a mut Quorum {
    last.take_if(|quorum| quorum.members().epoch != members.epoch);
    last.get_or_insert_with(|| Quorum::new(Arc::clone(members)))
}

/// The first span that is sampled, else the first.
fn parent<'a>(spans: impl Iterator<Item = &'a Span> + Clone) -> Span {
    let sampled = spans.clone().find(|span| plinth_telemetry::traceparent(span).is_some());
    sampled.or_else(|| spans.clone().next()).cloned().unwrap_or_else(Span::none)
}
