//! The task that owns the machine, and how requests reach it.

use plinth_api::sequencer::{
    Assignment, BatchReport, CommitVersion, CommitVersionRequest, LatestCommit, Status,
};
use plinth_service::{Context, Mailbox};
use plinth_types::{Epoch, Version};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::Limits;
use crate::machine::{Refusal, Sequencer};

/// Requests that may wait for the machine. Each is answered without waiting for anything, so the
/// queue is short-lived.
pub(crate) const QUEUE: usize = 1_024;

type Reply<T> = plinth_service::Reply<T, Refusal>;

/// What the machine is asked.
pub(crate) enum Event {
    Assign(Assignment, Reply<()>),
    CommitVersion(CommitVersionRequest, Reply<CommitVersion>),
    Report(BatchReport, Reply<Version>),
    Committed(Epoch, Reply<LatestCommit>),
    Status(Reply<Status>),
}

/// Asks the machine.
pub(crate) type Handle = Mailbox<Event>;

/// Owns the machine until no handle is left.
pub(crate) async fn drive(context: Context, limits: Limits, mut events: mpsc::Receiver<Event>) {
    let started = Instant::now();
    let mut machine = Sequencer::new(limits);
    while let Some(event) = events.recv().await {
        // A caller that has gone needs no answer: all replies may fail.
        match event {
            Event::Assign(assignment, reply) => {
                let result = machine.assign(&assignment);
                if result.is_ok() {
                    context.set_epoch(assignment.epoch);
                    context.set_state("assigned");
                    tracing::info!(epoch = assignment.epoch.0, "takes up the epoch");
                }
                let _ = reply.send(result);
            }
            Event::CommitVersion(request, reply) => {
                let _ = reply.send(machine.commit_version(started.elapsed(), &request));
            }
            // A deliberate fault: the machine never hears of the report.
            Event::Report(report, reply) if context.runtime().fault("sequencer.forget_report") => {
                let _ = reply.send(Ok(report.version));
            }
            Event::Report(report, reply) => {
                let _ = reply.send(machine.report(&report));
            }
            Event::Committed(epoch, reply) => {
                let _ = reply.send(machine.committed(epoch));
            }
            Event::Status(reply) => {
                let _ = reply.send(Ok(machine.status()));
            }
        }
    }
}
