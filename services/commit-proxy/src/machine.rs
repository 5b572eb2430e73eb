//! The commit proxy's state: what waits, which batches and read rounds are under way, and what is
//! known to be committed. Events come in, commands go out; the driver carries them out.

mod admission;
mod batches;
mod own_versions;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use plinth_api::commit_proxy::{Assignment, Committed, Opening, Status};
use plinth_api::log::Entry;
use plinth_api::resolver::{Resolution, Verdict};
use plinth_api::sequencer::{BatchReport, CommitVersion, LatestCommit};
use plinth_api::{Acceptance, ChangeTracker, EpochFence, FenceError};
use plinth_types::{Epoch, Incarnation, VERSIONS_PER_SECOND, Version, Versionstamp};

use self::admission::HeldCommits;
use self::own_versions::OwnVersions;
use crate::Limits;
use crate::by_tag::ByTag;
use crate::command::{Command, PeerFailure, Ticket, Work};
use crate::last_change;
use crate::numbering::Numbering;
use crate::refusal::Refusal;
use crate::throttle::Throttle;
use crate::transaction::Transaction;

#[derive(Clone, Debug)]
enum Stage {
    Versioning,
    Resolving(CommitVersion),
    /// From here on, its fate is the logs'. One verdict a transaction.
    Pushing(CommitVersion, Vec<Verdict>),
    Reporting(CommitVersion, Vec<Verdict>),
}

#[derive(Clone, Debug)]
struct Batch {
    transactions: Vec<(Ticket, Transaction)>,
    /// Of their keys and values.
    bytes: usize,
    stage: Stage,
    /// The version of its last change of a user's key, once it is resolved.
    last_change: Option<Version>,
}

/// What belongs to the epoch served.
#[derive(Clone, Debug)]
struct ServedEpoch {
    members: Arc<Assignment>,
    open: bool,
    /// The number of the last request to the sequencer.
    requests: u64,
    waiting: VecDeque<(Ticket, Transaction)>,
    waiting_bytes: usize,
    /// Since when the first of them waits, about.
    waiting_since: Duration,
    batches: BTreeMap<Work, Batch>,
    /// Every log has everything up to here, and every new read version is at least this one.
    known_committed: Version,
    /// What the newest push carried of it.
    pushed_known_committed: Version,
    /// The newest committed version of a batch that changes something.
    newest_change: Version,
    /// Since when that is the last news, and no batch has carried it to the logs.
    news_since: Option<Duration>,
    /// Whether the news is about the system transaction, which waits for it.
    news_is_urgent: bool,
    /// The newest version that the sequencer was told to be committed.
    reported: Version,
    /// Only where it is the epoch's only proxy.
    own_versions: Option<OwnVersions>,
    /// The last change among this proxy's batches. With several proxies, only the sequencer knows the epoch's.
    changes: ChangeTracker,
    transactions: u64,
    waiting_reads: Vec<Ticket>,
    round: Option<(Work, Vec<Ticket>)>,
    throttle: Throttle,
    held: HeldCommits,
    held_bytes: usize,
    begun: u64,
    /// Why no data may be added.
    no_room: Option<String>,
}

/// The epoch's only proxy reports to the sequencer once in so many versions, about a second, and when nothing follows.
/// The sequencer hands out no versions too far above what it knows to be committed.
const REPORTED_VERSIONS: u64 = VERSIONS_PER_SECOND;

/// The state.
#[derive(Clone, Debug)]
pub struct CommitProxy {
    limits: Limits,
    incarnation: Incarnation,
    fence: EpochFence,
    served: Option<ServedEpoch>,
    works: u64,
    /// The time, since some moment: it never goes back.
    now: Duration,
    /// Why the process ends.
    ended: Option<String>,
}

impl CommitProxy {
    /// Serves no epoch yet.
    #[must_use]
    pub fn new(limits: Limits, incarnation: Incarnation) -> CommitProxy {
        CommitProxy {
            limits,
            incarnation,
            fence: EpochFence::default(),
            served: None,
            works: 0,
            now: Duration::ZERO,
            ended: None,
        }
    }

    /// What time it is, for all that follows: the time since some moment, never less than before.
    pub fn set_time(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    /// Takes up an epoch, closed; what was under way in the one before is given up. A director may
    /// repeat its assignment; that changes nothing.
    ///
    /// # Errors
    /// The epoch is not above the one served, or the assignment is not possible.
    pub fn assign(&mut self, assignment: Assignment) -> Result<Vec<Command>, Refusal> {
        let mut fence = self.fence;
        if fence.take(assignment.epoch, assignment.director)? == Acceptance::Again {
            return Ok(vec![]);
        }
        check_assignment(&assignment)?;
        self.fence = fence;
        let mut commands = Vec::new();
        if let Some(ended) = self.served.take() {
            let reason = format!("epoch {} has begun", assignment.epoch);
            ended.give_up(&reason, &mut commands);
        }
        let recovery_version = assignment.recovery_version;
        let own = || OwnVersions::new(recovery_version, assignment.first_version);
        let own_versions = assignment.is_only_proxy.then(own);
        self.served = Some(ServedEpoch {
            members: Arc::new(assignment),
            open: false,
            requests: 0,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            waiting_since: Duration::ZERO,
            batches: BTreeMap::new(),
            known_committed: recovery_version,
            pushed_known_committed: recovery_version,
            newest_change: recovery_version,
            news_since: None,
            news_is_urgent: false,
            reported: recovery_version,
            own_versions,
            changes: ChangeTracker::new(recovery_version),
            transactions: 0,
            waiting_reads: Vec::new(),
            round: None,
            throttle: Throttle::default(),
            held: HeldCommits::default(),
            held_bytes: 0,
            begun: 0,
            no_room: None,
        });
        Ok(commands)
    }

    /// Opens to clients.
    ///
    /// # Errors
    /// The order comes from another epoch or another director.
    pub fn open(&mut self, opening: &Opening) -> Result<(), Refusal> {
        self.fence.holds(opening.epoch, opening.director)?;
        self.served_epoch(opening.epoch)?.open = true;
        Ok(())
    }

    /// Takes a transaction.
    pub fn commit(
        &mut self,
        ticket: Ticket,
        epoch: Epoch,
        transaction: Transaction,
    ) -> Vec<Command> {
        if let Err(refusal) = self.accept(ticket, epoch, transaction) {
            return vec![Command::AnswerCommit { ticket, result: Err(refusal) }];
        }
        let mut commands = Vec::new();
        self.start_batches(&mut commands);
        commands
    }

    fn accept(
        &mut self,
        ticket: Ticket,
        epoch: Epoch,
        transaction: Transaction,
    ) -> Result<(), Refusal> {
        let Limits { waiting_transactions, waiting_bytes, .. } = self.limits;
        let now = self.now;
        let served = self.served_epoch(epoch)?;
        if !served.open && !transaction.system {
            return Err(Refusal::Closed(epoch));
        }
        transaction.check_level(served.members.row_fields, served.members.large_values)?;
        if let Some(why) = &served.no_room
            && transaction.adds_data()
        {
            return Err(Refusal::NoRoom { why: why.clone() });
        }
        let bytes = served.waiting_bytes + served.held_bytes + transaction.bytes;
        // System traffic is exempt from backpressure.
        let waiting = served.waiting.len() + served.held.len();
        let full = waiting >= waiting_transactions || bytes > waiting_bytes;
        if full && !transaction.system {
            return Err(Refusal::Full { waiting });
        }
        if transaction.system {
            served.wait(now, ticket, transaction);
        } else {
            served.held_bytes += transaction.bytes;
            served.held.push(now, ticket, transaction);
            served.admit(now);
        }
        Ok(())
    }

    /// Takes a request for a read version, for `count` transactions. It is served by a round that
    /// begins after it came.
    pub fn read_version(&mut self, ticket: Ticket, epoch: Epoch, count: u32) -> Vec<Command> {
        let most = self.limits.waiting_reads;
        let accepted = self.served_epoch(epoch).and_then(|served| {
            if !served.open {
                return Err(Refusal::Closed(epoch));
            }
            if served.waiting_reads.len() >= most {
                return Err(Refusal::Full { waiting: most });
            }
            served.waiting_reads.push(ticket);
            served.begun += u64::from(count.max(1));
            Ok(())
        });
        if let Err(refusal) = accepted {
            return vec![Command::AnswerRead { ticket, result: Err(refusal) }];
        }
        let mut commands = Vec::new();
        self.start_round(&mut commands);
        commands
    }

    /// The sequencer has given a batch its place, or reserved more versions.
    pub fn versioned(&mut self, batch: Work, answer: CommitVersion) -> Vec<Command> {
        let Some(served) = &mut self.served else { return vec![] };
        let Some(found) = served.batches.get(&batch) else { return vec![] };
        let needed = Numbering::versions_needed(&served.members, found.transactions.len());
        let is_possible =
            answer.version > answer.prev && answer.prev >= served.members.recovery_version;
        let place = match &mut served.own_versions {
            _ if !is_possible => None,
            None => {
                // The sequencer's next batch follows the last version that it reserved for this one.
                let version = answer.version.max(answer.reserved);
                let has_enough = version >= answer.version.plus(needed - 1);
                has_enough.then_some(CommitVersion { version, ..answer })
            }
            Some(own) => {
                own.reserve(answer);
                own.next(self.now, needed)
            }
        };
        let Some(place) = place else {
            let peer = served.members.sequencer.service.clone();
            let detail = format!("answered ({}, {})", answer.prev, answer.version);
            return self.failed(batch, PeerFailure { peer, detail, is_superseded: false });
        };
        self.placed(batch, place)
    }

    /// A batch has its place in the order of commits.
    fn placed(&mut self, batch: Work, place: CommitVersion) -> Vec<Command> {
        let Some(served) = &mut self.served else { return vec![] };
        let Some(found) = served.batches.get_mut(&batch) else { return vec![] };
        assert!(matches!(found.stage, Stage::Versioning), "a batch is given one place");
        let members = Arc::clone(&served.members);
        found.stage = Stage::Resolving(place);
        let numbering = Numbering::new(&members, place.version, found.transactions.len());
        for (index, (_, transaction)) in (0u16..).zip(&mut found.transactions) {
            transaction.stamp(numbering.stamp(index));
        }
        let requests = members
            .resolvers
            .iter()
            .map(|resolver| Resolution {
                epoch: members.epoch,
                prev: place.prev,
                version: place.version,
                transactions: found
                    .transactions
                    .iter()
                    .map(|(_, transaction)| transaction.footprint(&resolver.range))
                    .collect(),
            })
            .collect();
        vec![Command::Resolve { batch, members, requests }]
    }

    /// Every resolver has decided; `verdicts` has a list for each.
    pub fn resolved(&mut self, batch: Work, verdicts: &[Vec<Verdict>]) -> Vec<Command> {
        let Some(served) = &mut self.served else { return vec![] };
        let Some(found) = served.batches.get_mut(&batch) else { return vec![] };
        let Stage::Resolving(place) = found.stage else {
            panic!("batch {batch:?} is decided once, after it was given a place");
        };
        let members = Arc::clone(&served.members);
        let expected = found.transactions.len();
        if let Some((resolver, list)) =
            members.resolvers.iter().zip(verdicts).find(|(_, list)| list.len() != expected)
        {
            let detail = format!("answered {} verdicts for {expected} transactions", list.len());
            let peer = resolver.peer.service.clone();
            return self.failed(batch, PeerFailure { peer, detail, is_superseded: false });
        }
        let least: Vec<Verdict> = (0..expected)
            .map(|index| verdicts.iter().map(|list| list[index]).min().unwrap_or(Verdict::Commit))
            .collect();
        let (mut admitted, mut committed) = (0, 0);
        for ((_, transaction), verdict) in found.transactions.iter().zip(&least) {
            let work = transaction.work();
            admitted += work;
            committed += if *verdict == Verdict::Commit { work } else { 0 };
        }
        served.throttle.resolved(self.now, place.version, admitted, committed);
        let numbering = Numbering::new(&members, place.version, expected);
        if members.records_last_change {
            found.last_change = last_change::record(&mut found.transactions, &least, numbering);
        }
        let by_tag = ByTag::committed(
            &mut found.transactions,
            &least,
            numbering,
            &members.shards,
            members.row_fields,
        );
        found.stage = Stage::Pushing(place, least);
        let known_committed = served.known_committed;
        served.pushed_known_committed = known_committed;
        let entries = members
            .logs
            .iter()
            .map(|log| Entry {
                epoch: members.epoch,
                prev: place.prev,
                version: place.version,
                known_committed,
                messages: by_tag.for_log(&log.tags),
                traceparent: None,
                row_fields: members.row_fields,
            })
            .collect();
        // Conflicts have made room.
        served.admit(self.now);
        let mut commands = vec![Command::Push { batch, members, entries }];
        self.start_batches(&mut commands);
        commands
    }

    /// Every log has the batch on disk, and so everything before it: it is committed.
    pub fn logged(&mut self, batch: Work) -> Vec<Command> {
        let Some(served) = &mut self.served else { return vec![] };
        let Some(found) = served.batches.get_mut(&batch) else { return vec![] };
        let Stage::Pushing(place, verdicts) = &mut found.stage else {
            panic!("batch {batch:?} is pushed once, after it was decided");
        };
        let (place, verdicts) = (*place, std::mem::take(verdicts));
        let is_system = found.transactions.iter().any(|(_, transaction)| transaction.system);
        if verdicts.contains(&Verdict::Commit) {
            served.newest_change = served.newest_change.max(place.version);
            served.news_is_urgent |= is_system;
        }
        let is_empty = found.transactions.is_empty();
        found.stage = Stage::Reporting(place, verdicts);
        let members = Arc::clone(&served.members);
        let request = BatchReport {
            epoch: members.epoch,
            version: place.version,
            prev: place.prev,
            last_change: found.last_change,
        };
        served.changes.record(&request);
        let is_told_lately = place.version < served.reported.plus(REPORTED_VERSIONS);
        if members.is_only_proxy && is_told_lately && !is_system && !is_empty {
            return self.reported(batch);
        }
        served.reported = served.reported.max(place.version);
        vec![Command::Report { batch, members, request }]
    }

    /// Every new read version is at least this one: now the batch's clients may know that it
    /// is committed.
    pub fn reported(&mut self, batch: Work) -> Vec<Command> {
        let mut commands = Vec::new();
        let Some(served) = &mut self.served else { return commands };
        let Some(found) = served.batches.remove(&batch) else { return commands };
        let Stage::Reporting(place, verdicts) = found.stage else {
            panic!("batch {batch:?} is answered once, after it was logged");
        };
        // Only now, since logs and storages pass it on: a client that sees it must not read an earlier version next.
        served.known_committed = served.known_committed.max(place.version);
        let numbering = Numbering::new(&served.members, place.version, found.transactions.len());
        for (index, ((ticket, _), verdict)) in
            (0u16..).zip(found.transactions.into_iter().zip(verdicts))
        {
            let result = match Refusal::of_verdict(verdict) {
                None => {
                    served.transactions += 1;
                    let Versionstamp { version, index } = numbering.stamp(index);
                    Ok(Committed { version, index })
                }
                Some(refusal) => Err(refusal),
            };
            commands.push(Command::AnswerCommit { ticket, result });
        }
        self.start_batches(&mut commands);
        commands
    }

    /// Every log has confirmed the epoch. The version is the sequencer's; without one this proxy knows it, since all
    /// commits of the epoch are its own.
    pub fn read(&mut self, round: Work, latest: Option<LatestCommit>) -> Vec<Command> {
        let mut commands = Vec::new();
        let Some(served) = &mut self.served else { return commands };
        let Some((_, tickets)) = served.round.take_if(|(under_way, _)| *under_way == round) else {
            return commands;
        };
        let version = served.known_committed;
        let own = LatestCommit { version, last_change: served.changes.last_change(version) };
        let answer = |ticket| Command::AnswerRead { ticket, result: Ok(latest.unwrap_or(own)) };
        commands.extend(tickets.into_iter().map(answer));
        self.start_round(&mut commands);
        commands
    }

    /// A peer of the epoch has failed a batch or a round. Without it the epoch can't go on, and the
    /// chain of versions has a hole: everybody waiting is answered, and the process ends.
    pub fn failed(&mut self, work: Work, failure: PeerFailure) -> Vec<Command> {
        let mut commands = Vec::new();
        let under_way = |served: &mut ServedEpoch| {
            served.batches.contains_key(&work)
                || served.round.as_ref().is_some_and(|(round, _)| *round == work)
        };
        if let Some(served) = self.served.take_if(under_way) {
            let PeerFailure { peer, detail, .. } = failure;
            let reason = format!("epoch {}: {peer} failed: {detail}", served.members.epoch);
            served.give_up(&reason, &mut commands);
            commands.push(Command::Exit { reason: reason.clone(), suspect: peer });
            self.ended = Some(reason);
        }
        commands
    }

    /// Returns the newest version that this proxy knows to be committed. Every later read version is at least as high.
    ///
    /// The logs need not confirm the epoch for this, because a commit survives every recovery.
    ///
    /// # Errors
    /// The proxy does not serve this epoch, or is not open.
    pub fn known_committed(&mut self, epoch: Epoch) -> Result<Version, Refusal> {
        let served = self.served_epoch(epoch)?;
        if served.open { Ok(served.known_committed) } else { Err(Refusal::Closed(epoch)) }
    }

    /// Whether somebody still waits for a batch.
    #[must_use]
    pub fn is_under_way(&self, batch: Work) -> bool {
        self.served.as_ref().is_some_and(|served| served.batches.contains_key(&batch))
    }

    /// Returns true if this round of read versions is in flight.
    pub(crate) fn is_reading(&self, round: Work) -> bool {
        self.served.as_ref().and_then(|it| it.round.as_ref()).is_some_and(|it| it.0 == round)
    }

    /// Where it stands.
    #[must_use]
    pub fn status(&self) -> Status {
        let served = self.served.as_ref();
        Status {
            epoch: self.fence.epoch(),
            open: served.is_some_and(|served| served.open),
            committed: served.map_or(Version::ZERO, |served| served.known_committed),
            transactions: served.map_or(0, |served| served.transactions),
            begun: served.map_or(0, |served| served.begun),
            per_second: served.and_then(|served| served.held.throttling).map(|it| it.per_second),
        }
    }

    fn served_epoch(&mut self, epoch: Epoch) -> Result<&mut ServedEpoch, Refusal> {
        if let Some(reason) = &self.ended {
            return Err(Refusal::GivenUp { reason: reason.clone() });
        }
        self.fence.serves(epoch)?;
        let serving = self.fence.epoch();
        self.served.as_mut().ok_or_else(|| FenceError::NotBegun { asked: epoch, serving }.into())
    }

    fn next_work(&mut self) -> Work {
        self.works += 1;
        Work(self.works)
    }

    fn start_round(&mut self, commands: &mut Vec<Command>) {
        let round = self.next_work();
        let Some(served) = &mut self.served else { return };
        if served.round.is_some() || served.waiting_reads.is_empty() {
            return;
        }
        let tickets = std::mem::take(&mut served.waiting_reads);
        served.round = Some((round, tickets.clone()));
        let members = Arc::clone(&served.members);
        commands.push(Command::AskReadVersion { round, tickets, members });
    }
}

impl ServedEpoch {
    /// Answers everybody as well as can be: what no log was given will never be committed, of what
    /// the logs were given nobody knows. That goes for what the resolvers refused there, too: it may
    /// have been for an earlier attempt at the same, whose fate a refusal would call decided.
    fn give_up(self, reason: &str, commands: &mut Vec<Command>) {
        let given_up = || Refusal::GivenUp { reason: reason.to_owned() };
        let unknown = || Refusal::Unknown { reason: reason.to_owned() };
        for batch in self.batches.into_values() {
            let had_no_effect = matches!(batch.stage, Stage::Versioning | Stage::Resolving(_));
            let refusal = || if had_no_effect { given_up() } else { unknown() };
            for (ticket, _) in batch.transactions {
                commands.push(Command::AnswerCommit { ticket, result: Err(refusal()) });
            }
        }
        let waiting = self.waiting.into_iter().map(|(ticket, _)| ticket);
        for ticket in waiting.chain(self.held.into_tickets()) {
            commands.push(Command::AnswerCommit { ticket, result: Err(given_up()) });
        }
        let in_flight = self.round.map(|(_, tickets)| tickets).unwrap_or_default();
        for ticket in in_flight.into_iter().chain(self.waiting_reads) {
            commands.push(Command::AnswerRead { ticket, result: Err(given_up()) });
        }
    }
}

/// An assignment must be one with which commits can go on.
fn check_assignment(assignment: &Assignment) -> Result<(), Refusal> {
    let Assignment { recovery_version, first_version, resolvers, logs, shards, .. } = assignment;
    let problem = if first_version <= recovery_version {
        format!("first_version {first_version} must be above recovery_version {recovery_version}")
    } else if resolvers.is_empty() {
        "resolvers must not be empty".to_owned()
    } else if logs.is_empty() {
        "logs must not be empty".to_owned()
    } else if let Some(tag) =
        shards.tags().into_iter().find(|tag| !logs.iter().any(|log| log.tags.contains(tag)))
    {
        format!("no log holds tag {tag}")
    } else if let Some(problem) = shards.problems().first() {
        format!("shards: {problem}")
    } else {
        return Ok(());
    };
    Err(Refusal::Assignment { problem })
}

#[cfg(test)]
mod tests;
