//! Locks and elections, for both front ends.
//!
//! The contenders for `NAME` queue with keys below `NAME/`, in the order of their creation. Each follows only the one
//! before it, so a release wakes one of them. All state is in those keys, so a contender may continue at any gateway.
//!
//! | client | queues with the key | holds the lock when |
//! |---|---|---|
//! | etcd's | `NAME/` and its lease's id in hexadecimal | no key below `NAME/` is older |
//! | the HTTP API's | a *ticket*: `NAME/plinth-lock-` and its lease's hash | it has created `NAME`, after the older contenders have left |
//!
//! A contender of the HTTP API that asks for no ticket only creates `NAME`.
//!
//! | module | job |
//! |---|---|
//! | `queue` | reads the holder and the waiters, or one contender's place |
//! | `status` | reads the holder with its value and token |
//! | `hints` | remembers the places, so that a repeated request need not read the queue |
//! | `follow` | waits for changes to their keys |
//! | `claim` | writes the keys of a contender of the HTTP API |

pub mod claim;
pub mod follow;
pub(super) mod hints;
pub mod queue;
pub mod status;
