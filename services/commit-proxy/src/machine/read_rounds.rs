//! Groups the requests for read versions into rounds, of which one is in flight at a time.
//!
//! A round serves only the requests that arrived before it began. A later request may follow a commit of a newer epoch, about
//! which the round's confirmations say nothing (invariant 8).

use crate::command::{Ticket, Work};
use crate::refusal::Refusal;

/// The round in flight, and the requests that wait for the next one.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadRounds {
    waiting: Vec<Ticket>,
    in_flight: Option<(Work, Vec<Ticket>)>,
    /// The transactions that have begun with a read version.
    begun: u64,
}

impl ReadRounds {
    /// Queues a request for `count` transactions, unless `limit` requests are waiting.
    pub(super) fn enqueue(
        &mut self,
        ticket: Ticket,
        count: u32,
        limit: usize,
    ) -> Result<(), Refusal> {
        if self.waiting.len() >= limit {
            return Err(Refusal::Full { waiting: limit });
        }

        self.waiting.push(ticket);
        self.begun += u64::from(count.max(1));
        Ok(())
    }

    /// Begins a round and returns its requests, unless one is in flight or no request waits.
    pub(super) fn start(&mut self, round: Work) -> Option<Vec<Ticket>> {
        if self.in_flight.is_some() || self.waiting.is_empty() {
            return None;
        }

        let tickets = std::mem::take(&mut self.waiting);
        self.in_flight = Some((round, tickets.clone()));
        Some(tickets)
    }

    /// Ends a round and returns its requests, if it is the one in flight.
    pub(super) fn finish(&mut self, round: Work) -> Option<Vec<Ticket>> {
        self.in_flight.take_if(|(current, _)| *current == round).map(|(_, tickets)| tickets)
    }

    pub(super) fn is_in_flight(&self, round: Work) -> bool {
        self.in_flight.as_ref().is_some_and(|(current, _)| *current == round)
    }

    pub(super) const fn begun(&self) -> u64 {
        self.begun
    }

    /// Returns every request that has no response yet.
    pub(super) fn into_tickets(self) -> impl Iterator<Item = Ticket> {
        let in_flight = self.in_flight.map(|(_, tickets)| tickets).unwrap_or_default();
        in_flight.into_iter().chain(self.waiting)
    }
}
