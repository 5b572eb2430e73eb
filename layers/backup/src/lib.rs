//! Continuous backup and point-in-time restore.
//!
//! A backup is a client of the change feed, so no commit or recovery waits for a bucket. A *timeline* is one unbroken
//! history: a chain of *segments* with every change, and *snapshots* whose *pages* were each read at a different version.
//! A snapshot begins at version F and ends at W. To restore version T, at or after W, load the pages and apply all changes
//! in (F, T]. A key that changed in between ends at its last change, and any other key was already right in its page.
//!
//! | module | job |
//! |---|---|
//! | `bucket` | the operations on a destination, and their implementations |
//! | [`format`](mod@format) | the names and contents of objects |
//! | `faults` | the deliberate bugs of the simulation |
//! | `old_data` | the meaning of old configurations in a backup |
//! | `envelope` | compression, encryption and checksums |
//! | `store` | reads and writes typed objects |
//! | `catalog` | finds the timelines in a bucket, and searches them |
//! | `lineage` | tells a cluster's successors from other clusters at the same destination |
//! | `plan` | chooses the timeline, snapshot and segments for a point |
//! | `replay` | reads those objects in order, and checks their chain |
//! | `users` | decides which users a restored cluster gets |
//! | `mistakes` | recognizes restores that are unlikely to be meant |
//! | `verify` | reads everything |
//! | [`jobs`] | the work that gateways share: writing, expiring, verifying, restoring, and holding history |
//!
//! Each module uses only those above it. Invariants:
//!
//! 1. A restore gives exactly the state at one committed version, or fails.
//! 2. No commit or recovery waits for the bucket.
//! 3. Segments form a chain without gaps. A manifest is written only after the segment that reaches its W.
//! 4. Expiry keeps a snapshot from before the retention period and all segments after its F.
//! 5. A restored cluster reuses no version of the original.
//!
//! # Keys and jobs
//!
//! | key below `\xff/` | value |
//! |---|---|
//! | `backup/job/KIND` | the state and the holder of a [job](JobKind): `continuous`, `create`, `verify`, `restore` or `dry_run` |
//! | `backup/job/destinations` | the places to which the cluster has backed up |
//! | `backup/job/marks`, `backup/marks/` | the times of versions that are not uploaded yet |
//! | `backup/flush` | the version that a caller waits to have uploaded |
//! | `backup/stage/` | the sorted log of a restore or of its dry run |
//! | `idempotency/undo/` | the steps that reverse an unfinished restore or import |
//! | `hold/` | the oldest version that each gateway's long reads need |
//!
//! One gateway at a time runs each job. Every gateway also polls the jobs' rows, records the times
//! of versions, reports holds, sends changed users to earlier backups, and removes orphaned rows.
//!
//! # The restore of a prefix
//!
//! 1. [`Agent::restore`] plans it from the bucket, and writes the row `backup/job/restore`.
//! 2. Some gateway's `supervisor` takes the row. It stages the log, and checks that every object is
//!    readable.
//! 3. The job raises a fence in the configuration, so that gateways refuse the target. If the
//!    target must be empty, this comes before the staging.
//! 4. Each commit replaces some keys, saves the steps that reverse it, and updates the row. Another
//!    gateway can therefore continue or undo the restore at any point.
//! 5. The last commit removes those steps, and the job lifts the fence.

mod bucket;
mod catalog;
mod envelope;
mod error;
mod faults;
pub mod format;
pub mod jobs;
mod lineage;
pub mod mistakes;
mod old_data;
mod plan;
mod replay;
mod store;
mod time;
mod users;
mod verify;

pub use bucket::{Bucket, Destinations, MemoryBucket, RealDestinations, Upload};
pub use catalog::{READERS, Timeline, list, timelines};
pub use envelope::EncryptionKey;
pub use error::Error;
pub use jobs::{
    Agent, Clients, FullHold, IMPORT_KEY, JobKind, JobRunner, LAST_SEGMENT, Limits, Order,
    OrderChange, Readers, clear_import_undo, import_undo,
};
pub use plan::{Among, At, decode_config, original_config, plan, plan_among, version_floor};
pub use replay::{Replay, Step};
pub use store::Store;
pub use time::{format_point, format_time, parse_time};
pub use users::{newest_of, restored_config};
pub use verify::{Verification, verify};
