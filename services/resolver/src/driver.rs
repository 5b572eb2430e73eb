//! The task that owns the machine, and how requests reach it.

use std::collections::BTreeMap;

use plinth_api::resolver::{Assignment, Resolution, Status, Verdict};
use plinth_service::{Context, Mailbox};
use tokio::sync::mpsc;

use crate::Limits;
use crate::faults;
use crate::machine::{Decision, Refusal, Resolver, Ticket};

/// Requests that may wait for the machine.
pub(crate) const QUEUE: usize = 1_024;

type Reply<T> = plinth_service::Reply<T, Refusal>;

/// What the machine is asked.
pub(crate) enum Event {
    Assign(Assignment, Reply<()>),
    Resolve(Resolution, Reply<Vec<Verdict>>),
    Status(Reply<Status>),
}

/// Asks the machine.
pub(crate) type Handle = Mailbox<Event>;

/// Owns the machine until no handle is left.
pub(crate) async fn drive(context: Context, limits: Limits, mut events: mpsc::Receiver<Event>) {
    let mut driver =
        Driver { machine: Resolver::new(limits), replies: BTreeMap::new(), tickets: 0, context };
    while let Some(event) = events.recv().await {
        driver.handle(event);
    }
}

struct Driver {
    machine: Resolver,
    /// Callers whose batch is not decided yet; bounded by the machine's limit on what waits.
    replies: BTreeMap<Ticket, Reply<Vec<Verdict>>>,
    tickets: u64,
    context: Context,
}

impl Driver {
    /// A caller that has gone needs no answer: all replies may fail.
    fn handle(&mut self, event: Event) {
        match event {
            Event::Assign(assignment, reply) => {
                let result = self.machine.assign(&assignment).map(|ended| self.answer(ended));
                if result.is_ok() {
                    self.context.set_epoch(assignment.epoch);
                    self.context.set_state("assigned");
                    tracing::info!(epoch = assignment.epoch.0, "takes up the epoch");
                }
                let _ = reply.send(result);
            }
            Event::Resolve(mut batch, reply) => {
                faults::on_batch(self.context.runtime(), &self.machine, &mut batch);
                self.tickets += 1;
                let ticket = Ticket(self.tickets);
                self.replies.insert(ticket, reply);
                let decisions = self.machine.resolve(ticket, batch);
                self.answer(decisions);
            }
            Event::Status(reply) => {
                let _ = reply.send(Ok(self.machine.status()));
            }
        }
    }

    fn answer(&mut self, decisions: Vec<Decision>) {
        for Decision { ticket, result } in decisions {
            if let Some(reply) = self.replies.remove(&ticket) {
                let _ = reply.send(result);
            }
        }
    }
}
