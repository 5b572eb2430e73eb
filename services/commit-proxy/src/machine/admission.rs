//! Admission control: commits wait here while the storages are too far behind. Reads never do.

use std::collections::VecDeque;
use std::time::Duration;

use plinth_api::commit_proxy::{Rate, RateAnswer, StorageStage, Throttling};

use super::{CommitProxy, ServedEpoch};
use crate::command::{Command, Ticket};
use crate::refusal::Refusal;
use crate::transaction::Transaction;

/// One small commit is admitted this often even if the storages make no progress, so that leases can be renewed.
const TRICKLE: Duration = Duration::from_millis(100);
/// Throttling is reported if commits were held back for over a quarter of a period of this length.
const PERIOD: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
struct Queue {
    /// Each with the time of its arrival.
    commits: VecDeque<(Ticket, Transaction, Duration)>,
    /// The work admitted from this queue since the other one was last empty.
    served: u64,
}

/// The commits that wait for admission.
#[derive(Clone, Debug, Default)]
pub(super) struct HeldCommits {
    small: Queue,
    large: Queue,
    last_small: Duration,
    period: Period,
    pub(super) throttling: Option<Throttling>,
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
    pub(super) fn len(&self) -> usize {
        self.small.commits.len() + self.large.commits.len()
    }

    pub(super) fn push(&mut self, now: Duration, ticket: Ticket, transaction: Transaction) {
        let is_small = transaction.is_small() || transaction.is_batch_of_renewals();
        let queue = if is_small { &mut self.small } else { &mut self.large };
        queue.commits.push_back((ticket, transaction, now));
    }

    pub(super) fn into_tickets(self) -> impl Iterator<Item = Ticket> {
        self.small.commits.into_iter().chain(self.large.commits).map(|(ticket, ..)| ticket)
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

impl CommitProxy {
    /// Takes the director's report of the storages.
    ///
    /// # Errors
    /// The report comes from another epoch or another director.
    pub fn set_rate(&mut self, rate: &Rate) -> Result<Vec<Command>, Refusal> {
        self.fence.holds(rate.epoch, rate.director)?;
        let now = self.now;
        let served = self.served_epoch(rate.epoch)?;
        served.throttle.report(now, rate.progress);
        served.no_room.clone_from(&rate.no_room);
        Ok(self.tick())
    }

    /// The state of admission control, for the director.
    #[must_use]
    pub fn rate_answer(&self) -> RateAnswer {
        let served = self.served.as_ref();
        RateAnswer {
            begun: served.map_or(0, |served| served.begun),
            needs_progress: served.is_some_and(|served| served.throttle.needs_report()),
            throttling: served.and_then(|served| served.held.throttling),
        }
    }

    /// Admits the commits that may proceed by now, and refuses those that have waited too long.
    pub fn tick(&mut self) -> Vec<Command> {
        let mut commands = Vec::new();
        let (now, limit) = (self.now, self.limits.rate_wait);
        if let Some(served) = &mut self.served {
            served.admit(now);
            served.refuse_late(now, limit, &mut commands);
        }
        self.start_batches(&mut commands);
        commands
    }

    /// When [`CommitProxy::tick`] has something to do.
    #[must_use]
    pub fn next_tick(&self) -> Option<Duration> {
        let served = self.served.as_ref()?;
        let HeldCommits { small, large, last_small, .. } = &served.held;
        let trickles = small.commits.front().map(|_| *last_small + TRICKLE);
        let oldest = [small, large].into_iter().filter_map(|queue| queue.commits.front());
        let refuses = oldest.map(|(.., since)| *since + self.limits.rate_wait);
        let tells_logs = served.news_since.map(|since| since + self.limits.news_wait);
        let begins = served.waiting_since + self.limits.batch_wait;
        // Past that, it waits for something else than time.
        let begins = Some(begins).filter(|at| !served.waiting.is_empty() && *at > self.now);
        refuses.chain(trickles).chain(tells_logs).chain(begins).min()
    }
}

impl ServedEpoch {
    /// Moves held commits on to the next batch while the windows have room.
    pub(super) fn admit(&mut self, now: Duration) {
        while let Some((ticket, transaction)) =
            self.held.pop(now, self.throttle.full_stage().is_some())
        {
            self.held_bytes -= transaction.bytes;
            self.wait(now, ticket, transaction);
        }
        let waiting_for = self.throttle.full_stage().filter(|_| self.held.len() > 0);
        self.held.measure(now, waiting_for);
    }

    fn refuse_late(&mut self, now: Duration, limit: Duration, commands: &mut Vec<Command>) {
        for queue in [&mut self.held.small, &mut self.held.large] {
            while let Some((ticket, transaction, _)) =
                queue.commits.pop_front_if(|(.., since)| *since + limit <= now)
            {
                self.held_bytes -= transaction.bytes;
                commands.push(Command::AnswerCommit { ticket, result: Err(Refusal::Throttled) });
            }
        }
    }
}
