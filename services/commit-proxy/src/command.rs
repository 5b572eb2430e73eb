//! What goes out of the machine, and how it names what is under way.

use std::sync::Arc;

use plinth_api::commit_proxy::{Assignment, Committed};
use plinth_api::log::Entry;
use plinth_api::resolver::Resolution;
use plinth_api::sequencer::{BatchReport, CommitVersionRequest, LatestCommit};
use plinth_types::ServiceRef;

use crate::refusal::Refusal;

/// Identifies a request that waits for an answer; the driver gives each request its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// A batch of this process, or a round of read versions; never used again, in a later epoch either.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Work(pub u64);

/// What the driver is to do. Calls go to the members of the epoch, in their order there.
#[derive(Clone, Debug)]
pub enum Command {
    /// Begin a batch, and ask the sequencer for its version.
    Begin {
        /// The batch.
        batch: Work,
        /// Its transactions; none for one that only carries what is known to be committed.
        tickets: Vec<Ticket>,
        /// The epoch's members.
        members: Arc<Assignment>,
        /// The question; none where the batch has its version already.
        request: Option<CommitVersionRequest>,
    },
    /// Ask every resolver.
    Resolve {
        /// The batch.
        batch: Work,
        /// The epoch's members.
        members: Arc<Assignment>,
        /// One question a resolver.
        requests: Vec<Resolution>,
    },
    /// Push to the logs, until a quorum of every tag has synced the batch.
    Push {
        /// The batch.
        batch: Work,
        /// The epoch's members.
        members: Arc<Assignment>,
        /// One entry a log, without trace context.
        entries: Vec<Entry>,
    },
    /// Report a batch to the sequencer.
    Report {
        /// The batch.
        batch: Work,
        /// The epoch's members.
        members: Arc<Assignment>,
        /// The report.
        request: BatchReport,
    },
    /// Have a quorum of one tag's logs confirm the epoch and, at the same time, ask the sequencer for the latest committed
    /// version. The epoch's only proxy need not ask for that.
    AskReadVersion {
        /// The round.
        round: Work,
        /// The requests it serves.
        tickets: Vec<Ticket>,
        /// The epoch's members.
        members: Arc<Assignment>,
    },
    /// Answer a commit.
    AnswerCommit {
        /// Whose it is.
        ticket: Ticket,
        /// The answer.
        result: Result<Committed, Refusal>,
    },
    /// Answer a request for a read version.
    AnswerRead {
        /// Whose it is.
        ticket: Ticket,
        /// The version.
        result: Result<LatestCommit, Refusal>,
    },
    /// Nothing is left to do here: end the process.
    Exit {
        /// Why.
        reason: String,
        /// The service that did not answer as it should.
        suspect: ServiceRef,
    },
}

/// A peer that did not answer as it should.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerFailure {
    /// Who.
    pub peer: ServiceRef,
    /// What happened.
    pub detail: String,
    /// True if the peer works, but has moved on to a later epoch.
    pub is_superseded: bool,
}
