//! The work that gateways share. Each kind of job has one row below `\xff/backup/job/`, with its state and its holder.
//!
//! | module | job |
//! |---|---|
//! | `clock` | gives times to versions, and doubts a wall clock that has jumped |
//! | `uptime` | measures the age of versions without a wall clock |
//! | `env` | what jobs need of their gateway |
//! | `claim` | a job's row, and exclusive updates of it |
//! | `rows` | reads the rows of all jobs |
//! | `timeline`, `backup` | the stored state of a backup |
//! | `changed_keys` | the summary of changes that lets quiet watches continue after a planned switch |
//! | `stored_marks` | keeps the times of versions in the database while a backup is behind |
//! | `long_reads`, `holds` | the versions that exports and backups need, and the reports that make storages keep them |
//! | `flush` | asks the writer to upload at once, and waits for it |
//! | `destinations`, `notices` | remember where the cluster has backed up, and send changes of users there |
//! | `verification`, `restore` | the jobs that read a backup, including that of a standby |
//! | `primary` | notices a standby and its promotion, and fences a replaced primary |
//! | `writer` | writes a timeline: `segments`, `snapshots` and `expiry` |
//! | `supervisor` | takes the jobs that nobody runs |
//! | `status`, `agent` | the operations behind the REST routes |
//!
//! Each module uses only those above it.

mod agent;
mod backup;
mod changed_keys;
mod claim;
mod clock;
mod destinations;
mod env;
mod flush;
mod holds;
mod long_reads;
mod notices;
mod primary;
mod restore;
mod rows;
mod status;
mod stored_marks;
mod supervisor;
mod timeline;
mod uptime;
mod verification;
mod writer;

pub use agent::{Agent, LAST_SEGMENT, Readers};
pub use changed_keys::InheritedWatches;
pub use claim::JobKind;
pub use env::{Limits, Order, OrderChange};
pub use holds::FullHold;
pub use long_reads::{HeldVersion, LongReads};
pub use restore::standby::{StandbyView, standby_view};
pub use restore::{IMPORT_KEY, clear_import_undo, import_undo};
