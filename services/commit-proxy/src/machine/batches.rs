//! Which transactions go together in a batch, and when.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::sequencer::CommitVersionRequest;
use plinth_types::CommittedAttempts;

use super::own_versions::RESERVE;
use super::{Batch, CommitProxy, ServedEpoch, Stage};
use crate::Limits;
use crate::command::{Command, Ticket};
use crate::numbering::Numbering;
use crate::transaction::Transaction;

impl CommitProxy {
    /// A lone transaction goes at once. While a batch is under way the next one collects. It only begins beside the
    /// other if it is full or has waited for long, and once that one is with the logs.
    pub(super) fn start_batches(&mut self, commands: &mut Vec<Command>) {
        while let Some(transactions) = self.next_transactions() {
            self.start_batch(transactions, commands);
        }
        let (now, wait) = (self.now, self.limits.news_wait);
        if self.served.as_mut().is_some_and(|served| served.must_tell_logs(now, wait)) {
            self.start_batch(vec![], commands);
        }
    }

    fn next_transactions(&mut self) -> Option<Vec<(Ticket, Transaction)>> {
        let Limits {
            batch_transactions, batch_bytes, batches, under_way_bytes, batch_wait, ..
        } = self.limits;
        let batch_transactions = batch_transactions.min(CommittedAttempts::LIMIT);
        let now = self.now;
        let served = self.served.as_mut()?;
        let with_transactions =
            || served.batches.values().filter(|batch| !batch.transactions.is_empty());
        let collecting = with_transactions()
            .any(|batch| matches!(batch.stage, Stage::Versioning | Stage::Resolving(_)));
        let (count, under_way) = with_transactions()
            .fold((0, 0), |(count, bytes), batch| (count + 1, bytes + batch.bytes));
        let is_full = served.waiting.len() >= usize::from(batch_transactions)
            || served.waiting_bytes >= batch_bytes;
        let must_go = is_full || now >= served.waiting_since + batch_wait;
        if collecting || (count > 0 && !must_go) || count >= batches || under_way >= under_way_bytes
        {
            return None;
        }
        let mut taken = Vec::new();
        let mut bytes = 0;
        while let Some((_, next)) = served.waiting.front() {
            let alone = |(_, transaction): &(Ticket, Transaction)| transaction.system;
            let full = taken.len() >= usize::from(batch_transactions)
                || bytes + next.bytes > batch_bytes
                || next.system
                || taken.first().is_some_and(alone);
            if full && !taken.is_empty() {
                break;
            }
            bytes += next.bytes;
            taken.extend(served.waiting.pop_front());
        }
        served.waiting_bytes -= bytes;
        served.waiting_since = now;
        (!taken.is_empty()).then_some(taken)
    }

    fn start_batch(
        &mut self,
        transactions: Vec<(Ticket, Transaction)>,
        commands: &mut Vec<Command>,
    ) {
        let batch = self.next_work();
        let (proxy, now) = (self.incarnation, self.now);
        let Some(served) = &mut self.served else { return };
        if transactions.is_empty() {
            // Counted as carried from now on: an empty batch calls for no other.
            served.pushed_known_committed = served.known_committed;
            (served.news_since, served.news_is_urgent) = (None, false);
        }
        let members = Arc::clone(&served.members);
        let needed = Numbering::versions_needed(&members, transactions.len());
        let place = served.own_versions.as_mut().and_then(|own| own.next(now, needed));
        let request = place.is_none().then(|| {
            served.requests += 1;
            CommitVersionRequest {
                epoch: members.epoch,
                proxy,
                request: served.requests,
                reserve: if members.is_only_proxy { RESERVE } else { needed - 1 },
            }
        });
        let tickets = transactions.iter().map(|(ticket, _)| *ticket).collect();
        let bytes = transactions.iter().map(|(_, transaction)| transaction.bytes).sum();
        served.batches.insert(
            batch,
            Batch { transactions, bytes, stage: Stage::Versioning, last_change: None },
        );
        commands.push(Command::Begin { batch, tickets, members, request });
        if let Some(place) = place {
            commands.extend(self.placed(batch, place));
        }
    }
}

impl ServedEpoch {
    /// Lets a transaction wait for a batch.
    pub(super) fn wait(&mut self, now: Duration, ticket: Ticket, transaction: Transaction) {
        if self.waiting.is_empty() {
            self.waiting_since = now;
        }
        self.throttle.admit(transaction.work());
        self.waiting_bytes += transaction.bytes;
        self.begun += u64::from(transaction.begins);
        self.waiting.push_back((ticket, transaction));
    }

    /// Whether an empty batch is due: nothing else carries the news that the last change is committed, and nothing has
    /// come for a while.
    fn must_tell_logs(&mut self, now: Duration, wait: Duration) -> bool {
        let is_last = self.batches.is_empty()
            && self.waiting.is_empty()
            && self.newest_change > self.pushed_known_committed;
        if !is_last {
            self.news_since = None;
            return false;
        }
        let since = *self.news_since.get_or_insert(now);
        self.news_is_urgent || now >= since + wait
    }
}
