//! The client of a cluster: transactions.
//!
//! [`Database`] knows where everything is by following the director's live layout. A
//! [`Transaction`] reads at one version, which it asks a commit proxy for when it first needs one
//! (one request serves all that wait), from whichever replica answers; it keeps what it writes to
//! itself, and reads it, until it commits. [`Database::run`] runs one until it is committed.
//!
//! What fails on the way is tried again until a deadline, in the next epoch if need be. Whatever
//! becomes of a commit's answer, the commit takes effect once: see [`idempotency`](IdempotencyId).
//!
//! A program that is no part of the cluster begins with [`Database::connect`]; what it needs beside
//! is given out again here, so that it depends on this crate alone. `examples/rust` has some.
//!
//! ```no_run
//! use std::path::Path;
//! use std::time::Duration;
//!
//! use plinth_client::{Database, Runtime, Secret, Transaction};
//!
//! const WITHIN: Duration = Duration::from_secs(5);
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let secret = Secret::from_file(Path::new("data/secret"))?;
//! let gateways = ["http://localhost:4000"];
//! let database = Database::connect(&Runtime::real(), &gateways, Some(secret), WITHIN).await?;
//!
//! // The closure runs again after a conflict, so it must have no other side effects.
//! let rename = database.run(WITHIN, async |transaction: Transaction| {
//!     if let Some(value) = transaction.get(&"hello".into()).await? {
//!         transaction.set(&"greeting".into(), &value)?;
//!     }
//!     transaction.clear(&"hello".into())
//! });
//! rename.await?;
//!
//! println!("{:?}", database.get(&"greeting".into(), WITHIN).await?.value);
//! # Ok(()) }
//! ```

mod attempts;
mod batching;
mod commits;
mod compat;
mod connection;
mod database;
mod env;
mod error;
mod expiry;
mod imported_keys;
mod leases;
mod origin;
mod reads;
mod replicas;
pub mod timeline;
mod topology;
mod transaction;
mod versions;
mod watches;

pub use commits::raw::RawCommit;
pub use connection::ConnectError;
pub use database::Database;
pub use error::{ClientError, TransactionError};
pub use expiry::{Forgetting, LeaseExpiry, expire_leases, forget_outcomes};
pub use imported_keys::check_imported_key;
pub use reads::freshness::{Freshness, Read, VersionedRead};
pub use reads::last_change::LatestChange;
pub use reads::options::{Isolation, RangeOptions, RowOptions, RowPage, RowRead};
pub use reads::space::SizedPart;
pub use topology::{Followed, Topology, follow};
pub use transaction::idempotency::{ID_LIMIT, IdempotencyId, Outcome, OutcomeRecord};
pub use transaction::range_progress::RangeResult;
pub use transaction::run::FirstRead;
pub use transaction::selector::KeySelector;
pub use transaction::{ENDED_LEASE_WAIT, KeyReservation, LEASED_KEY_LIMIT, Transaction};

pub use plinth_api::leases::{LeaseId, Ttl};
pub use plinth_api::storage::{PastRow, PastRows, RowChange, RowChanges};
pub use plinth_expiry::leases::StoredClock;
pub use plinth_expiry::leases::rows::{LEASE_CLOCK_KEYS, Lease};
pub use plinth_expiry::outcomes::{ATTEMPT_AGE, Ages, ID_AGE};
pub use plinth_runtime::Runtime;
pub use plinth_service::{Secret, SecretError};
pub use plinth_system_config::Feature;
pub use plinth_types::{AtomicOp, Key, KeyRange, KeyRow, Row, Value, Version, Versionstamp};
