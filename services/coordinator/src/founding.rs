//! Gets this coordinator into a Raft group: the one on its disk, the one that its peers run, or a newly founded one.
//!
//! | module | job |
//! |---|---|
//! | `bootstrap` | repeats gathering, deciding and acting until the coordinator is in a group |
//! | `guard` | stops a cold start that turns out to be the cluster's second |
//! | `inputs` | asks peers, foremen, storages and logs what they have |
//! | `proposer` | holds a ballot on a new group |
//! | `founder` | responds to ballots, joins and leaves; the only writer of the identity |
//! | `rollback` | asks the peers whether this coordinator's disk is current |
//! | `leaderless` | measures the time without a leader |
//! | `identity` | the durable records |
//! | `paxos` | the ballot's rules, without I/O |
//!
//! Each module imports only from those below it.

pub(crate) mod bootstrap;
mod founder;
mod guard;
mod identity;
pub(crate) mod inputs;
mod leaderless;
mod paxos;
mod proposer;
mod rollback;

#[cfg(test)]
pub(crate) use founder::tests;
pub(crate) use founder::{Founder, MonitorFactory};
pub(crate) use guard::ColdStartGuard;
pub(crate) use identity::{Identity, TABLES};
pub(crate) use paxos::Quorum;
pub(crate) use proposer::{BallotOutcome, hold_ballot, new_founding, plan_ballot, renounce};
pub(crate) use rollback::find_duplicate;
