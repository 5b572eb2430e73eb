//! Access to data, for both front ends. Nothing here depends on a protocol's messages.
//!
//! | module | job |
//! |---|---|
//! | `engine` | owns the database, and scopes it to an authenticated caller |
//! | `limits` | the bounds on the time and the memory of requests |
//! | `admission` | applies rate limits, bounds the requests in flight, and holds writes back before a stop |
//! | `view` | checks grants, fences and the start of history for reads, also on a standby |
//! | `transaction` | checks a transaction's reads, and derives the checks of its commit from its mutations |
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

pub(crate) mod admission;
mod compaction;
pub(crate) mod copy;
mod counts;
pub(crate) mod engine;
mod large_keys;
mod lease_holders;
pub(crate) mod lease_ids;
pub(crate) mod lease_list;
pub(crate) mod lease_query;
pub(crate) mod lease_requests;
pub(crate) mod leases;
pub(crate) mod limits;
pub(crate) mod locks;
pub(crate) mod memory;
pub(crate) mod numbered_leases;
mod point_read;
pub(crate) mod pool;
pub(crate) mod reader;
pub(crate) mod renewals;
mod revisions;
pub(crate) mod shared_messages;
pub(crate) mod transaction;
pub(crate) mod view;
pub(crate) mod watch;
pub(crate) mod write_queue;

// Only plain values. `Database` and the client's `Transaction` check nothing, and stay in the core.
pub(crate) use plinth_client::{
    ClientError, ENDED_LEASE_WAIT, FirstRead, Freshness, IdempotencyId, Isolation, KeyReservation,
    KeyUpdate, KeyWrite, LatestChange, Outcome, OutcomeRecord, RowOptions, RowPage, RowRead,
    Topology, Updated, timeline,
};
