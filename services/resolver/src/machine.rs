//! The resolver's state: batches in the order of their chain, each decided once.
//!
//! A transaction commits if nothing that it has read was written after its read version. It would then have read the same at
//! its commit version, so the order of the versions is a serial order of the transactions.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use plinth_api::resolver::{Assignment, Footprint, Resolution, Status, Verdict};
use plinth_api::{Acceptance, EpochFence, ErrorCode, FenceError, Problem};
use plinth_types::{Epoch, Version};

use crate::Limits;
use crate::conflict_set::ConflictSet;

/// Boundaries that a batch may look at: a fraction of a second. Proxies wait no longer than that, and many reads
/// of a large range in one batch must not end the epoch. No single transaction needs so many.
const BATCH_BUDGET: usize = 5_000_000;

/// Identifies a request that waits for an answer; the driver gives each request its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// The answer to a ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Whose it is.
    pub ticket: Ticket,
    /// The verdicts, or why there are none.
    pub result: Result<Vec<Verdict>, Refusal>,
}

/// Why a request is refused; nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The request is not for the epoch being served.
    #[error(transparent)]
    EpochFence(#[from] FenceError),
    /// A new epoch began while the batch waited for the one before it.
    #[error("epoch {0} has begun: the batch will never be decided")]
    Superseded(Epoch),
    /// The first version of the assignment is not above its RV.
    #[error("first_version {first} must be above recovery_version {recovery}")]
    Backwards {
        /// The first version.
        first: Version,
        /// RV.
        recovery: Version,
    },
    /// The same director assigns the same epoch with other versions.
    #[error("epoch {0} is assigned already, with other versions")]
    Reassigned(Epoch),
    /// A batch must be above the one before it.
    #[error("version {version} must be above prev {prev}")]
    Order {
        /// The version before.
        prev: Version,
        /// The version.
        version: Version,
    },
    /// The batch is not in the chain: another one follows the same version.
    #[error("batch ({prev}, {version}) is not in the chain of this epoch's batches")]
    Fork {
        /// The version before.
        prev: Version,
        /// The version.
        version: Version,
    },
    /// The batch was decided, and its verdicts are no longer kept.
    #[error("batch {version} was decided, but its verdicts are not kept: the newest is {newest}")]
    Forgotten {
        /// The version.
        version: Version,
        /// The newest batch decided.
        newest: Version,
    },
    /// Too many batches wait for one that has not come.
    #[error("{0} batches wait for the one that follows {1}")]
    Waiting(usize, Version),
    /// A transaction reads without saying at which version.
    #[error("transactions[{0}] has reads, so it needs a read_version")]
    NoReadVersion(usize),
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Problem {
        let code = match refusal {
            Refusal::EpochFence(error) => return error.into(),
            Refusal::Superseded(_) => ErrorCode::StaleEpoch,
            Refusal::Reassigned(_) => ErrorCode::Superseded,
            Refusal::Backwards { .. }
            | Refusal::Order { .. }
            | Refusal::Fork { .. }
            | Refusal::Forgotten { .. }
            | Refusal::NoReadVersion(_) => ErrorCode::InvalidRequest,
            Refusal::Waiting(..) => ErrorCode::Overloaded,
        };
        Problem::new(code, refusal.to_string())
    }
}

/// A batch that waits for the one before it.
#[derive(Clone, Debug)]
struct Waiting {
    version: Version,
    transactions: Vec<Footprint>,
    tickets: Vec<Ticket>,
}

/// Verdicts that may be asked for again.
#[derive(Clone, Debug)]
struct Decided {
    prev: Version,
    verdicts: Vec<Verdict>,
}

/// The state that ends with an epoch.
#[derive(Clone, Debug)]
struct ServedEpoch {
    recovery_version: Version,
    first_version: Version,
    /// For how many versions writes are remembered.
    window: u64,
    /// The newest batch decided; RV before the first.
    newest: Version,
    /// The version of the last accepted write to each range of keys.
    history: ConflictSet,
    /// By the version they wait for.
    waiting: BTreeMap<Version, Waiting>,
    /// By version, the newest ones.
    decided: BTreeMap<Version, Decided>,
}

/// The resolver's state machine.
#[derive(Clone, Debug)]
pub struct Resolver {
    limits: Limits,
    fence: EpochFence,
    served: Option<ServedEpoch>,
}

impl Resolver {
    /// Serves no epoch yet.
    #[must_use]
    pub fn new(limits: Limits) -> Resolver {
        Resolver { limits, fence: EpochFence::default(), served: None }
    }

    /// Joins an epoch, and refuses the batches that waited in the previous one. A repeated assignment changes nothing.
    ///
    /// # Errors
    /// The epoch is not above the one served, or its versions are out of order.
    pub fn assign(&mut self, assignment: &Assignment) -> Result<Vec<Decision>, Refusal> {
        let recovery = assignment.recovery_version;
        let first = assignment.first_version;

        // Advance a copy of the fence, so that a refused assignment leaves the current epoch in place.
        let mut fence = self.fence;
        if fence.take(assignment.epoch, assignment.director)? == Acceptance::Again {
            if let Some(served) = &self.served
                && served.recovery_version == recovery
                && served.first_version == first
            {
                return Ok(vec![]);
            }
            return Err(Refusal::Reassigned(assignment.epoch));
        }
        if first <= recovery {
            return Err(Refusal::Backwards { first, recovery });
        }

        // The history begins empty at the first version. Any earlier read is too old, so no earlier write needs to be known.
        self.fence = fence;
        let ended = self.served.replace(ServedEpoch {
            recovery_version: recovery,
            first_version: first,
            window: assignment.window_versions,
            newest: recovery,
            history: ConflictSet::new(first),
            waiting: BTreeMap::new(),
            decided: BTreeMap::new(),
        });

        let waited = ended.into_iter().flat_map(|served| served.waiting.into_values());
        let refusal = Refusal::Superseded(assignment.epoch);
        Ok(waited
            .flat_map(|batch| batch.tickets)
            .map(|ticket| Decision { ticket, result: Err(refusal) })
            .collect())
    }

    /// Takes a batch. It and those that waited for it are decided at once; one that comes early
    /// waits; one that comes again gets the verdicts it got.
    pub fn resolve(&mut self, ticket: Ticket, batch: Resolution) -> Vec<Decision> {
        match self.try_resolve(ticket, batch) {
            Ok(decisions) => decisions,
            Err(refusal) => vec![Decision { ticket, result: Err(refusal) }],
        }
    }

    fn try_resolve(&mut self, ticket: Ticket, batch: Resolution) -> Result<Vec<Decision>, Refusal> {
        let Resolution { epoch, prev, version, transactions } = batch;
        self.fence.serves(epoch)?;
        let Some(served) = &mut self.served else {
            return Err(FenceError::NotBegun { asked: epoch, serving: Epoch::ZERO }.into());
        };

        // Refuse a malformed batch before it takes a place in the chain.
        if version <= prev {
            return Err(Refusal::Order { prev, version });
        }
        if let Some(index) = transactions
            .iter()
            .position(|footprint| !footprint.reads.is_empty() && footprint.read_version.is_none())
        {
            return Err(Refusal::NoReadVersion(index));
        }

        // The chain has passed this place, so the proxy is repeating a request. It must get the same verdicts: if the batch
        // were judged again, it would conflict with its own writes.
        if prev < served.newest {
            return match served.decided.get(&version) {
                Some(decided) if decided.prev == prev => {
                    Ok(vec![Decision { ticket, result: Ok(decided.verdicts.clone()) }])
                }
                Some(_) => Err(Refusal::Fork { prev, version }),
                None if version > served.newest => Err(Refusal::Fork { prev, version }),
                None => Err(Refusal::Forgotten { version, newest: served.newest }),
            };
        }

        // Batches of several proxies arrive in any order, so each is queued behind its predecessor. The next one in the chain
        // is accepted even if the queue is full, because only it can empty the queue.
        let has_space = served.waiting.len() < self.limits.waiting_batches;
        let newest = served.newest;
        match served.waiting.entry(prev) {
            Entry::Occupied(mut same) if same.get().version == version => {
                same.get_mut().tickets.push(ticket);
            }
            Entry::Occupied(_) => return Err(Refusal::Fork { prev, version }),
            Entry::Vacant(place) if has_space || prev == newest => {
                place.insert(Waiting { version, transactions, tickets: vec![ticket] });
            }
            Entry::Vacant(_) => {
                return Err(Refusal::Waiting(self.limits.waiting_batches, newest));
            }
        }

        // Decide as far as the chain is unbroken.
        let mut decisions = Vec::new();
        while let Some(next) = served.waiting.remove(&served.newest) {
            let verdicts = served.decide(next.version, &next.transactions);
            for ticket in next.tickets {
                decisions.push(Decision { ticket, result: Ok(verdicts.clone()) });
            }
            served.keep(next.version, verdicts, self.limits.kept_verdicts);
        }
        Ok(decisions)
    }

    /// The least version that a transaction of the batch with this version may have read at.
    #[must_use]
    pub fn oldest_at(&self, version: Version) -> Version {
        match &self.served {
            Some(served) => served.history.oldest().max(version.minus(served.window)),
            None => Version::ZERO,
        }
    }

    /// Returns the epoch, its newest batch and the size of its history.
    #[must_use]
    pub fn status(&self) -> Status {
        let epoch = self.fence.epoch();
        let Some(served) = &self.served else {
            return Status { epoch, version: Version::ZERO, boundaries: 0 };
        };
        Status { epoch, version: served.newest, boundaries: served.history.boundaries() as u64 }
    }
}

impl ServedEpoch {
    /// Decides a batch: each transaction against the history and the winners before it in the same
    /// batch, whose writes bear a version above every read.
    fn decide(&mut self, version: Version, transactions: &[Footprint]) -> Vec<Verdict> {
        assert!(version > self.newest, "batches come in order: {version} after {}", self.newest);

        // The window bounds the memory. A read from before it cannot be judged any more.
        self.history.forget(version.minus(self.window));
        let oldest = self.history.oldest();

        // Writes are noted at their own versions. A client may read at the version of its last commit, and must not
        // conflict with that commit.
        let earlier = (transactions.len() as u64).saturating_sub(1);
        let first = version.minus(earlier).max(self.newest.plus(1));

        let mut budget = BATCH_BUDGET;
        let mut verdicts = Vec::with_capacity(transactions.len());
        for (index, footprint) in (0..).zip(transactions) {
            let verdict = match footprint.read_version {
                // A transaction without reads fits anywhere in the serial order.
                _ if footprint.reads.is_empty() => Verdict::Commit,
                Some(read) if read < oldest => Verdict::TooOld,
                // Nobody can have read what is not committed yet.
                Some(read) if read >= first => Verdict::Conflict,
                Some(read) if self.history.written_since(&footprint.reads, read, &mut budget) => {
                    Verdict::Conflict
                }
                Some(_) => Verdict::Commit,
                None => Verdict::TooOld,
            };

            // The rest of this batch must already conflict with a winner's writes.
            if verdict == Verdict::Commit {
                for range in &footprint.writes {
                    self.history.insert(range, first.plus(index).min(version));
                }
            }
            verdicts.push(verdict);
        }
        verdicts
    }

    /// Advances the chain to a decided batch, and keeps the verdicts of the last `limit` batches.
    fn keep(&mut self, version: Version, verdicts: Vec<Verdict>, limit: usize) {
        self.decided.insert(version, Decided { prev: self.newest, verdicts });
        self.newest = version;
        while self.decided.len() > limit {
            self.decided.pop_first();
        }
    }
}

#[cfg(test)]
#[path = "machine_tests.rs"]
mod tests;
