//! Changes the members of a running group.
//!
//! The configuration changes before Raft does, so that a stored configuration always names a majority of the members. A
//! bootstrap could otherwise take a living group for lost, and break invariant 11.
//!
//! | module | runs on | job |
//! |---|---|---|
//! | `own_status` | every coordinator | notices that this coordinator was added, was removed or has moved |
//! | `stranded` | every coordinator | notices that a rejoin can never finish |
//! | `joins` | the leader | admits a coordinator with a new address or Raft id |
//! | `requests` | the leader | validates and begins an operator's change, and waits for it |
//! | `driver` | the leader | executes the steps of a change |
//! | `learners` | the leader | protects the learners that are catching up |
//! | `plan` | the leader | chooses the next step, without I/O |
//!
//! Each module imports only from those below it.

mod driver;
mod joins;
mod learners;
mod own_status;
mod plan;
mod requests;
mod stranded;

pub(crate) use driver::Membership;
pub(crate) use joins::admit;
pub(crate) use own_status::monitor_membership;
pub(crate) use requests::{MemberRequests, unknown_outcome};
