//! Orders the waiting writes of one lane. Its tenants get equal shares of the work, and so do the connections of a tenant
//! within that share. No I/O.
//!
//! Both levels use self-clocked fair queuing. A *clock* counts the work that a party would have been served if it had always
//! been waiting. Each party's next write is due at a time on that clock, and the earliest is served first.

use std::collections::{BTreeMap, BTreeSet};

use plinth_access::tenant::TenantId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::trend::Trend;
use super::window::Load;

/// Names a waiting write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket {
    /// The order of arrival.
    pub(super) number: u64,
    pub(super) tenant: TenantId,
    pub(super) connection: TenantId,
    pub(super) work: u64,
}

/// Admits a waiting write. Dropping it refuses the write.
pub(super) type Admit = oneshot::Sender<Load>;

pub(super) struct Lane {
    pub(super) writes: Turns<Turns<Fifo>>,
    pub(super) trend: Trend,
}

impl Lane {
    pub(super) fn new(now: Instant) -> Lane {
        Lane { writes: Turns::default(), trend: Trend::new(now, 0) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.backlogs.is_empty()
    }
}

/// Waiting writes, in the order in which they will be served.
pub(super) trait Line: Default {
    /// Returns the party to which a write belongs, where lines of this type take turns.
    fn party(ticket: Ticket) -> TenantId;

    /// Returns the number of writes.
    fn count(&self) -> u64;

    /// Returns the work of all writes.
    fn work(&self) -> u64;

    /// Returns the write that is served next.
    fn first(&self) -> Option<Ticket>;

    /// Returns the write that would be served last.
    fn last(&self) -> Option<Ticket>;

    /// Estimates the work that would be served before a new write.
    fn work_ahead(&self, ticket: Ticket) -> u64;

    fn push(&mut self, ticket: Ticket, admit: Admit);

    /// Removes a write without serving it. Its party keeps its turn.
    fn remove(&mut self, ticket: Ticket) -> Option<Admit>;

    /// Serves the first write.
    fn pop(&mut self) -> Option<(Ticket, Admit)>;
}

/// The writes of one connection, oldest first.
#[derive(Default)]
pub(super) struct Fifo {
    waiters: BTreeMap<Ticket, Admit>,
    work: u64,
}

impl Line for Fifo {
    fn party(ticket: Ticket) -> TenantId {
        ticket.connection
    }

    fn count(&self) -> u64 {
        self.waiters.len() as u64
    }

    fn work(&self) -> u64 {
        self.work
    }

    fn first(&self) -> Option<Ticket> {
        self.waiters.first_key_value().map(|(ticket, _)| *ticket)
    }

    fn last(&self) -> Option<Ticket> {
        self.waiters.last_key_value().map(|(ticket, _)| *ticket)
    }

    fn work_ahead(&self, _: Ticket) -> u64 {
        self.work
    }

    fn push(&mut self, ticket: Ticket, admit: Admit) {
        self.work += ticket.work;
        self.waiters.insert(ticket, admit);
    }

    fn remove(&mut self, ticket: Ticket) -> Option<Admit> {
        let admit = self.waiters.remove(&ticket)?;
        self.work -= ticket.work;
        Some(admit)
    }

    fn pop(&mut self) -> Option<(Ticket, Admit)> {
        let (ticket, admit) = self.waiters.pop_first()?;
        self.work -= ticket.work;
        Some((ticket, admit))
    }
}

/// The waiting writes of one party.
#[derive(Default)]
struct Backlog<L> {
    line: L,
    /// The time of its first write on the clock.
    due: u64,
}

/// The lines of several parties, which get equal shares of the work.
#[derive(Default)]
pub(super) struct Turns<L> {
    backlogs: BTreeMap<TenantId, Backlog<L>>,
    /// The first write of each backlog, by its time.
    by_due: BTreeSet<(u64, Ticket)>,
    /// The last write of each backlog, by the backlog's work.
    by_work: BTreeSet<(u64, Ticket)>,
    clock: u64,
    count: u64,
    work: u64,
}

impl<L: Line> Turns<L> {
    /// Changes the backlog of a write's party, and keeps the sums and indexes in step with it.
    fn change<T>(&mut self, ticket: Ticket, change: impl FnOnce(&mut Backlog<L>) -> T) -> T {
        let party = L::party(ticket);
        let backlog = self.backlogs.entry(party).or_default();
        self.work -= backlog.line.work();
        self.count -= backlog.line.count();
        if let Some((first, last)) = backlog.line.first().zip(backlog.line.last()) {
            self.by_due.remove(&(backlog.due, first));
            self.by_work.remove(&(backlog.line.work(), last));
        }

        let result = change(backlog);

        self.work += backlog.line.work();
        self.count += backlog.line.count();
        if let Some((first, last)) = backlog.line.first().zip(backlog.line.last()) {
            self.by_due.insert((backlog.due, first));
            self.by_work.insert((backlog.line.work(), last));
        } else {
            self.backlogs.remove(&party);
        }
        result
    }

    /// Returns the work for which a party's only write is charged. It is at most the average, because a write that was due
    /// long after all others would starve among clients that keep arriving.
    fn first_cost(&self, work: u64) -> u64 {
        work.min((self.work + work) / (self.count + 1))
    }
}

impl<L: Line> Line for Turns<L> {
    fn party(ticket: Ticket) -> TenantId {
        ticket.tenant
    }

    fn count(&self) -> u64 {
        self.count
    }

    fn work(&self) -> u64 {
        self.work
    }

    fn first(&self) -> Option<Ticket> {
        self.by_due.first().map(|(_, ticket)| *ticket)
    }

    fn last(&self) -> Option<Ticket> {
        self.by_work.last().map(|(_, ticket)| *ticket)
    }

    fn work_ahead(&self, ticket: Ticket) -> u64 {
        // No other party gets more than this one meanwhile.
        let own = match self.backlogs.get(&L::party(ticket)) {
            Some(backlog) => backlog.line.work_ahead(ticket) + ticket.work,
            None => self.first_cost(ticket.work),
        };
        self.work.min(own.saturating_mul(self.backlogs.len() as u64))
    }

    fn push(&mut self, ticket: Ticket, admit: Admit) {
        // A party that had nothing waiting joins in the middle of the round, which favours light clients.
        let due = self.clock + self.first_cost(ticket.work) / 2;
        self.change(ticket, |backlog| {
            if backlog.line.count() == 0 {
                backlog.due = due;
            }
            backlog.line.push(ticket, admit);
        });
    }

    fn remove(&mut self, ticket: Ticket) -> Option<Admit> {
        self.change(ticket, |backlog| backlog.line.remove(ticket))
    }

    fn pop(&mut self) -> Option<(Ticket, Admit)> {
        let (due, ticket) = *self.by_due.first()?;
        self.clock = due;

        self.change(ticket, |backlog| {
            backlog.due += ticket.work;
            backlog.line.pop()
        })
    }
}
