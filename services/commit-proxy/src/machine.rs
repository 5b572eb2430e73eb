//! The commit proxy's state machine. Events come in, and commands go out for the driver to execute. No I/O.
//!
//! [`CommitProxy`] checks epochs and connects the owners of an epoch's state, which are the fields of [`ServedEpoch`].
//!
//! Each step of a commit is one method, which returns the command for the next. Several batches may be at different steps.
//!
//! | the driver calls | once | and is told to |
//! |---|---|---|
//! | [`commit`](CommitProxy::commit) | a transaction arrives | ask the sequencer for a batch's version, unless one is reserved |
//! | [`versioned`](CommitProxy::versioned) | the sequencer has responded | ask the resolvers for conflicts |
//! | [`resolved`](CommitProxy::resolved) | every resolver has responded | push the accepted transactions to the logs |
//! | [`logged`](CommitProxy::logged) | a quorum of every tag has synced the batch | report the version to the sequencer |
//! | [`reported`](CommitProxy::reported) | the sequencer knows the version | respond to the clients; the logs then get the [`notice`](CommitProxy::notice) |
//! | [`failed`](CommitProxy::failed) | any of these cannot happen | fail every client and exit, which begins a recovery |
//!
//! A response may arrive after its epoch has ended. Its batch is then unknown, and the response is ignored.

mod admission;
mod batch;
mod batches;
mod own_versions;
mod progress;
mod read_rounds;
mod version_source;

use std::sync::Arc;
use std::time::Duration;

use plinth_api::commit_proxy::{Assignment, Opening, Rate, RateAnswer, Status};
use plinth_api::log::CommitNotice;
use plinth_api::resolver::Verdict;
use plinth_api::sequencer::{CommitVersion, LatestCommit};
use plinth_api::{Acceptance, EpochFence, FenceError};
use plinth_types::{Epoch, Incarnation, Version};

use self::admission::Admission;
use self::batch::Batch;
use self::batches::Batches;
use self::progress::CommitProgress;
use self::read_rounds::ReadRounds;
use self::version_source::VersionSource;
use crate::Limits;
use crate::command::{Command, PeerFailure, Ticket, Work};
use crate::numbering::Numbering;
use crate::refusal::Refusal;
use crate::transaction::Transaction;

/// The state that ends with an epoch.
#[derive(Clone, Debug)]
struct ServedEpoch {
    members: Arc<Assignment>,
    /// False while only the system transaction is accepted.
    open: bool,
    admission: Admission,
    batches: Batches,
    versions: VersionSource,
    progress: CommitProgress,
    reads: ReadRounds,
}

/// The commit proxy's state machine.
#[derive(Clone, Debug)]
pub struct CommitProxy {
    limits: Limits,
    incarnation: Incarnation,
    fence: EpochFence,
    served: Option<ServedEpoch>,
    /// The number of the last [`Work`].
    works: u64,
    /// The time since an arbitrary origin. It never goes back.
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

    /// Sets the time for the following calls, from an arbitrary origin. An earlier time than the last is ignored.
    pub fn set_time(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    /// Joins an epoch, closed to clients, and fails the requests of the previous one. A repeated assignment changes nothing.
    ///
    /// # Errors
    /// The epoch is not above the one served, or the assignment is not possible.
    pub fn assign(&mut self, assignment: Assignment) -> Result<Vec<Command>, Refusal> {
        // Advance a copy of the fence, so that a refused assignment leaves the current epoch in place.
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
        self.served = Some(ServedEpoch::new(assignment, self.incarnation));
        Ok(commands)
    }

    /// Opens to clients.
    ///
    /// # Errors
    /// The request comes from another epoch or another director.
    pub fn open(&mut self, opening: &Opening) -> Result<(), Refusal> {
        self.fence.holds(opening.epoch, opening.director)?;
        self.served_epoch(opening.epoch)?.open = true;
        Ok(())
    }

    /// Takes a transaction, which joins a batch once it is admitted. Exactly one command will respond to `ticket`.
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

    /// Checks that the epoch can take a transaction, and hands it to admission control.
    fn accept(
        &mut self,
        ticket: Ticket,
        epoch: Epoch,
        transaction: Transaction,
    ) -> Result<(), Refusal> {
        let now = self.now;
        let limits = self.limits;
        let served = self.served_epoch(epoch)?;

        // Only the director may commit before the configuration is in storage (invariant 6).
        if !served.open && !transaction.system {
            return Err(Refusal::Closed(epoch));
        }

        served.admission.accept(now, ticket, transaction, &limits, &mut served.batches)
    }

    /// Takes a request for a read version, for `count` transactions. It is served by a round that
    /// begins after it came.
    pub fn read_version(&mut self, ticket: Ticket, epoch: Epoch, count: u32) -> Vec<Command> {
        let limit = self.limits.waiting_reads;
        let accepted = match self.open_epoch(epoch) {
            Ok(served) => served.reads.enqueue(ticket, count, limit),
            Err(refusal) => Err(refusal),
        };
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
        let Some(found) = served.batches.get_mut(batch) else { return vec![] };

        // A response that does not fit the chain of versions cannot be skipped: the next batch would wait for this one.
        let needed = Numbering::versions_needed(found.len());
        let Some(place) = served.versions.accept(answer, self.now, needed) else {
            let peer = served.members.sequencer.service.clone();
            let detail = format!("answered ({}, {})", answer.prev, answer.version);
            return self.failed(batch, PeerFailure { peer, detail, is_superseded: false });
        };

        let members = Arc::clone(&served.members);
        let requests = found.place(&members, place);
        vec![Command::Resolve { batch, members, requests }]
    }

    /// Every resolver has decided; `verdicts` has a list for each.
    pub fn resolved(&mut self, batch: Work, verdicts: &[Vec<Verdict>]) -> Vec<Command> {
        let Some(served) = &mut self.served else { return vec![] };
        let Some(found) = served.batches.get_mut(batch) else { return vec![] };

        // Verdicts are matched to transactions by position, so a list of another length is useless.
        let members = Arc::clone(&served.members);
        let expected = found.len();
        if let Some((resolver, list)) =
            members.resolvers.iter().zip(verdicts).find(|(_, list)| list.len() != expected)
        {
            let detail = format!("answered {} verdicts for {expected} transactions", list.len());
            let peer = resolver.peer.service.clone();
            return self.failed(batch, PeerFailure { peer, detail, is_superseded: false });
        }

        // The batch is pushed even if every transaction has lost, because the logs append only an unbroken chain. Its entries
        // also tell them the newest version that is known to be committed.
        let resolved = found.resolve(&members, verdicts, served.progress.known_committed());
        served.progress.record_pushed(resolved.version);

        // Conflicts may have freed space for held commits.
        served.admission.record_resolved(self.now, &resolved);
        served.admission.admit(self.now, &mut served.batches);

        let mut commands = vec![Command::Push { batch, members, entries: resolved.entries }];
        self.start_batches(&mut commands);
        commands
    }

    /// A quorum of every tag's logs has synced the batch, and so everything before it: it is committed.
    pub fn logged(&mut self, batch: Work) -> Vec<Command> {
        let Some(served) = &mut self.served else { return vec![] };
        let Some(found) = served.batches.get_mut(batch) else { return vec![] };

        // A client that hears of its commit may ask any proxy for a read version next, so the sequencer must know first
        // (invariant 8). The only proxy serves read versions from its own state, and seldom needs to report.
        let logged = found.mark_logged(served.members.epoch);
        let must_report = served.progress.record_logged(&logged, served.members.is_only_proxy);
        if !must_report {
            return self.reported(batch);
        }

        let members = Arc::clone(&served.members);
        vec![Command::Report { batch, members, request: logged.report }]
    }

    /// Every new read version includes the batch, so its clients may now learn that it is committed.
    pub fn reported(&mut self, batch: Work) -> Vec<Command> {
        let mut commands = Vec::new();
        let Some(served) = &mut self.served else { return commands };

        let (now, linger) = (self.now, self.limits.linger);
        let finished = served.batches.finish(batch, &served.members, now, linger, &mut commands);
        let Some(version) = finished else { return commands };

        served.progress.record_committed(version);
        self.start_batches(&mut commands);
        commands
    }

    /// A quorum of one tag's logs has confirmed the epoch. `latest` is the sequencer's version. The epoch's only proxy
    /// needs none, since all commits of the epoch are its own.
    pub fn read(&mut self, round: Work, latest: Option<LatestCommit>) -> Vec<Command> {
        let mut commands = Vec::new();
        let Some(served) = &mut self.served else { return commands };
        let Some(tickets) = served.reads.finish(round) else { return commands };

        let latest = latest.unwrap_or_else(|| served.progress.latest_commit());
        let answer = |ticket| Command::AnswerRead { ticket, result: Ok(latest) };
        commands.extend(tickets.into_iter().map(answer));
        self.start_round(&mut commands);
        commands
    }

    /// A batch or a round has failed, for lack of the sequencer, a resolver or a quorum of the logs. The chain of versions
    /// may now have a hole, so every waiting client gets an error, and the process ends.
    pub fn failed(&mut self, work: Work, failure: PeerFailure) -> Vec<Command> {
        let mut commands = Vec::new();

        // The failure of a call from an earlier epoch must not end this one.
        let is_in_flight = |served: &mut ServedEpoch| {
            served.batches.is_in_flight(work) || served.reads.is_in_flight(work)
        };
        if let Some(served) = self.served.take_if(is_in_flight) {
            let PeerFailure { peer, detail, .. } = failure;
            let reason = format!("epoch {}: {peer} failed: {detail}", served.members.epoch);
            served.give_up(&reason, &mut commands);
            commands.push(Command::Exit { reason: reason.clone(), suspect: peer });
            self.ended = Some(reason);
        }
        commands
    }

    /// Takes the director's report of the storages.
    ///
    /// # Errors
    /// The report comes from another epoch or another director.
    pub fn set_rate(&mut self, rate: &Rate) -> Result<Vec<Command>, Refusal> {
        self.fence.holds(rate.epoch, rate.director)?;
        let now = self.now;
        self.served_epoch(rate.epoch)?.admission.record_report(now, rate);
        Ok(self.tick())
    }

    /// Returns the state of admission control, for the director.
    #[must_use]
    pub fn rate_answer(&self) -> RateAnswer {
        let Some(served) = &self.served else {
            return RateAnswer { begun: 0, needs_progress: false, throttling: None };
        };
        RateAnswer {
            begun: served.begun(),
            needs_progress: served.admission.needs_report(),
            throttling: served.admission.throttling(),
        }
    }

    /// Admits the commits that may proceed by now, refuses those that have waited too long, and begins the batches that are due.
    pub fn tick(&mut self) -> Vec<Command> {
        let mut commands = Vec::new();
        if let Some(served) = &mut self.served {
            served.admission.admit(self.now, &mut served.batches);
            served.admission.refuse_late(self.now, self.limits.rate_wait, &mut commands);
        }
        self.start_batches(&mut commands);
        commands
    }

    /// Returns the time at which [`CommitProxy::tick`] has something to do.
    #[must_use]
    pub fn next_tick(&self) -> Option<Duration> {
        let served = self.served.as_ref()?;
        let times = [
            served.admission.next_due(self.limits.rate_wait),
            served.batches.next_due(self.limits.batch_wait),
            served.progress.announcement_due(self.limits.news_wait),
        ];
        times.into_iter().flatten().min()
    }

    /// Returns the notice that every log should have by now. There is none while a batch is about to carry its version.
    #[must_use]
    pub fn notice(&self) -> Option<CommitNotice> {
        let served = self.served.as_ref()?;
        if served.batches.is_about_to_push() {
            return None;
        }
        let version = served.progress.committed_change();
        Some(CommitNotice { epoch: served.members.epoch, version })
    }

    /// Lets the next [`CommitProxy::tick`] begin the empty batch that follows the last change, if that is still due.
    ///
    /// # Errors
    /// The proxy does not serve this epoch, or is not open.
    pub fn hasten_announcement(&mut self, epoch: Epoch) -> Result<(), Refusal> {
        self.open_epoch(epoch)?.progress.hasten_announcement();
        Ok(())
    }

    /// Whether somebody still waits for a batch.
    #[must_use]
    pub fn is_under_way(&self, batch: Work) -> bool {
        self.served.as_ref().is_some_and(|served| served.batches.is_in_flight(batch))
    }

    /// Returns true if this round of read versions is in flight.
    pub(crate) fn is_reading(&self, round: Work) -> bool {
        self.served.as_ref().is_some_and(|served| served.reads.is_in_flight(round))
    }

    /// Returns the epoch and its counters.
    #[must_use]
    pub fn status(&self) -> Status {
        let epoch = self.fence.epoch();
        let Some(served) = &self.served else {
            let committed = Version::ZERO;
            return Status {
                epoch,
                open: false,
                committed,
                transactions: 0,
                begun: 0,
                per_second: None,
            };
        };
        Status {
            epoch,
            open: served.open,
            committed: served.progress.known_committed(),
            transactions: served.batches.committed(),
            begun: served.begun(),
            per_second: served.admission.throttling().map(|throttling| throttling.per_second),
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

    fn open_epoch(&mut self, epoch: Epoch) -> Result<&mut ServedEpoch, Refusal> {
        let served = self.served_epoch(epoch)?;
        if served.open { Ok(served) } else { Err(Refusal::Closed(epoch)) }
    }

    /// Begins the batches that are due, or else an empty one that announces the last commit to the logs.
    fn start_batches(&mut self, commands: &mut Vec<Command>) {
        let Some(served) = &mut self.served else { return };
        while let Some(batch) = served.batches.take_next(self.now, &self.limits) {
            self.works += 1;
            served.start_batch(Work(self.works), batch, self.now, commands);
        }

        let is_idle = served.batches.is_idle();
        if served.progress.start_announcement(is_idle, self.now, self.limits.news_wait) {
            self.works += 1;
            served.start_batch(Work(self.works), Batch::new(Vec::new()), self.now, commands);
        }
    }

    /// Begins a round for the waiting read requests, unless one is in flight.
    fn start_round(&mut self, commands: &mut Vec<Command>) {
        let Some(served) = &mut self.served else { return };
        self.works += 1;
        let round = Work(self.works);

        if let Some(tickets) = served.reads.start(round) {
            let members = Arc::clone(&served.members);
            commands.push(Command::AskReadVersion { round, tickets, members });
        }
    }
}

impl ServedEpoch {
    fn new(members: Assignment, proxy: Incarnation) -> ServedEpoch {
        ServedEpoch {
            open: false,
            admission: Admission::default(),
            batches: Batches::default(),
            versions: VersionSource::new(&members, proxy),
            progress: CommitProgress::new(members.recovery_version),
            reads: ReadRounds::default(),
            members: Arc::new(members),
        }
    }

    /// Returns how many transactions have begun, with a read version or with their commit.
    const fn begun(&self) -> u64 {
        self.batches.begun() + self.reads.begun()
    }

    /// Asks the sequencer for a batch's place, or goes straight to the resolvers if enough versions are reserved.
    fn start_batch(
        &mut self,
        id: Work,
        mut batch: Batch,
        now: Duration,
        commands: &mut Vec<Command>,
    ) {
        let needed = Numbering::versions_needed(batch.len());
        let place = self.versions.take_reserved(now, needed);
        let request = match place {
            Some(_) => None,
            None => Some(self.versions.request(needed)),
        };

        let tickets = batch.tickets().collect();
        let members = Arc::clone(&self.members);
        commands.push(Command::Begin { batch: id, tickets, members, request });
        if let Some(place) = place {
            let members = Arc::clone(&self.members);
            let requests = batch.place(&members, place);
            commands.push(Command::Resolve { batch: id, members, requests });
        }
        self.batches.insert(id, batch);
    }

    /// Sends an error to every waiting client.
    fn give_up(self, reason: &str, commands: &mut Vec<Command>) {
        // A recovery may keep a batch that was pushed, so its clients learn only that the result is unknown.
        self.batches.give_up(reason, commands);

        // The other requests have had no effect, and can safely be repeated.
        let given_up = || Refusal::GivenUp { reason: reason.to_owned() };
        for ticket in self.admission.into_tickets() {
            commands.push(Command::AnswerCommit { ticket, result: Err(given_up()) });
        }
        for ticket in self.reads.into_tickets() {
            commands.push(Command::AnswerRead { ticket, result: Err(given_up()) });
        }
    }
}

/// Refuses an assignment under which no batch could commit.
fn check_assignment(assignment: &Assignment) -> Result<(), Refusal> {
    let Assignment { recovery_version, first_version, resolvers, logs, shards, .. } = assignment;
    let problem = if first_version <= recovery_version {
        format!("first_version {first_version} must be above recovery_version {recovery_version}")
    } else if !(assignment.records_last_change && assignment.omits_lease_rows) {
        // A director of release 0.5.0 clears these at a level that this release does not serve.
        "the cluster's format level is too low for this release: run `plinth config raise`"
            .to_owned()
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
