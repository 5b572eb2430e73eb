//! Admission control: commits wait here while the storages are too far behind. Reads never do.

use std::collections::VecDeque;
use std::time::Duration;

use plinth_api::commit_proxy::{Rate, StorageStage, Throttling};

use super::batch::ResolvedBatch;
use super::batches::Batches;
use crate::Limits;
use crate::command::{Command, Ticket};
use crate::refusal::Refusal;
use crate::throttle::Throttle;
use crate::transaction::Transaction;

/// One small commit is admitted this often even if the storages make no progress, so that leases can be renewed.
const TRICKLE: Duration = Duration::from_millis(100);
/// Throttling is reported if commits were held back for over a quarter of a period of this length.
const PERIOD: Duration = Duration::from_secs(1);

/// Decides whether a commit is refused, is held, or goes on to [`Batches`].
#[derive(Clone, Debug, Default)]
pub(super) struct Admission {
    throttle: Throttle,
    held: HeldCommits,
    /// The reason why no data may be added, if there is one.
    no_room: Option<String>,
}

impl Admission {
    /// Takes a new commit, unless the disks or the queues are full.
    pub(super) fn accept(
        &mut self,
        now: Duration,
        ticket: Ticket,
        transaction: Transaction,
        limits: &Limits,
        batches: &mut Batches,
    ) -> Result<(), Refusal> {
        if let Some(why) = &self.no_room
            && transaction.adds_data()
        {
            return Err(Refusal::NoRoom { why: why.clone() });
        }

        // System traffic is exempt from backpressure.
        if transaction.system {
            self.throttle.admit(transaction.work());
            batches.enqueue(now, ticket, transaction);
            return Ok(());
        }

        // Held as a whole, small writes would wait among the large ones and lose their trickle.
        if transaction.is_divisible && (self.held.len() > 0 || self.throttle.full_stage().is_some())
        {
            return Err(Refusal::Group { why: "the storages are behind" });
        }

        let waiting = batches.waiting() + self.held.len();
        let bytes = batches.waiting_bytes() + self.held.bytes + transaction.bytes;
        if waiting >= limits.waiting_transactions || bytes > limits.waiting_bytes {
            return Err(Refusal::Full { waiting });
        }

        self.held.push(now, ticket, transaction);
        self.admit(now, batches);
        Ok(())
    }

    /// Moves held commits on to the next batch while the windows have free space.
    pub(super) fn admit(&mut self, now: Duration, batches: &mut Batches) {
        while let Some((ticket, transaction)) =
            self.held.pop(now, self.throttle.full_stage().is_some())
        {
            self.throttle.admit(transaction.work());
            batches.enqueue(now, ticket, transaction);
        }

        let waiting_for = self.throttle.full_stage().filter(|_| self.held.len() > 0);
        self.held.measure(now, waiting_for);
    }

    /// Refuses the commits that have been held for `limit`.
    pub(super) fn refuse_late(
        &mut self,
        now: Duration,
        limit: Duration,
        commands: &mut Vec<Command>,
    ) {
        for queue in [&mut self.held.small, &mut self.held.large] {
            while let Some((ticket, transaction, _)) =
                queue.commits.pop_front_if(|(.., since)| *since + limit <= now)
            {
                self.held.bytes -= transaction.bytes;
                commands.push(Command::AnswerCommit { ticket, result: Err(Refusal::Throttled) });
            }
        }
    }

    /// Returns the time at which a held commit is next admitted or refused, if the storages make no progress.
    pub(super) fn next_due(&self, limit: Duration) -> Option<Duration> {
        let HeldCommits { small, large, last_small, .. } = &self.held;
        let trickles = small.commits.front().map(|_| *last_small + TRICKLE);
        let oldest = [small, large].into_iter().filter_map(|queue| queue.commits.front());
        oldest.map(|(.., since)| *since + limit).chain(trickles).min()
    }

    /// Takes the director's report of the storages.
    pub(super) fn record_report(&mut self, now: Duration, rate: &Rate) {
        self.throttle.report(now, rate.progress);
        self.no_room.clone_from(&rate.no_room);
    }

    /// Frees the share of the windows that a batch's refused transactions took.
    pub(super) fn record_resolved(&mut self, now: Duration, batch: &ResolvedBatch) {
        self.throttle.resolved(now, batch.version, batch.admitted_work, batch.committed_work);
    }

    pub(super) fn needs_report(&self) -> bool {
        self.throttle.needs_report()
    }

    pub(super) const fn throttling(&self) -> Option<Throttling> {
        self.held.throttling
    }

    /// Returns the held commits.
    pub(super) fn into_tickets(self) -> impl Iterator<Item = Ticket> {
        let HeldCommits { small, large, .. } = self.held;
        small.commits.into_iter().chain(large.commits).map(|(ticket, ..)| ticket)
    }
}

#[derive(Clone, Debug, Default)]
struct Queue {
    /// Each with the time of its arrival.
    commits: VecDeque<(Ticket, Transaction, Duration)>,
    /// The work admitted from this queue since the other one was last empty.
    served: u64,
}

/// The commits that wait for admission.
#[derive(Clone, Debug, Default)]
struct HeldCommits {
    small: Queue,
    large: Queue,
    /// The size of the keys and values in both queues.
    bytes: usize,
    last_small: Duration,
    period: Period,
    throttling: Option<Throttling>,
}

/// Statistics for [`HeldCommits::throttling`].
#[derive(Clone, Debug, Default)]
struct Period {
    start: Duration,
    admitted: u64,
    held_for: Duration,
    /// The stage that commits have been waiting for, and since when.
    holding: Option<(StorageStage, Duration)>,
    stage: Option<StorageStage>,
}

impl HeldCommits {
    fn len(&self) -> usize {
        self.small.commits.len() + self.large.commits.len()
    }

    fn push(&mut self, now: Duration, ticket: Ticket, transaction: Transaction) {
        self.bytes += transaction.bytes;
        let is_small = transaction.is_small() || transaction.is_batch_of_renewals();
        let queue = if is_small { &mut self.small } else { &mut self.large };
        queue.commits.push_back((ticket, transaction, now));
    }

    /// Takes the next commit. The two queues get equal shares of the work.
    fn pop(&mut self, now: Duration, is_full: bool) -> Option<(Ticket, Transaction)> {
        if self.small.commits.is_empty() || self.large.commits.is_empty() {
            (self.small.served, self.large.served) = (0, 0);
        }
        let takes_small = if is_full {
            now >= self.last_small + TRICKLE
        } else {
            !self.small.commits.is_empty() && self.small.served <= self.large.served
        };
        let queue = match (takes_small, is_full) {
            (true, _) => &mut self.small,
            (false, false) => &mut self.large,
            (false, true) => return None,
        };
        let (ticket, transaction, _) = queue.commits.pop_front()?;
        queue.served += transaction.work();
        self.bytes -= transaction.bytes;
        if takes_small {
            self.last_small = now;
        }
        self.period.admitted += 1;
        Some((ticket, transaction))
    }

    fn measure(&mut self, now: Duration, waiting_for: Option<StorageStage>) {
        let period = &mut self.period;
        if let Some((stage, since)) = period.holding {
            period.held_for += now - since;
            period.stage = Some(stage);
        }
        period.holding = waiting_for.map(|stage| (stage, now));
        let length = now - period.start;
        if length >= PERIOD {
            let per_second = (period.admitted as f64 / length.as_secs_f64()).ceil() as u64;
            let stage = period.stage.filter(|_| period.held_for > length / 4);
            self.throttling = stage.map(|stage| Throttling { stage, per_second });
            *period = Period { start: now, holding: period.holding, ..Period::default() };
        }
    }
}
