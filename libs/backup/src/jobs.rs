//! The work that gateways share. Each kind of job has one row below `\xff/backup/job/`, with its state and its holder.
//!
//! | module | job |
//! |---|---|
//! | `clock` | gives times to versions, and doubts a wall clock that has jumped |
//! | `env` | what jobs need of their gateway |
//! | `claim` | a job's row, and exclusive updates of it |
//! | `flush` | asks the writer to upload at once, and waits for it |
//! | `writer` | writes a timeline: `segments`, `snapshots` and `expiry` |
//! | `verification`, `restore` | the other jobs |
//! | `supervisor` | reads the rows, and takes the jobs that nobody runs |
//! | `destinations`, `notices` | remember where the cluster has backed up, and send changes of users there |
//! | `status`, `agent` | the operations behind the REST routes |

mod agent;
mod claim;
mod clock;
mod destinations;
mod env;
mod flush;
mod notices;
mod restore;
mod status;
mod supervisor;
mod verification;
mod writer;

pub use agent::{Agent, LAST_SEGMENT};
pub use claim::JobKind;
pub use env::{Limits, OrderChange};
