//! Removes what has outlived its time: leases with their keys, and the records of idempotency keys.
//!
//! Every gateway runs [`expire_leases`] and [`forget_outcomes`]. They need only the few operations of a [`Cluster`], which
//! the client implements. So this crate lies below the client, which uses its format of lease rows and exports its
//! entry points.

mod cluster;
mod faults;
pub mod leases;
pub mod outcomes;

pub use cluster::{Chunk, Cluster, Commit};
pub use leases::{LeaseExpiry, expire_leases};
pub use outcomes::forget_outcomes;
