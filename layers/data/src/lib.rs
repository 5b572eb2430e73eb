//! Reads, transactions, leases, locks and watches, for both APIs. Nothing here depends on a
//! protocol's messages.
//!
//! This crate enforces the rules for both. An API reaches data only through a
//! [`Scoped`](engine::Scoped), which requires an [`Admission`](admission::Admission) and an
//! authenticated caller. It reads through a [`View`](view::View), and writes through a
//! [`Transaction`](transaction::Transaction) whose commit checks its own mutations. No public item
//! returns the client's `Database` or `Transaction`, which check nothing.
//!
//! | module | job |
//! |---|---|
//! | `engine` | owns the database, and scopes it to an authenticated caller |
//! | `limits` | the bounds on the time and the memory of requests |
//! | `admission` | applies rate limits, bounds the requests in flight, and holds writes back before a stop |
//! | `view` | checks grants, fences and the start of history for reads, also on a standby |
//! | `transaction` | checks a transaction's reads, and derives the checks of its commit from its mutations |
//! | `probes` | finds the atomic operations that reveal a value |
//! | `pool` | divides slots or memory fairly among tenants |
//! | `write_queue` | bounds the writes in flight, and refuses the excess under overload |
//! | `memory` | bounds the memory of responses |
//! | `shared_messages` | keeps one copy of the bytes that several streams have yet to send |
//! | `point_read`, `reader` | read one key, or rows, pages and counts of a view, within that bound |
//! | `revisions` | finds etcd's revision beside a commit, and reads at a revision of any age |
//! | `large_keys`, `counts` | remember sizes between reads |
//! | `compaction` | reads and raises the oldest revision that a caller may use |
//! | `copy` | reads keys and everybody's leases for a snapshot |
//! | `leases`, `lease_holders`, `lease_ids` | decide who may use a lease, and revoke it |
//! | `lease_requests` | grants, renews and shows one lease |
//! | `numbered_leases` | finds, renews and lists leases by the 64-bit ids of etcd's API |
//! | `lease_list`, `lease_query` | list leases with their holders |
//! | `locks` | queues the contenders of locks and elections |
//! | `renewals` | collects many callers' renewals into one commit |
//! | `watch` | shares each shard's changes among its watchers |
//! | [`errors`] | the errors of transactions and of invalid requests |
//! | `faults` | the deliberate bugs of the simulation |
//!
//! Backups and standbys are built above this layer, but a read or a watch must sometimes ask about
//! them. These modules define the rows that it reads, and the higher layers write them:
//!
//! | module | job | key below `\xff/` | written by |
//! |---|---|---|---|
//! | `long_reads` | remembers the versions that exports and snapshots still read | none | |
//! | [`undo`] | marks the keys of an unfinished restore or import | `idempotency/undo/target` | `backup` |
//! | [`standby`] | tells which state of its primary a standby serves | `backup/standby/view`, `backup/job/standby` | `standby` |
//! | [`changed_keys`] | lets a quiet watch continue after a planned switch | `backup/changed/` | `standby` |
//! | [`etcd_history`] | does the same for the watches of an etcd | `backup/changed/etcd` | `import` |
//! | `first_rows` | reads the rows by which both settle a doubt | none | |
//!
//! # Keys and jobs
//!
//! | key below `\xff/` | value |
//! |---|---|
//! | `leases/` | leases, their renewals and their lists of keys, in the client library's format |
//! | `idempotency/` | the outcomes of writes that may be repeated, in the client library's format |
//! | `etcd/compacted` | the oldest revision that callers may use |
//! | `etcd/compacted/USER` | the same for a user without the role `root` |
//!
//! Every gateway takes part in expiring leases and idempotency records, commits its callers'
//! renewals in batches, and follows and probes the shards that its callers watch.
//!
//! # A put
//!
//! 1. `admission` makes the request wait for its user's rate limits and for a permit.
//! 2. The API authenticates the caller, and gets a `Scoped` from the [`Engine`](engine::Engine).
//! 3. `write_queue` gives the write a slot.
//! 4. `transaction` authorizes the key, charges the quota, and commits.
//! 5. Once the change is known to be committed, its shard's feed in `watch` stores it once, and
//!    wakes the watches whose ranges contain the key.

pub mod admission;
pub mod changed_keys;
mod compaction;
pub mod copy;
mod counts;
pub mod engine;
pub mod errors;
pub mod etcd_history;
mod faults;
mod first_rows;
mod large_keys;
mod lease_holders;
pub mod lease_ids;
pub mod lease_list;
pub mod lease_query;
pub mod lease_requests;
pub mod leases;
pub mod limits;
pub mod locks;
mod long_reads;
pub mod memory;
pub mod numbered_leases;
mod point_read;
pub mod pool;
pub mod probes;
pub mod reader;
pub mod renewals;
mod revisions;
pub mod shared_messages;
pub mod standby;
pub mod transaction;
pub mod undo;
pub mod view;
pub mod watch;
pub mod write_queue;

pub use long_reads::{HeldVersion, LongReads};
pub use standby::{StandbyView, standby_view};

// Only plain values. `Database` and the client's `Transaction` check nothing, and stay in this crate.
pub use plinth_client::{
    ClientError, ENDED_LEASE_WAIT, FirstRead, Freshness, IdempotencyId, Isolation, KeyReservation,
    KeyUpdate, KeyWrite, LatestChange, Outcome, OutcomeRecord, RowOptions, RowPage, RowRead,
    Topology, Updated, timeline,
};
