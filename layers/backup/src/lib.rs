//! Continuous backup, point-in-time restore, and standby clusters.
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
//! | `old_data` | the meaning of old configurations and claims in a backup |
//! | `envelope` | compression, encryption and checksums |
//! | `store` | reads and writes typed objects |
//! | `catalog` | finds the timelines in a bucket, and searches them |
//! | `lineage` | tells a cluster's successors from other clusters at the same destination |
//! | `plan` | chooses the timeline, snapshot and segments for a point |
//! | `replay` | reads those objects in order, and checks their chain |
//! | `users` | decides which users a restored cluster gets |
//! | `succession` | the objects through which a standby takes over from its primary, and the table of its decisions |
//! | `verify` | reads everything |
//! | `jobs` | the work that gateways share: writing, expiring, verifying, restoring, following, and holding history |
//!
//! Each module uses only those above it. Invariants:
//!
//! 1. A restore gives exactly the state at one committed version, or fails.
//! 2. No commit or recovery waits for the bucket.
//! 3. Segments form a chain without gaps. A manifest is written only after the segment that reaches its W.
//! 4. Expiry keeps a snapshot from before the retention period and all segments after its F.
//! 5. A restored cluster reuses no version of the original.
//! 6. A standby serves, and is promoted with, only the state at one committed version of a primary.
//! 7. A planned promotion ends only once the standby has every commit that its primary has acknowledged or ever will.

mod bucket;
mod catalog;
mod envelope;
mod error;
mod faults;
pub mod format;
mod jobs;
mod lineage;
pub mod mistakes;
mod old_data;
mod plan;
mod replay;
mod store;
mod succession;
mod time;
mod users;
mod verify;

pub use bucket::{Bucket, Destinations, MemoryBucket, RealDestinations, Upload};
pub use catalog::list;
pub use envelope::EncryptionKey;
pub use error::Error;
pub use jobs::{
    Agent, FullHold, HeldVersion, IMPORT_KEY, InheritedWatches, JobKind, LAST_SEGMENT, Limits,
    LongReads, Order, OrderChange, Readers, StandbyView, clear_import_undo, import_undo,
    standby_view,
};
pub use plan::{At, StandbyPlan, original_config, plan, plan_standby};
pub use replay::{Replay, Step};
pub use store::Store;
pub use time::{format_point, format_time, parse_time};
pub use users::restored_config;
pub use verify::{Verification, verify};
