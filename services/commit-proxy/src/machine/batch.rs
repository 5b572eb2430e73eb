//! One batch, and its stages from the request for a version to the clients' responses.

use plinth_api::commit_proxy::{Assignment, Committed};
use plinth_api::log::Entry;
use plinth_api::resolver::{Footprint, Resolution, Verdict};
use plinth_api::sequencer::{BatchReport, CommitVersion};
use plinth_types::{Epoch, KeyRange, Version, Versionstamp};

use super::progress::LoggedBatch;
use crate::by_tag::ByTag;
use crate::command::{Command, Ticket};
use crate::last_change;
use crate::leases;
use crate::numbering::Numbering;
use crate::refusal::Refusal;
use crate::transaction::Transaction;

/// A batch passes each stage once, in this order. The verdicts are in the order of its transactions.
#[derive(Clone, Debug)]
enum Stage {
    Versioning,
    Resolving(CommitVersion),
    /// From here on, a recovery may keep the batch even if this proxy dies.
    Pushing(CommitVersion, Vec<Verdict>),
    Reporting(CommitVersion, Vec<Verdict>),
}

/// Transactions that commit together.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    transactions: Vec<(Ticket, Transaction)>,
    /// Their number, with each member of a group counted as one.
    len: usize,
    /// The size of their keys and values.
    bytes: usize,
    stage: Stage,
    /// The version of the last change of a user's key, once the batch is resolved.
    last_change: Option<Version>,
}

/// The outcome of a batch's conflict checks.
pub(super) struct ResolvedBatch {
    pub(super) version: Version,
    /// One entry for each log.
    pub(super) entries: Vec<Entry>,
    /// The storages' work for all transactions, and for those that commit.
    pub(super) admitted_work: u64,
    pub(super) committed_work: u64,
}

impl Batch {
    pub(super) fn new(transactions: Vec<(Ticket, Transaction)>) -> Batch {
        let bytes = transactions.iter().map(|(_, transaction)| transaction.bytes).sum();
        let len = transactions.iter().map(|(_, it)| usize::from(it.members)).sum();
        Batch { transactions, len, bytes, stage: Stage::Versioning, last_change: None }
    }

    /// Returns the number of transactions as the sequencer and the resolvers count them: one for each member of a group.
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.transactions.is_empty()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if a log may have the batch.
    pub(super) const fn is_pushed(&self) -> bool {
        matches!(self.stage, Stage::Pushing(..) | Stage::Reporting(..))
    }

    pub(super) fn tickets(&self) -> impl Iterator<Item = Ticket> {
        self.transactions.iter().map(|(ticket, _)| *ticket)
    }

    /// Takes the batch's place in the order of commits, and returns a request for each resolver.
    pub(super) fn place(&mut self, members: &Assignment, place: CommitVersion) -> Vec<Resolution> {
        assert!(matches!(self.stage, Stage::Versioning), "a batch is given one place");
        self.stage = Stage::Resolving(place);

        let mut numbering = Numbering::new(place.version, self.len());
        for (_, transaction) in &mut self.transactions {
            let stamp = numbering.advance(transaction.members);
            transaction.stamp(stamp);
        }

        let requests = members.resolvers.iter().map(|resolver| Resolution {
            epoch: members.epoch,
            prev: place.prev,
            version: place.version,
            transactions: self.footprints(&resolver.range),
        });
        requests.collect()
    }

    /// Returns a footprint for each version, because a resolver derives the versions of writes from their positions. A group is
    /// judged once, at its last version, and its earlier footprints are empty.
    fn footprints(&self, keys: &KeyRange) -> Vec<Footprint> {
        let empty = || Footprint { read_version: None, reads: Vec::new(), writes: Vec::new() };
        let mut footprints = Vec::with_capacity(self.len);
        for (_, transaction) in &self.transactions {
            footprints.extend((1..transaction.members).map(|_| empty()));
            footprints.push(transaction.footprint(keys));
        }
        footprints
    }

    /// Takes each resolver's verdicts, and moves the mutations of the accepted transactions into the logs' entries.
    pub(super) fn resolve(
        &mut self,
        members: &Assignment,
        verdicts: &[Vec<Verdict>],
        known_committed: Version,
    ) -> ResolvedBatch {
        let Stage::Resolving(place) = self.stage else {
            panic!("a batch is resolved once, after it was given a place");
        };

        // A transaction commits only if every resolver accepts it.
        let (mut least, mut end) = (Vec::with_capacity(self.transactions.len()), 0);
        for (_, transaction) in &self.transactions {
            end += usize::from(transaction.members);
            least.push(verdicts.iter().map(|list| list[end - 1]).min().unwrap_or(Verdict::Commit));
        }

        let (mut admitted_work, mut committed_work) = (0, 0);
        for ((_, transaction), verdict) in self.transactions.iter().zip(&least) {
            let work = transaction.work();
            admitted_work += work;
            committed_work += if *verdict == Verdict::Commit { work } else { 0 };
        }

        let numbering = Numbering::new(place.version, self.len());
        self.last_change = last_change::record(&mut self.transactions, &least, numbering);
        for (_, transaction) in &mut self.transactions {
            leases::name_leases(&mut transaction.mutations);
            leases::omit_lease_rows(&mut transaction.mutations);
        }
        let by_tag = ByTag::committed(&mut self.transactions, &least, numbering, &members.shards);
        self.stage = Stage::Pushing(place, least);

        let entries = members.logs.iter().map(|log| Entry {
            epoch: members.epoch,
            prev: place.prev,
            version: place.version,
            known_committed,
            messages: by_tag.for_log(&log.tags),
            traceparent: None,
            row_fields: true,
        });
        let entries = entries.collect();
        ResolvedBatch { version: place.version, entries, admitted_work, committed_work }
    }

    /// Records that a quorum of every tag's logs has synced the batch.
    pub(super) fn mark_logged(&mut self, epoch: Epoch) -> LoggedBatch {
        let Stage::Pushing(place, verdicts) = &mut self.stage else {
            panic!("a batch is logged once, after it was resolved");
        };
        let (place, verdicts) = (*place, std::mem::take(verdicts));
        let has_changes = verdicts.contains(&Verdict::Commit);
        self.stage = Stage::Reporting(place, verdicts);

        let CommitVersion { prev, version, .. } = place;
        LoggedBatch {
            report: BatchReport { epoch, version, prev, last_change: self.last_change },
            has_changes,
            is_system: self.transactions.iter().any(|(_, transaction)| transaction.system),
            is_empty: self.is_empty(),
        }
    }

    /// Responds to the clients. Returns the batch's version, and how many of its transactions have committed.
    pub(super) fn respond(self, commands: &mut Vec<Command>) -> (Version, u64) {
        let Batch { transactions, len, stage: Stage::Reporting(place, verdicts), .. } = self else {
            panic!("a batch's clients get their responses after it was logged");
        };

        let mut numbering = Numbering::new(place.version, len);
        let mut committed = 0;
        for ((ticket, transaction), verdict) in transactions.into_iter().zip(verdicts) {
            let Versionstamp { version, index } = numbering.advance(transaction.members);
            let result = match Refusal::of_verdict(verdict) {
                None => {
                    committed += u64::from(transaction.members);
                    Ok(Committed { version, index })
                }
                Some(refusal) => Err(refusal),
            };
            commands.push(Command::AnswerCommit { ticket, result });
        }
        (place.version, committed)
    }
}
