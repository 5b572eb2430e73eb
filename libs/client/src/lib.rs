//! The client of a cluster: transactions, reads, watches and leases.
//!
//! A [`Database`] follows the director's layout, and sends its requests directly to commit proxies and storages. A
//! [`Transaction`] reads at one version, and keeps its writes until it commits. [`Database::run`] repeats one that conflicts.
//! Failed requests are retried until a deadline, in the next epoch if necessary.
//!
//! A program outside the cluster begins with [`Database::connect`]. The types that it needs are re-exported here, so that it
//! depends on this crate alone. `examples/rust` has some such programs.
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
//!
//! # A transaction whose commit loses its response
//!
//! The example above renames a key. Suppose that the commit proxy dies after the commit is durable, but before it responds.
//!
//! | step | module | request |
//! |---|---|---|
//! | `run` begins a transaction, which has no read version yet. | `transaction::run` | |
//! | `get` does not find the key among the transaction's own writes, so it needs a read version. It joins the next round, in which one request serves all waiting callers. A round that is already in flight could miss an acknowledged commit. | `transaction::reads`, `versions` | a read version, from this client's commit proxy |
//! | The layout gives the key's shard. Its replicas are ranked, and the read joins the queue of the best one. If that one is late, the next is asked as well. | `reads::keys`, `replicas` | the rows of all queued keys, from a storage |
//! | The transaction notes the key as a read conflict. `set` and `clear` add mutations, which its later reads would see. | `transaction`, `transaction::overlay` | |
//! | The commit gets a marker: a random system key, which it both reads and writes. At most one attempt with that marker can commit. | `commits`, `commits::marker` | the commit, to the same proxy |
//! | The connection breaks, so the outcome is unknown. The client doubts its layout, and retries until the next epoch accepts commits. | `attempts`, `topology` | the director, from a coordinator; the layout, from the director |
//! | The same commit is sent again, with the same read version. It is refused as too old or as conflicting. From now on, a delayed first attempt would be refused too. | `commits` | the commit, to a new proxy |
//! | The client looks for the marker at a new read version, and finds the first attempt's versionstamp. `run` succeeds. | `commits::marker` | a read version; the marker's rows |
//!
//! If the marker is absent, nothing was committed, and `run` calls the closure again after a random pause. If the deadline comes
//! before the marker is read, the result is [`ClientError::CommitUnknownResult`]. To settle even that case later, a caller
//! commits with an [`IdempotencyId`], whose record takes the marker's place.
//!
//! # Layers
//!
//! Each layer imports only from those below it.
//!
//! | modules | own |
//! |---|---|
//! | `expiry`, `imported_keys` | nothing: they run the daemons of `plinth_expiry` on a database, and check an import's keys |
//! | `transaction` | `Transaction`: one read version, its conflict ranges, and the writes that are not yet committed |
//! | `database` | nothing: `Database` connects the owners, and delegates its public methods to them |
//! | `commits`; `watches`; `leases` | `Commits`: each commit's attempts and marker; `Groups`: the puts and updates that wait to share a read and a commit; `Watches`: the requests that wait at storages; `Leases`: this process's reading of the lease clock |
//! | `reads` | `Reads`: one reader for each kind of read, as listed in that module |
//! | `replicas` | `Replicas`: the storages' health, outages and queues of reads |
//! | `versions` | `ReadVersions`: the rounds and their confirmation by the own log, the cached versions, and the last change up to each recent version |
//! | `routes` | the checks of the routes to the director and the commit proxies |
//! | `env`, `connection`, `origin`, `batching` | `Env`: the runtime, the connections and the layout; helpers for connecting, restored clusters and batches |
//! | `faults` | the deliberate bugs of the simulation |
//! | `attempts` | `Attempts`: one request's deadline, pauses and last failure |
//! | `topology`, `timeline`, `error` | `Followed`: the newest layout; the time that a request spends in each stage; the errors |
//!
//! # Invariants
//!
//! The numbers are those of `ARCHITECTURE.md`.
//!
//! - A strictly serializable read uses a version that was requested after the read began. A read at a cached version counts
//!   only once a proxy or the transaction's commit has confirmed it (8).
//! - A commit keeps its read version and marker while any attempt's outcome is unknown, so it takes effect at most once.
//! - A watch leaves a replica that is silent or behind, and fails if none is current (15).

mod attempts;
mod batching;
mod commits;
mod connection;
mod database;
mod env;
mod error;
mod expiry;
mod faults;
mod imported_keys;
mod leases;
mod origin;
mod reads;
mod replicas;
mod routes;
pub mod timeline;
mod topology;
mod transaction;
mod versions;
mod watches;

pub use commits::doubt::CommitObserver;
pub use commits::groups::{KeyUpdate, KeyWrite, WriteInFlight};
pub use commits::raw::RawCommit;
pub use connection::ConnectError;
pub use database::Database;
pub use error::{ClientError, TransactionError};
pub use expiry::{Forgetting, LeaseExpiry, expire_leases, forget_outcomes};
pub use imported_keys::check_imported_key;
pub use leases::leased_keys::LeasedKeys;
pub use reads::freshness::{Freshness, Read, VersionedRead};
pub use reads::last_change::LatestChange;
pub use reads::options::{Isolation, RangeOptions, RowOptions, RowPage, RowRead};
pub use reads::space::SizedPart;
pub use topology::{Followed, Topology, follow};
pub use transaction::idempotency::{ID_LIMIT, IdempotencyId, Outcome, OutcomeRecord};
pub use transaction::range_progress::RangeResult;
pub use transaction::run::FirstRead;
pub use transaction::selector::KeySelector;
pub use transaction::{ENDED_LEASE_WAIT, KeyReservation, LEASED_KEY_LIMIT, Transaction, Updated};

pub use plinth_api::leases::{LeaseId, Ttl};
pub use plinth_api::storage::{PastRow, PastRows, RowChange, RowChanges};
pub use plinth_expiry::leases::StoredClock;
pub use plinth_expiry::leases::rows::{Batch as RenewalBatch, LEASE_CLOCK_KEYS, Lease};
pub use plinth_expiry::outcomes::{ATTEMPT_AGE, Ages, ID_AGE};
pub use plinth_runtime::Runtime;
pub use plinth_service::{Secret, SecretError};
pub use plinth_system_config::Feature;
pub use plinth_types::{AtomicOp, Key, KeyRange, KeyRow, Row, Value, Version, Versionstamp};
