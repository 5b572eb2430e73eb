//! Access to data, for both front ends. Nothing here depends on a protocol's messages.
//!
//! | module | job |
//! |---|---|
//! | `engine` | owns the database, and scopes it to an authenticated caller |
//! | `admission` | holds writes back before a stop |
//! | `pool` | divides slots or memory fairly among tenants |
//! | `write_queue` | bounds the writes in flight, and refuses the excess under overload |
//! | `held_slot` | lets a write leave that bound while it waits for its quota |
//! | `memory` | bounds the memory of responses |
//! | `shared_messages` | keeps one copy of the bytes that several streams have yet to send |
//! | `point_read`, `reader` | read one key, or rows, pages and counts at a version, within that bound |
//! | `revisions` | finds etcd's revision beside a commit, and reads at a revision of any age |
//! | `large_keys`, `counts` | remember sizes between reads |
//! | `leases`, `lease_holders`, `lease_ids` | decide who may use a lease, and revoke it |
//! | `locks` | queues the contenders of locks and elections |
//! | `renewals` | collects many callers' renewals into one commit |
//! | `watch` | shares each shard's changes among its watchers |

pub(crate) mod admission;
mod counts;
pub(crate) mod engine;
pub(crate) mod held_slot;
mod large_keys;
mod lease_holders;
pub(crate) mod lease_ids;
pub(crate) mod lease_list;
pub(crate) mod lease_query;
pub(crate) mod leases;
pub(crate) mod locks;
pub(crate) mod memory;
pub(crate) mod point_read;
pub(crate) mod pool;
pub(crate) mod reader;
pub(crate) mod renewals;
pub(crate) mod revisions;
pub(crate) mod shared_messages;
pub(crate) mod watch;
pub(crate) mod write_queue;

pub(crate) use crate::access::UserLoad;
