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
//! | `stored_marks` | keeps the times of versions in the database while a backup is behind |
//! | `holds` | the reports that make storages keep the versions that exports and backups need |
//! | `flush` | asks the writer to upload at once, and waits for it |
//! | `destinations`, `notices` | remember where the cluster has backed up, and send changes of users there |
//! | `verification`, `restore` | the jobs that read a backup |
//! | `writer` | writes a timeline: `segments`, `snapshots` and `expiry` |
//! | `supervisor`, `runner` | take the jobs that nobody runs |
//! | `status`, `agent` | the operations behind the REST routes |
//!
//! Each module uses only those above it. The public items let a higher layer add a job: it
//! implements [`Job`] for its state, and passes its work to [`JobRunner::supervise`].

mod agent;
mod backup;
mod claim;
mod clock;
mod destinations;
mod env;
mod flush;
mod holds;
mod notices;
mod restore;
mod rows;
mod runner;
mod status;
mod stored_marks;
mod supervisor;
mod timeline;
mod uptime;
mod verification;
mod writer;

pub use agent::{Agent, Clients, LAST_SEGMENT, Readers, refused};
pub use backup::{Backup, Original};
pub use claim::{Claim, Config, Job, JobKind, Record, Update};
pub use destinations::last_settings;
pub use env::{Env, Limits, Order, OrderChange, WITHIN};
pub use flush::{flush, reached};
pub use holds::FullHold;
pub use restore::{
    IMPORT_KEY, Undoing, abandon_jobs, clear_import_undo, exact_mutation, import_undo,
    keep_last_writes, marker_of_cluster, pack, undo_restore, unpack, write_reading_ahead,
};
pub use rows::Rows;
pub use runner::JobRunner;
pub use writer::WriterHook;
