//! Decides which transactions go together in a batch, and when it begins.
//!
//! A lone transaction goes at once. While a batch is in flight, the next one collects. That one begins beside the first only if
//! it is full or has waited for `batch_wait`, and only once the first has been pushed.
//!
//! Much of a commit's cost is paid once for each batch, so the next batch *lingers* while writers overlap. It waits until it has
//! as many transactions as were here when the last one ended, in that batch or behind it. A lone client therefore never waits.
//! Clients that write back to back fall into step, and their batch begins when the last of them has returned.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use plinth_api::commit_proxy::Assignment;
use plinth_types::{CommittedAttempts, Version};

use super::batch::Batch;
use crate::Limits;
use crate::command::{Command, Ticket, Work};
use crate::refusal::Refusal;
use crate::transaction::Transaction;

/// A batch lingers for at most this many times the duration of the last one. The writers that it expects may never come, and
/// the wait must stay in proportion to the work that it could save.
const LINGER_FACTOR: u32 = 2;
/// A larger batch takes so long to reach the logs that the notice of the last commit does not wait for it.
const PROMPT_BYTES: usize = 64 << 10;

/// The next batch begins once this many transactions wait, or at this time.
#[derive(Clone, Copy, Debug)]
struct Linger {
    transactions: usize,
    until: Duration,
}

/// The admitted transactions: those that wait for a batch, and the batches in flight.
#[derive(Clone, Debug, Default)]
pub(super) struct Batches {
    waiting: VecDeque<(Ticket, Transaction)>,
    waiting_bytes: usize,
    /// The waiting transactions, with each member of a group counted as one.
    waiting_members: usize,
    /// When the first waiting transaction arrived or the last batch took some, whichever is later.
    waiting_since: Duration,
    /// When [`Batches::take_next`] last judged whether they are due.
    judged_at: Duration,
    in_flight: BTreeMap<Work, Batch>,
    /// When the last batch with transactions began.
    last_began: Duration,
    /// Set while the next batch waits for the clients of the last one.
    linger: Option<Linger>,
    /// The transactions that have begun with their commit, without a read version.
    begun: u64,
    /// The transactions that have committed.
    committed: u64,
}

impl Batches {
    /// Lets a transaction wait for a batch.
    pub(super) fn enqueue(&mut self, now: Duration, ticket: Ticket, transaction: Transaction) {
        if self.waiting.is_empty() {
            self.waiting_since = now;
        }
        self.waiting_bytes += transaction.bytes;
        self.waiting_members += usize::from(transaction.members);
        self.begun += u64::from(transaction.begins) * u64::from(transaction.members);
        self.waiting.push_back((ticket, transaction));
    }

    /// Removes the next batch's transactions from the queue, if that batch may begin now.
    pub(super) fn take_next(&mut self, now: Duration, limits: &Limits) -> Option<Batch> {
        self.judged_at = now;
        let max_transactions = usize::from(limits.batch_transactions.min(CommittedAttempts::LIMIT));
        let is_due = self.waiting_members >= max_transactions
            || self.waiting_bytes >= limits.batch_bytes
            || now >= self.waiting_since + limits.batch_wait;
        self.linger
            .take_if(|it| is_due || self.waiting_members >= it.transactions || now >= it.until);
        if self.linger.is_some() || !self.may_begin(is_due, limits) {
            return None;
        }

        // The system transaction has a batch to itself, and so has a transaction above the limit of bytes.
        let mut taken: Vec<(Ticket, Transaction)> = Vec::new();
        let (mut bytes, mut members) = (0, 0);
        while let Some((_, next)) = self.waiting.front() {
            let is_full = members + usize::from(next.members) > max_transactions
                || bytes + next.bytes > limits.batch_bytes
                || next.system
                || taken.first().is_some_and(|(_, first)| first.system);
            if is_full && !taken.is_empty() {
                break;
            }
            bytes += next.bytes;
            members += usize::from(next.members);
            taken.extend(self.waiting.pop_front());
        }

        self.waiting_bytes -= bytes;
        self.waiting_members -= members;
        self.waiting_since = now;
        if taken.is_empty() {
            return None;
        }
        self.last_began = now;
        Some(Batch::new(taken))
    }

    /// Returns true if the batches in flight allow another one. An empty batch delays nothing.
    fn may_begin(&self, is_due: bool, limits: &Limits) -> bool {
        let others = || self.in_flight.values().filter(|batch| !batch.is_empty());
        let (count, bytes) =
            others().fold((0, 0), |(count, bytes), batch| (count + 1, bytes + batch.bytes()));

        others().all(Batch::is_pushed)
            && (count == 0 || is_due)
            && count < limits.batches
            && bytes < limits.under_way_bytes
    }

    /// Returns the time at which the waiting transactions become due. After that they wait for a batch in flight instead.
    ///
    /// The time may have passed: timers fire late, and an event that begins no batch can come first.
    pub(super) fn next_due(&self, batch_wait: Duration) -> Option<Duration> {
        let times =
            self.linger.map(|it| it.until).into_iter().chain([self.waiting_since + batch_wait]);
        times.filter(|at| !self.waiting.is_empty() && *at > self.judged_at).min()
    }

    pub(super) fn insert(&mut self, id: Work, batch: Batch) {
        self.in_flight.insert(id, batch);
    }

    pub(super) fn get_mut(&mut self, id: Work) -> Option<&mut Batch> {
        self.in_flight.get_mut(&id)
    }

    /// Ends a logged batch, and responds to its clients. The next batch may wait for them for up to `linger`. Returns the
    /// batch's version if it was in flight.
    pub(super) fn finish(
        &mut self,
        id: Work,
        members: &Assignment,
        now: Duration,
        linger: Duration,
        commands: &mut Vec<Command>,
    ) -> Option<Version> {
        let batch = self.in_flight.remove(&id)?;

        // Several proxies already collect while their batches wait for each other's.
        if !batch.is_empty() && self.in_flight.is_empty() && members.is_only_proxy {
            let transactions = self.waiting_members + batch.len();
            let until = now + linger.min(LINGER_FACTOR * now.saturating_sub(self.last_began));
            self.linger = Some(Linger { transactions, until });
        }

        let (version, committed) = batch.respond(commands);
        self.committed += committed;
        Some(version)
    }

    /// Refuses every transaction, because the epoch has ended.
    ///
    /// A batch that no log was given will never commit. The outcome of any other is unknown, even for a transaction that the
    /// resolvers refused: it may repeat an earlier attempt, and a refusal would declare that attempt's outcome to be known.
    pub(super) fn give_up(self, reason: &str, commands: &mut Vec<Command>) {
        let given_up = || Refusal::GivenUp { reason: reason.to_owned() };
        let unknown = || Refusal::Unknown { reason: reason.to_owned() };

        for batch in self.in_flight.into_values() {
            for ticket in batch.tickets() {
                let refusal = if batch.is_pushed() { unknown() } else { given_up() };
                commands.push(Command::AnswerCommit { ticket, result: Err(refusal) });
            }
        }
        for (ticket, _) in self.waiting {
            commands.push(Command::AnswerCommit { ticket, result: Err(given_up()) });
        }
    }

    pub(super) fn is_in_flight(&self, id: Work) -> bool {
        self.in_flight.contains_key(&id)
    }

    /// Returns true if a small batch has begun, and will be pushed once it is resolved.
    pub(super) fn is_about_to_push(&self) -> bool {
        self.in_flight.values().any(|batch| !batch.is_pushed() && batch.bytes() <= PROMPT_BYTES)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(super) const fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    pub(super) const fn begun(&self) -> u64 {
        self.begun
    }

    pub(super) const fn committed(&self) -> u64 {
        self.committed
    }
}
